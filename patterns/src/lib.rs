//! The messaging patterns of Postrider, over any [`Transport`](postrider_core::Transport).
//!
//! Applications usually depend on the crate `postrider`, which re-exports these patterns and connects to a broker. The
//! examples in the modules import from it, and begin with its client `Postrider`. The example below needs only this crate,
//! `postrider-core` and a transport.
//!
//! | module | contents |
//! |---|---|
//! | [`rpc`] | request/response |
//! | [`pubsub`] | publish/subscribe, optionally ordered by key |
//! | [`work_queue`] | tasks for competing workers |
//! | [`schedule`] | tasks, events and sagas at the times of a cron expression or an interval |
//! | `streaming` | large payloads in chunks; needs the feature `streaming` |
//! | [`outbox`] | messages that are published if, and only if, a transaction succeeds |
//! | [`saga`] | transactions across services, undone if they fail |
//! | [`event_sourcing`] | entities that are stored as events, projections, views for queries |
//! | [`cqrs`] | commands and queries, with a cache for answers |
//! | `routing` | routers, splitters, aggregators and partitions; needs the feature `routing` |
//! | [`discovery`] | live instances of services |
//! | [`config`] | settings of services that change at run time |
//! | `sealed` | encrypted fields, and the erasure of one person; needs the feature `sealed` |
//! | [`middleware`] | limits, circuit breaker, deduplication |
//! | [`service`] | several servers and workers in one process |
//! | [`operations`] | the state of all services on a broker; pausing their parts |
//! | [`dead_letters`] | reading, redriving and discarding dead-lettered messages |
//! | [`decoder`] | messages of other systems, such as Celery and NestJS |
//! | [`consumer`] | the consume loop, the context of a message, retries, shutdown |
//! | [`store`] | durable state, in memory or in a database |
//! | [`idempotency`] | handling repeated requests, messages and tasks once |
//! | [`error`] | errors of handlers and patterns, their classes and codes |
//! | [`message`] | headers, names of queues and exchanges |
//! | [`version`] | versions and former names of messages |
//! | [`codec`] | encoding and decoding of bodies |
//!
//! The wire formats are documented and tested, so that clients in other languages can take part.
//!
//! # Example: handle an event
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use postrider_core::Transport;
//! use postrider_patterns::{Event, EventBus, Subscription};
//! use postrider_transport_inmemory::InMemory;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct UserRegistered { name: String }
//!
//! impl Event for UserRegistered {
//!     const TYPE: &'static str = "user.registered";
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://")?);
//! let bus = EventBus::new(&transport).await?;
//! let (sender, mut welcomed) = tokio::sync::mpsc::channel(8);
//! let subscription = Subscription::durable("mailer", "welcome")
//!     .on(move |event: UserRegistered, context| {
//!         let sender = sender.clone();
//!         async move { Ok(sender.send((event.name, context.attempt())).await?) }
//!     });
//! let running = bus.subscribe(subscription).await?;
//! bus.publish(&UserRegistered { name: "Ann".into() }).await?;
//! assert_eq!(welcomed.recv().await, Some(("Ann".to_owned(), 1)));
//! running.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

#![cfg_attr(docsrs, feature(doc_cfg))]

mod background;
pub mod codec;
pub mod config;
pub mod consumer;
pub mod cqrs;
pub mod dead_letters;
pub mod decoder;
pub mod discovery;
pub mod error;
pub mod event_sourcing;
pub mod idempotency;
mod io;
pub mod message;
pub mod middleware;
pub mod operations;
pub mod outbox;
pub mod pubsub;
#[cfg(feature = "routing")]
pub mod routing;
pub mod rpc;
pub mod saga;
pub mod schedule;
#[cfg(feature = "sealed")]
pub mod sealed;
pub mod service;
pub mod store;
#[cfg(feature = "streaming")]
pub mod streaming;
mod telemetry;
// For the stores of this project.
#[doc(hidden)]
pub mod upgrade;
pub mod version;
pub mod work_queue;

pub use codec::{Codec, CodecError, Limits};
pub use config::{Config, ConfigPublisher};
pub use consumer::{
    Batch, BatchLimits, Context, Decision, Jitter, Outcome, Retries, RetryPolicy, RunStats,
    Running, StopReport, with_state,
};
pub use cqrs::{CommandBus, QueryBus, QueryCache};
pub use dead_letters::{
    DeadLetterFilter, DeadLetterReport, DeadLetters, DeadMessage, DeadReason, Death, RedriveOptions,
};
pub use discovery::{Announcement, Announcer, Pick, Registry};
pub use error::{
    DomainError, ErrorClass, HandlerError, PublishError, RpcError, SagaError, StreamError, codes,
};
pub use event_sourcing::{Aggregate, Entity, Page, Projection, Recorded, Repository, View};
pub use idempotency::InMemoryIdempotencyStore;
pub use message::{MessageId, Naming, dead_letter_route, dead_letter_topology, headers};
pub use middleware::{
    CircuitBreaker, CircuitState, ConcurrencyLimit, Deduplicate, Defaults, Middleware, Next,
    PublisherMiddleware, RateLimit,
};
pub use outbox::OutboxRelay;
pub use pubsub::{
    Event, EventBus, EventBusBuilder, EventSet, EventVariant, Gap, KeyFailure, RawEvent,
    Subscription,
};
pub use rpc::{
    BatchOptions, CallHandle, CallOptions, Gather, Gathered, ReplyStream, Request, RpcClient,
    RpcClientBuilder, RpcClientStats, RpcServer, ServiceDescription, StreamOptions,
};
pub use saga::{RunningSagas, Saga, SagaClient, Sagas};
pub use schedule::{Schedule, Scheduler, Schedules, Tick};
pub use service::{
    PartHealth, PartPlan, PartReport, PartState, RunningService, Service, ServiceHealth,
    ServiceMonitor, ServicePhase, ServicePlan, ServiceReport,
};
pub use store::{Changes, Store};
#[cfg(feature = "streaming")]
pub use streaming::{
    ContentHash, Incoming, Outgoing, Progress, Receipt, Saved, StreamReceiver, StreamSender,
    StreamSenderBuilder, Transfer,
};
pub use version::Earlier;
pub use work_queue::{
    CancelOutcome, ChangeOutcome, DEFAULT_PRIORITY, Limit, StoredStatus, SubmitOptions, Task,
    TaskError, TaskHandle, TaskInfo, TaskProgress, TaskState, TaskStatus, TaskWithResult, Tasks,
    WorkQueue, WorkQueueBuilder, Worker,
};

/// Re-exports of the dependencies that appear in this API, so that your code can use the same versions.
pub mod reexports {
    #[cfg(feature = "metrics")]
    pub use metrics;
    #[cfg(feature = "opentelemetry")]
    pub use opentelemetry;
    pub use postrider_core;
    pub use postrider_core::reexports::*;
    #[cfg(feature = "protobuf")]
    pub use prost;
    #[cfg(feature = "schemars")]
    pub use schemars;
    pub use semver;
    pub use serde;
    pub use serde_json;
    pub use tokio_util;
    pub use tracing;
    #[cfg(feature = "opentelemetry")]
    pub use tracing_opentelemetry;
}
