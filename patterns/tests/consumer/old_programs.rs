//! The effects of deprecated methods. `scripts/check-old-programs` checks that all of them exist.

#![allow(deprecated, reason = "the subject of these tests")]

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use postrider_core::{Address, ErrorKind, Message, Queue};
use postrider_patterns::{
    Announcement, CallOptions, Codec, Config, ConfigPublisher, Context, DeadLetters, Deduplicate,
    EventBus, HandlerError, InMemoryInbox, InMemorySeen, Inbox, Limits, Middleware, Naming, Next,
    Registry, RpcClient, RpcServer, Service, Subscription, Trace, TraceContext, WorkQueue, Worker,
    discovery::Version,
    routing::{Condition, Field, Intake, Route, Router},
    rpc::{Claim, InboxKey},
};
use tokio::time::sleep;

use crate::support::{
    Created, Gate, HOUR, Job, Log, Patterns, SECOND, World, declare_queue, publish, take, tests,
    wait_for_dead_letters,
};

tests! {
    in_memory:
        tasks_use_their_naming_and_codec,
        calls_use_their_naming_and_codec,
        events_use_their_naming_codec_and_limits,
        routers_use_their_naming_and_limits,
        discovery_and_configuration_use_their_naming,
        idempotent_methods_store_one_reply_per_message_id_in_the_inbox,
        deduplication_uses_the_given_keys,
        trace_starts_and_continues_a_trace,
        middleware_that_holds_a_resource_is_refused_twice;
}

const JSON: Option<&str> = Some("application/json");

fn naming() -> Naming {
    Naming::default().prefixed("old.").with_dead_letter_queue("{queue}.dead")
}

fn recording_worker(world: &World, log: &Log<Context>) -> Worker {
    let log = log.clone();
    world.worker().on(move |_: Job, context| {
        log.push(context);
        async { Ok(()) }
    })
}

/// Each call takes longer than the lease of an idempotency key.
fn recording_server(log: &Log<Context>) -> RpcServer {
    let log = log.clone();
    RpcServer::new("users").method_named("get", move |id: u32, context| {
        log.push(context);
        async move {
            sleep(20 * SECOND).await;
            Ok(id)
        }
    })
}

#[track_caller]
fn assert_one_json_message(log: &Log<Context>, queue: &str) {
    let [context] = &log.items()[..] else { panic!("{log:?}") };
    assert_eq!((context.queue(), context.message().content_type.as_deref()), (queue, JSON));
}

async fn tasks_use_their_naming_and_codec(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let service =
        Service::new("mail", &transport).worker(recording_worker(world, &log).naming(naming()));
    assert!(service.plan().unwrap().to_string().contains("old.job.dead"));
    let _running = service.start().await.unwrap();
    let tasks = WorkQueue::builder(&transport).naming(naming()).codec(Codec::Json);
    tasks.connect().await.unwrap().submit(&Job { number: 1 }).await.unwrap();
    sleep(SECOND).await;
    assert_one_json_message(&log, "old.job");
}

async fn calls_use_their_naming_and_codec(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let _running = recording_server(&log).naming(naming()).start(&transport).await.unwrap();
    let client = RpcClient::builder(&transport).codec(Codec::Json).naming(naming());
    let reply: u32 = client
        .connect()
        .await
        .unwrap()
        .call_named("users", "get", &7, CallOptions::default())
        .await
        .unwrap();
    assert_eq!(reply, 7);
    assert_one_json_message(&log, "old.rpc_users");
}

async fn events_use_their_naming_codec_and_limits(world: &World) {
    let transport = world.transport().await;
    let bus =
        EventBus::builder(&transport).naming(naming()).codec(Codec::Json).connect().await.unwrap();
    let subscription = Subscription::durable("billing", "orders")
        .on(|_: Created, _| async { Ok(()) })
        .limits(Limits::default().with_max_body_bytes(8));
    let _running = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    let dead_letters = DeadLetters::of(&transport, "old.billing.orders").with_naming(naming());
    assert_eq!(dead_letters.queue(), "old.billing.orders.dead");
    let letters = wait_for_dead_letters(&dead_letters, 1).await;
    assert_eq!(letters[0].message().content_type.as_deref(), JSON);
}

async fn routers_use_their_naming_and_limits(world: &World) {
    let transport = world.transport().await;
    let input =
        Intake::queue("in").naming(naming()).limits(Limits::default().with_max_body_bytes(8));
    let router =
        Router::filter(input, Condition::equals(Field::body("order"), 1), Route::queue("out"));
    let _flow = router.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::classic("out")).await;
    publish(&*transport, Address::queue("in"), Message::new(r#"{"order": 1}"#)).await;
    assert_eq!(take(&*transport, "in.dead").await.body, r#"{"order": 1}"#);
}

async fn discovery_and_configuration_use_their_naming(world: &World) {
    let transport = world.transport().await;
    let announcement = Announcement::new("users", Version::new(1, 0, 0)).naming(naming());
    let _announcer = announcement.start(&transport).await.unwrap();
    for (naming, instances) in [(naming(), 1), (Naming::default(), 0)] {
        let registry = Registry::builder(&transport).naming(naming).start().await.unwrap();
        sleep(10 * SECOND).await;
        assert_eq!(registry.instances("users").len(), instances);
    }

    let publisher = ConfigPublisher::with(&transport, "users", "rate", naming(), Codec::Json);
    publisher.await.unwrap().publish(&7_u32).await.unwrap();
    let config = Config::<u32>::builder("users", "rate").naming(naming());
    assert_eq!(config.start(&transport).await.unwrap().current().unwrap().value, 7);
    assert!(transport.queue_info("old.config_users.rate").await.unwrap().is_some());
}

async fn idempotent_methods_store_one_reply_per_message_id_in_the_inbox(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let error = recording_server(&log).idempotent("put").start(&transport).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);

    let inbox = Arc::new(InMemoryInbox::default());
    let server = recording_server(&log).idempotent("get").inbox(inbox.clone());
    let running = server.start(&transport).await.unwrap();
    for id in ["a", "a", "b"] {
        let request = Message::new(r#"{"method": "get", "params": 7}"#).with_message_id(id);
        publish(&*transport, Address::queue("rpc_users"), request).await;
    }
    sleep(HOUR).await;
    assert_eq!((log.len(), running.stats().replayed), (2, 1));
    let claim = inbox.claim(&InboxKey::new("users", "get", "", "a")).await.unwrap();
    assert!(matches!(claim, Claim::Replay(_)), "{claim:?}");
}

async fn deduplication_uses_the_given_keys(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let seen = InMemorySeen::bounded(10, Duration::from_secs(5));
    let once = Deduplicate::by(|_| Some("key".to_owned())).seen(seen);
    let _running = recording_worker(world, &log).with(once).start(&transport).await.unwrap();
    for handled in [1, 2] {
        world.submit(&transport, [1, 2]).await;
        sleep(6 * SECOND).await;
        assert_eq!(log.len(), handled);
    }
}

async fn trace_starts_and_continues_a_trace(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let worker = recording_worker(world, &log).with(Trace::new("memory"));
    let _running = worker.start(&transport).await.unwrap();
    let traced = WorkQueue::builder(&transport).with(Trace::new("memory"));
    traced.connect().await.unwrap().submit(&Job { number: 1 }).await.unwrap();
    sleep(SECOND).await;
    let first = &log.items()[0];
    let (sent, handled) =
        (TraceContext::of(first.message()).unwrap(), first.trace_context().unwrap());
    assert_eq!(sent.trace_id(), handled.trace_id());
    assert_ne!(sent.span_id(), handled.span_id());

    let _server = recording_server(&log).start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let _: u32 =
        client.call_named("users", "get", &7, CallOptions::default().within(first)).await.unwrap();
    assert_eq!(log.items()[1].trace_context(), Some(handled));
}

async fn middleware_that_holds_a_resource_is_refused_twice(world: &World) {
    #[derive(Debug)]
    struct Holding;

    #[async_trait]
    impl Middleware for Holding {
        async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
            next.run(context).await
        }

        fn held(&self) -> Option<usize> {
            Some(1)
        }
    }

    let worker = Gate::default().handle(world.worker()).with(Holding).with(Arc::new(Holding));
    let error = worker.start(&world.transport().await).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}
