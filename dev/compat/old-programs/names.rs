//! Each name of 0.1.0 that is now hidden, and so ignored by cargo-semver-checks.
//! `scripts/check-old-programs` compiles this file.

#![allow(unused)]

use postrider::*;

fn paths() {
    {
        use postrider_testkit::differential::{DIFFERENCES, KnownDifference};
    }
    {
        use postrider_patterns::{
            InMemoryInbox, InMemorySeen, Inbox, Measure, NoTraceContext, Seen, SeenClaim, SeenKey,
            Trace, TraceContext, Tries, UnknownEvents, consuming, handler, naming, resilience,
        };
    }
    {
        use postrider_patterns::consuming::{KeyFailure, Outcome, RunStats, Running, StopReport};
    }
    {
        use postrider_patterns::handler::{Context, ErrorClass, HandlerError, UnknownClass, codes};
    }
    {
        use postrider_patterns::headers::{PARKED_KEY, PARKED_NUMBER};
    }
    {
        use postrider_patterns::middleware::{
            InMemorySeen, LONGEST_WAIT, Measure, Seen, SeenClaim, SeenKey, Trace,
        };
    }
    {
        use postrider_patterns::naming::Naming;
    }
    {
        use postrider_patterns::pubsub::UnknownEvents;
    }
    {
        use postrider_patterns::resilience::{
            Decision, Jitter, RetryPolicy, Tries, dead_letter_route, dead_letter_topology,
        };
    }
    {
        use postrider_patterns::routing::Intake;
    }
    {
        use postrider_patterns::rpc::{Claim, InMemoryInbox, Inbox, InboxKey, StoredReply};
    }
    {
        use postrider_patterns::codes::{GIVEN_BACK, KEY_PARKED, NOT_ANSWERED, NOT_BEGUN};
    }
    {
        use postrider_rabbitmq::{
            Argument, PUBLISH_ID_HEADER, Record, Roster, Tls, Version, check_connection_name,
            delay, difference, encryption, exchange_arguments, exchange_goes_by_itself,
            lower_scheme, queue_arguments, queue_goes_by_itself, unescaped,
        };
    }
    {
        use postrider_rabbitmq::delay::{
            Counts, DELIVERY_TIME, FIRST_FAILED, LONGEST, Retried, STRATEGY, has_waited,
            hide_deaths, retried, rung, take_count, take_counts, take_first_failed,
        };
    }
    {
        use postrider_rabbitmq::encryption::{client_config, explain, server_name};
    }
    {
        use postrider_testkit::behaviour::{Behaviour, Need, behaviours};
    }
    {
        use postrider_testkit::harness::{Harness, Route, Wire};
    }
    {
        use postrider_testkit::rabbitmq::compare;
    }
    {
        use postrider::{
            Address, Announcement, Announcer, BatchOptions, Binding, CallHandle, Capabilities,
            CircuitBreaker, CircuitState, CodecError, ConcurrencyLimit, Config, ConfigPublisher,
            Confirm, Consumer, ConsumerOptions, ContentHash, DEFAULT_PRIORITY, DeadLetter,
            DeadLetterFilter, DeadLetterReport, DeadMessage, DeadReason, Death, Decision,
            Deduplicate, Delivery, DomainError, Env, Envelope, EventBusBuilder, EventSet,
            EventVariant, Exchange, Gap, Gather, Gathered, HeaderValue, Headers, InMemoryInbox,
            InMemorySeen, Inbox, Jitter, KeyFailure, Limits, Measure, Message, MessageId,
            NoTraceContext, Outcome, PartHealth, PartPlan, PartReport, PartState, Pick, Plan,
            Progress, Publisher, PublisherExt, PublisherMiddleware, PublisherOptions, Queue,
            RateLimit, RawEvent, Receipt, RedriveOptions, Registry, Replies, ReplyAddress,
            ReplyMode, ReplyOptions, ReplyStream, RpcClientBuilder, RpcClientStats, RunStats,
            Saved, Seen, SeenClaim, SeenKey, ServiceDescription, ServiceHealth, ServiceMonitor,
            ServicePhase, ServicePlan, ServiceReport, StopReport, StreamOptions,
            StreamSenderBuilder, StreamStart, TaskError, TaskProgress, TaskState, TaskStatus,
            Topology, Trace, TraceContext, Transfer, TransportEvent, Tries, UnknownEvents, Verdict,
            WorkQueueBuilder, codes, consuming, dead_letter_route, dead_letter_topology, handler,
            headers, naming, resilience, schemes,
        };
    }
}

fn members() {
    let _ = postrider_core::Delay::Ladder;
    let _ = postrider_core::ReplyAddress::is;
    let _ = postrider_core::Plan::is_settled;
    let _: fn(_, String, String, _, _) -> _ = config::ConfigPublisher::<u8>::with;
    let _ = config::ConfigPublisher::<u8>::ask;
    let _ = config::ConfigPublisher::<u8>::refused_reports;
    let _ = config::ConfigBuilder::<u8>::naming;
    let _ = config::ConfigBuilder::<u8>::codec;
    let _ = dead_letters::RedriveOptions::with_most;
    let _ = dead_letters::DeadLetters::with_naming;
    let _ = discovery::Announcement::naming;
    let _ = discovery::Announcement::codec;
    let _ = discovery::RegistryBuilder::naming;
    let _ = discovery::RegistryState::Asking;
    let _ = discovery::RegistryState::OutOfTouch;
    let _ = handler::Context::trace_context;
    let _ = handler::HandlerError::is_given_back;
    let _: fn(_, InMemorySeen) -> _ = middleware::Deduplicate::seen;
    let _ = middleware::Measure::new;
    let _ = middleware::InMemorySeen::bounded;
    let _ = <dyn middleware::Seen>::claim;
    let _ = <dyn middleware::Seen>::complete;
    let _ = <dyn middleware::Seen>::release;
    let _ = middleware::SeenClaim::Handle;
    let _ = middleware::SeenClaim::Duplicate;
    let _ = |value: middleware::SeenKey| value.queue;
    let _ = |value: middleware::SeenKey| value.key;
    let _: fn(String, String) -> _ = middleware::SeenKey::new;
    let _: fn(String) -> _ = middleware::Trace::new;
    let _ = <dyn middleware::Middleware>::held;
    let _ = middleware::Next::give_back;
    let _: fn(_, String) -> _ = naming::Naming::with_rpc_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_rpc_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_rpc_instance_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_reply_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_event_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_durable_subscription_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_ephemeral_subscription_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_task_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_task_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_task_instance_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_stream_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_transfer_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_partition_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_discovery_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_discovery_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_config_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_config_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_config_instance_queue;
    let _: fn(_, String) -> _ = naming::Naming::with_dead_letter_exchange;
    let _: fn(_, String) -> _ = naming::Naming::with_dead_letter_queue;
    let _ = pubsub::EventBusBuilder::naming;
    let _ = pubsub::EventBusBuilder::codec;
    let _ = pubsub::EventBusBuilder::limits;
    let _ = pubsub::Subscription::unknown_events;
    let _ = pubsub::Subscription::limits;
    let _ = pubsub::UnknownEvents::Ignore;
    let _ = pubsub::UnknownEvents::DeadLetter;
    let _ = resilience::RetryPolicy::tries;
    let _: fn(String) -> _ = routing::Route::exchange_as_it_came;
    let _ = routing::Router::begin_blank;
    let _ = rpc::BatchOptions::with_in_flight;
    let _ = rpc::BatchOptions::with_timeout;
    let _ = rpc::BatchOptions::within;
    let _ = rpc::RpcClientBuilder::naming;
    let _ = rpc::RpcClientBuilder::codec;
    let _ = rpc::RpcClientBuilder::limits;
    let _ = rpc::StreamOptions::with_idle;
    let _ = rpc::Claim::Handle;
    let _ = rpc::Claim::Replay;
    let _ = rpc::InMemoryInbox::bounded;
    let _ = <dyn rpc::Inbox>::claim;
    let _ = <dyn rpc::Inbox>::store;
    let _ = <dyn rpc::Inbox>::release;
    let _ = |value: rpc::InboxKey| value.service;
    let _ = |value: rpc::InboxKey| value.method;
    let _ = |value: rpc::InboxKey| value.caller;
    let _ = |value: rpc::InboxKey| value.key;
    let _: fn(String, String, String, String) -> _ = rpc::InboxKey::new;
    let _: fn(_, String) -> _ = rpc::RpcServer::idempotent;
    let _ = rpc::RpcServer::inbox;
    let _ = rpc::RpcServer::naming;
    let _ = rpc::RpcServer::limits;
    let _ = streaming::StreamReceiver::naming;
    let _ = streaming::StreamSenderBuilder::naming;
    let _ = streaming::StreamSenderBuilder::codec;
    let _ = work_queue::WorkQueueBuilder::naming;
    let _ = work_queue::WorkQueueBuilder::codec;
    let _ = work_queue::WorkQueueBuilder::most_handles;
    let _ = work_queue::WorkQueueBuilder::limits;
    let _ = work_queue::TaskStatus::is_end;
    let _ = work_queue::Worker::naming;
    let _ = work_queue::Worker::limits;
    let _ = TraceContext::of;
    let _ = TraceContext::trace_id;
    let _ = TraceContext::span_id;
    let _ = TraceContext::is_sampled;
    let _ = postrider_rabbitmq::delay::Retried::Again;
    let _ = postrider_rabbitmq::delay::Retried::Dead;
    let _ = postrider_rabbitmq::delay::Retried::Gone;
    let _ = postrider_rabbitmq::Record::add;
    let _ = postrider_rabbitmq::Record::wants_pruning;
    let _ = postrider_rabbitmq::Record::note_pruned;
    let _ = postrider_rabbitmq::Record::remove;
    let _ = postrider_rabbitmq::Record::forget_exchange;
    let _ = postrider_rabbitmq::Record::forget_queue;
    let _ = postrider_rabbitmq::Record::queue;
    let _ = postrider_rabbitmq::Record::topology;
    let _ = postrider_rabbitmq::Roster::<u8>::enter;
    let _ = postrider_rabbitmq::Roster::<u8>::alive;
    let _ = postrider_rabbitmq::Version::counts_failures_apart;
    let _ = postrider_rabbitmq::Version::has_temporary_queues;
    let _ = postrider_testkit::behaviour::Need::Topology;
    let _ = postrider_testkit::behaviour::Need::DelayedPublish;
    let _ = postrider_testkit::behaviour::Need::DelayedRetry;
    let _ = postrider_testkit::behaviour::Need::PriorityLevels;
    let _ = postrider_testkit::behaviour::Need::DeliveryLimit;
    let _ = postrider_testkit::behaviour::Need::UncountedRelease;
    let _ = postrider_testkit::behaviour::Need::ExactAttempts;
    let _ = postrider_testkit::behaviour::Need::MaxMessageSize;
    let _ = postrider_testkit::behaviour::Need::ExclusiveConsumers;
    let _ = postrider_testkit::behaviour::Need::NestedHeaders;
    let _ = postrider_testkit::behaviour::Need::RejectReason;
    let _ = postrider_testkit::behaviour::Need::DirectReplies;
    let _ = postrider_testkit::behaviour::Need::Fault;
    let _ = postrider_testkit::behaviour::Need::is_met;
    let _ = postrider_testkit::behaviour::Behaviour::name;
    let _ = postrider_testkit::behaviour::Behaviour::needs;
    let _ = <dyn postrider_testkit::harness::Harness>::lateness;
    let _ = <dyn postrider_testkit::harness::TestBroker>::connect_by;
    let _ = postrider_testkit::proxy::FaultProxy::swallow;
    let _ = amqp091::Options::with_reconnect_pause;
    let _: fn(_, amqp10::Profile) -> _ = amqp10::Options::with_profile;
    let _ = amqp10::Options::with_reconnect_pause;
    let _ = amqp10::Broker::Other;
}

fn implementations() {
    fn middleware<T: Middleware + PublisherMiddleware + Clone>() {}
    fn inbox<T: Inbox + Default>() {}
    let _ = (middleware::<Trace>, middleware::<Measure>, inbox::<InMemoryInbox>);
    let _ = (Measure::default, InMemorySeen::default, UnknownEvents::default);
    let _: Result<String, NoTraceContext> = "".parse().map(|it: TraceContext| it.to_string());
}

fn variants_in_patterns(values: (core::Delay, discovery::RegistryState, amqp10::Broker)) -> bool {
    matches!(values, (core::Delay::Ladder, discovery::RegistryState::Asking, amqp10::Broker::Other))
}
