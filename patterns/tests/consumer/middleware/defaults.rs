use std::{fmt, sync::Arc};

use async_trait::async_trait;
use postrider_core::{
    Address, Confirm, Env, Envelope, ErrorKind, HeaderValue, Message, Publisher, Result, Transport,
};
use postrider_patterns::{
    CallOptions, Codec, ConcurrencyLimit, Context, DeadLetters, Defaults, HandlerError, Naming,
    PublisherMiddleware, RpcClient, RpcServer, Service, Subscription, WorkQueue, Worker,
    routing::{Condition, Route, Router, Splitter},
};
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};

use super::stack::Recorder;
use crate::support::{
    Fault, Job, Log, Paid, Patterns, SECOND, TestTransport, World, eventually, publish,
    record_traces, sorted, take, tests, text,
};

tests! {
    in_memory:
        all_patterns_use_the_names_and_the_codec,
        middleware_wraps_that_of_each_part,
        rejects_middleware_that_a_part_adds_again,
        publisher_middleware_wraps_that_of_the_pattern_but_no_dead_letters,
        publish_timeout_applies_until_other_options_replace_it,
        a_conflict_of_publisher_middleware_is_no_repeat,
        a_decorator_keeps_the_defaults_and_stays_in_place,
        nothing_starts_on_a_decorator_that_hides_the_prefix,
        warns_about_tasks_without_a_worker;
}

async fn a_conflict_of_publisher_middleware_is_no_repeat(world: &World) {
    #[derive(Debug)]
    struct Refuse;

    impl PublisherMiddleware for Refuse {
        fn around(&self, _: Arc<dyn Publisher>, _: &Env) -> Arc<dyn Publisher> {
            Arc::new(Self)
        }
    }

    #[async_trait]
    impl Publisher for Refuse {
        async fn send(&self, _: Envelope) -> Result<Confirm> {
            Err(postrider_core::Error::new(ErrorKind::Conflict, "publish", "a planted refusal"))
        }

        async fn send_batch(&self, mut envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
            Ok(vec![self.send(envelopes.remove(0)).await?])
        }

        async fn flush(&self) -> Result<()> {
            Ok(())
        }
    }

    let store: Arc<dyn postrider_patterns::Store> =
        Arc::new(postrider_patterns::store::InMemoryStore::default());
    let queue = WorkQueue::builder(&world.transport().await).store(&store).with(Refuse);
    let (queue, stored) =
        (queue.connect().await.unwrap(), postrider_patterns::SubmitOptions::default().stored());
    let error = queue.submit_with(&Job { number: 1 }, stored).await.unwrap_err();
    assert!(error.to_string().contains("a planted refusal"), "{error}");
}

async fn nothing_starts_on_a_decorator_that_hides_the_prefix(world: &World) {
    let staging = Defaults::new().naming(Naming::default().prefixed("staging."));
    let transport = TestTransport::without_inner(staging.on(&world.transport().await));
    let error = WorkQueue::new(&transport).await.unwrap_err();
    assert!(error.to_string().contains("Transport::inner"), "{error}");
}

async fn all_patterns_use_the_names_and_the_codec(world: &World) {
    let defaults = Defaults::new().naming(Naming::default().prefixed("app.")).codec(Codec::Json);
    let transport = defaults.on(&world.transport().await);
    let log = Log::default();
    let received = || {
        let log = log.clone();
        move |context: &Context| {
            assert_eq!(context.message().content_type.as_deref(), Some("application/json"));
            log.push(context.queue().to_owned());
        }
    };
    let (on_job, on_event, on_request) = (received(), received(), received());
    let worker = Worker::new("job").on(move |_: Job, context| {
        on_job(&context);
        async { Ok(()) }
    });
    let _worker = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;

    let bus = world.bus(&transport).await;
    let subscription = Subscription::durable("billing", "orders").on(move |_: Paid, context| {
        on_event(&context);
        async { Ok(()) }
    });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Paid { order: 1 }).await.unwrap();

    let server = RpcServer::new("math").method_named("ping", move |(): (), context| {
        on_request(&context);
        async { Ok(()) }
    });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    client.call_named::<_, ()>("math", "ping", &(), Default::default()).await.unwrap();

    eventually(|| log.len(), |received| *received == 3).await;
    assert_eq!(sorted(log.items()), ["app.billing.orders", "app.job", "app.rpc_math"]);
    let dead_letters = DeadLetters::of(&transport, "app.job");
    assert_eq!(dead_letters.count().await.unwrap(), 0);
}

async fn middleware_wraps_that_of_each_part(world: &World) {
    let log = Log::default();
    let recorder = |name| Recorder(name, log.clone());
    let transport = world.defaults().with(recorder("default")).on(&world.transport().await);
    let handled_by = async |parts| {
        let expected = ["default attempt 1", "own attempt 1", "own ok", "default ok"].repeat(parts);
        eventually(|| log.items(), |items| *items == expected).await;
    };

    let worker = Worker::new("job").with(recorder("own")).on(|_: Job, _| async { Ok(()) });
    let _worker = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    handled_by(1).await;

    let bus = world.bus(&transport).await;
    let subscription = Subscription::durable("billing", "orders").unordered().with(recorder("own"));
    let subscription = subscription.on(|_: Paid, _| async { Ok(()) });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Paid { order: 1 }).await.unwrap();
    handled_by(2).await;

    let server = RpcServer::new("math").with(recorder("own"));
    let server = server.method_named("ping", |(): (), _| async { Ok(()) });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    client.call_named::<_, ()>("math", "ping", &(), Default::default()).await.unwrap();
    handled_by(3).await;

    let router = Router::filter("inbox", Condition::is_type("x"), Route::queue("outbox"));
    let _router = router.with(recorder("own")).start(&transport).await.unwrap();
    publish(&*transport, Address::queue("inbox"), Message::new("")).await;
    handled_by(4).await;

    let splitter = Splitter::by("batches", Route::queue("parts"), |_| Ok(Vec::new()));
    let _splitter = splitter.with(recorder("own")).start(&transport).await.unwrap();
    let batch = Message::new("").with_message_id("1");
    publish(&*transport, Address::queue("batches"), batch).await;
    handled_by(5).await;
}

/// It would wait for itself.
async fn rejects_middleware_that_a_part_adds_again(world: &World) {
    let limit = ConcurrencyLimit::new(1);
    let transport = world.defaults().with(limit.clone()).on(&world.transport().await);
    let worker = || world.worker().on(|_: Job, _| async { Ok(()) }).with(limit.clone());
    assert_eq!(worker().start(&transport).await.unwrap_err().kind(), ErrorKind::Invalid);
    let service = Service::new("mail", &transport).worker(worker());
    assert_eq!(service.plan().unwrap_err().kind(), ErrorKind::Invalid);
}

/// Appends its name to a header.
#[derive(Debug)]
struct Stamp(&'static str);

#[derive(Debug)]
struct StampingPublisher(&'static str, Arc<dyn Publisher>);

impl PublisherMiddleware for Stamp {
    fn around(&self, publisher: Arc<dyn Publisher>, _env: &Env) -> Arc<dyn Publisher> {
        Arc::new(StampingPublisher(self.0, publisher))
    }
}

impl StampingPublisher {
    fn stamp(&self, mut envelope: Envelope) -> Envelope {
        let headers = &mut envelope.message.headers;
        let earlier = headers.get("stamps").and_then(HeaderValue::as_text).unwrap_or_default();
        let stamps = format!("{earlier}{} ", self.0);
        headers.set("stamps", stamps);
        envelope
    }
}

#[async_trait]
impl Publisher for StampingPublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        self.1.send(self.stamp(envelope)).await
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        let envelopes = envelopes.into_iter().map(|envelope| self.stamp(envelope));
        self.1.send_batch(envelopes.collect()).await
    }

    async fn flush(&self) -> Result<()> {
        self.1.flush().await
    }
}

async fn publisher_middleware_wraps_that_of_the_pattern_but_no_dead_letters(world: &World) {
    let defaults = world.defaults().with_publisher(Stamp("default"));
    let transport = defaults.on(&world.transport().await);
    let worker = world.worker().on(|_: Job, _| async { Err(HandlerError::invalid("never")) });
    let _worker = worker.start(&transport).await.unwrap();
    let queue = WorkQueue::builder(&transport).with(Stamp("own")).connect().await.unwrap();
    queue.submit(&Job { number: 1 }).await.unwrap();
    let dead = take(&*transport, "dead_letter_job").await;
    assert_eq!(text(&dead, "stamps"), Some("default own "));

    let stamps = |(): (), context: Context| async move {
        Ok(text(context.message(), "stamps").unwrap_or_default().to_owned())
    };
    let server = RpcServer::new("math").method_named("stamps", stamps);
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::builder(&transport).with(Stamp("own")).connect().await.unwrap();
    let called =
        client.call_named::<_, String>("math", "stamps", &(), CallOptions::default()).await;
    assert_eq!(called.unwrap(), "default own ");
}

async fn publish_timeout_applies_until_other_options_replace_it(world: &World) {
    let impatient = world.defaults().publish_timeout(5 * SECOND).on(&world.transport().await);
    let patient = world.defaults().on(&impatient);
    let buses = [(5, world.bus(&impatient).await), (30, world.bus(&patient).await)];
    world.begin(Fault::Alarm).await;
    for (seconds, bus) in buses {
        let start = impatient.env().now();
        bus.publish(&Paid { order: 1 }).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

/// Records warnings.
#[derive(Debug, Default, Clone)]
struct Warnings(Log<String>);

impl Visit for Warnings {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push(format!("{field}={value:?}"));
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut self.clone());
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

async fn a_decorator_keeps_the_defaults_and_stays_in_place(world: &World) {
    let staging = Defaults::new().naming(Naming::default().prefixed("staging."));
    let decorator = TestTransport::new(staging.on(&world.transport().await));
    let decorated: Arc<dyn Transport> = decorator.clone();
    world.submit(&Defaults::of(&decorated).codec(Codec::Json).on(&decorated), [1]).await;
    assert!(decorator.declared().queues.iter().any(|queue| queue.name == "staging.job"));
}

/// Their workers may use other names.
async fn warns_about_tasks_without_a_worker(world: &World) {
    let warnings = Warnings::default();
    let _recording = record_traces(warnings.clone());
    let transport = world.transport().await;
    let worker = world.worker().on(|_: Job, _| async { Ok(()) });
    let _worker = worker.start(&transport).await.unwrap();
    world.submit(&transport, [1]).await;
    assert_eq!(warnings.0.len(), 0, "{warnings:?}");

    let staging = Defaults::new().naming(Naming::default().prefixed("staging.")).on(&transport);
    let queue = WorkQueue::new(&staging).await.unwrap();
    for number in [1, 2] {
        queue.submit_all(&[Job { number }]).await.unwrap();
    }
    let warnings = warnings.0.items();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings.contains(&"queue=\"staging.job\"".to_owned()), "{warnings:?}");
}
