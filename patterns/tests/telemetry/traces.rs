//! Spans are exported to memory. Each test reads those of its own trace.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use opentelemetry::{
    KeyValue,
    baggage::BaggageExt,
    trace::{FutureExt, SpanKind, Status, TraceContextExt, TraceId, TracerProvider},
};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use postrider_patterns::{
    CallOptions, Context, HandlerError, OutboxRelay, RpcClient, RpcServer, Saga, Sagas,
    SubmitOptions, Subscription,
    store::{InMemoryStore, Store},
};
use tokio::time::sleep;
use tracing::{Instrument, Span, Subscriber, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, registry::LookupSpan};

use crate::support::{HOUR, Job, Log, Paid, Patterns, SECOND, World, eventually, tests};

tests! {
    any_broker:
        a_request_and_all_messages_that_it_causes_are_one_trace,
        spans_name_their_system_and_contain_no_ids_in_their_names;
    in_memory:
        calls_in_the_background_continue_the_trace_and_have_the_error,
        events_of_the_outbox_continue_the_trace,
        baggage_passes_the_outbox_handlers_and_retries,
        a_handler_can_replace_the_baggage,
        a_saga_continues_its_trace_and_baggage_on_another_instance;
}

static SPANS: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Exporter;

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        SPANS.lock().unwrap().extend(batch);
        Ok(())
    }
}

pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let provider = SdkTracerProvider::builder().with_simple_exporter(Exporter).build();
    tracing_opentelemetry::layer().with_tracer(provider.tracer("tests"))
}

fn spans_of(trace: TraceId) -> Vec<SpanData> {
    let spans = SPANS.lock().unwrap();
    spans.iter().filter(|span| span.span_context.trace_id() == trace).cloned().collect()
}

/// Returns the kind and name of each span after the name of its parent, in the order of their start.
fn tree(world: &World, trace: TraceId) -> Vec<(String, SpanKind, String)> {
    let mut spans = spans_of(trace);
    spans.sort_by_key(|span| span.start_time);
    let prefix = if world.prefix().is_empty() { "" } else { "test-{id}." };
    let name = |span: &SpanData| span.name.replace(prefix, "");
    let parent = |span: &SpanData| {
        let id = span.parent_span_id;
        spans.iter().find(|other| other.span_context.span_id() == id).map(name).unwrap_or_default()
    };
    spans.iter().map(|span| (parent(span), span.span_kind.clone(), name(span))).collect()
}

/// Starts a span as an HTTP server would.
fn request() -> (Span, TraceId) {
    let request = info_span!("request", otel.kind = "server");
    let trace = request.context().span().span_context().trace_id();
    (request, trace)
}

async fn a_request_and_all_messages_that_it_causes_are_one_trace(world: &World) {
    let transport = world.transport().await;
    let (bus, queue) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let _worker = world.worker().on(|_: Job, _| async { Ok(()) }).start(&transport).await.unwrap();
    let server = RpcServer::new("bank");
    let server = server.method_named("charge", move |order: u32, _| {
        let queue = queue.clone();
        async move {
            queue.submit(&Job { number: order }).await?;
            Ok(())
        }
    });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::builder(&transport).connect().await.unwrap();
    let subscription = Subscription::durable("billing", "charge").on(move |paid: Paid, _| {
        let client = client.clone();
        async move {
            let options = CallOptions::default();
            client.call_named::<_, ()>("bank", "charge", &paid.order, options).await?;
            Ok(())
        }
    });
    let _subscription = bus.subscribe(subscription).await.unwrap();

    let (request, trace) = request();
    bus.publish(&Paid { order: 1 }).instrument(request).await.unwrap();
    let expected = [
        ("", SpanKind::Server, "request"),
        ("request", SpanKind::Producer, "send event_bus"),
        ("send event_bus", SpanKind::Consumer, "process billing.charge"),
        ("process billing.charge", SpanKind::Client, "call rpc_bank"),
        ("call rpc_bank", SpanKind::Server, "process rpc_bank"),
        ("process rpc_bank", SpanKind::Producer, "send job"),
        ("send job", SpanKind::Consumer, "process job"),
    ];
    let spans = eventually(|| tree(world, trace), |spans| spans.len() >= expected.len()).await;
    let expected = expected.map(|(parent, kind, name)| (parent.to_owned(), kind, name.to_owned()));
    assert_eq!(spans, expected);
}

async fn calls_in_the_background_continue_the_trace_and_have_the_error(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("bank").method_named("charge", |(): (), _| async {
        Err::<(), _>(HandlerError::rejected("NO_MONEY", "the account is empty"))
    });
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let (request, trace) = request();
    let call = request.in_scope(|| {
        client.call_async_named::<_, ()>("bank", "charge", &(), CallOptions::default())
    });
    call.await.unwrap_err();
    drop(request);
    let spans = eventually(|| spans_of(trace), |spans| spans.len() == 3).await;
    for span in spans.iter().filter(|span| span.name != "request") {
        assert_eq!(span.status, Status::error(""), "{span:?}");
        let error = span.attributes.iter().find(|attribute| attribute.key.as_str() == "error.type");
        assert_eq!(error.unwrap().value.as_str(), "REJECTED");
    }
}

async fn events_of_the_outbox_continue_the_trace(world: &World) {
    let (transport, store) = (world.transport().await, InMemoryStore::default());
    let store: Arc<dyn Store> = Arc::new(store);
    let bus = world.bus(&transport).await;
    let subscription = Subscription::durable("billing", "charge").on(|_: Paid, _| async { Ok(()) });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    let (request, trace) = request();
    let changes = request.in_scope(|| bus.outbox(&Paid { order: 1 })).unwrap();
    drop(request);
    store.commit(changes).await.unwrap();
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let spans = eventually(|| tree(world, trace), |spans| spans.len() == 2).await;
    assert_eq!((&*spans[1].0, &*spans[1].2), ("request", "process billing.charge"));
    relay.stop(Duration::from_secs(5)).await;
}

fn attribute(span: &SpanData, key: &str) -> String {
    let found = span.attributes.iter().find(|attribute| attribute.key.as_str() == key);
    found.map(|attribute| attribute.value.to_string()).unwrap_or_default()
}

async fn spans_name_their_system_and_contain_no_ids_in_their_names(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let subscription = Subscription::ephemeral("screen").on(|_: Paid, _| async { Ok(()) });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    let (request, trace) = request();
    bus.publish(&Paid { order: 1 }).instrument(request).await.unwrap();
    let spans = eventually(|| tree(world, trace), |spans| spans.len() == 3).await;
    let names: Vec<_> = spans.iter().map(|(_, _, name)| name).collect();
    assert_eq!(names, ["request", "send event_bus", "process screen.{id}"]);
    let system = match transport.url().split(':').next() {
        Some("memory") => "memory".into(),
        Some("amqp" | "amqp10") => "rabbitmq".into(),
        Some("postgres") => "postgresql".into(),
        _ => transport.messaging_system(),
    };
    for span in spans_of(trace).iter().filter(|span| span.name != "request") {
        assert_eq!(attribute(span, "messaging.system"), system);
        assert_eq!(
            span.name.split(' ').next().unwrap(),
            attribute(span, "messaging.operation.type")
        );
        assert_ne!(attribute(span, "messaging.message.conversation_id"), "");
        let key = attribute(span, "messaging.rabbitmq.destination.routing_key");
        assert_eq!(!key.is_empty(), system == "rabbitmq", "{span:?}");
        if matches!(&*system, "rabbitmq" | "postgresql") {
            let server = [attribute(span, "server.address"), attribute(span, "server.port")];
            assert!(
                !server[0].is_empty() && transport.url().contains(&server.join(":")),
                "{span:?}"
            );
        }
        assert!(!attribute(span, "messaging.destination.name").contains("{id}"), "{span:?}");
    }
}

/// Starts a span with the baggage `city`.
fn request_from(city: &'static str) -> (Span, TraceId) {
    let _attached = with_city(city).attach();
    request()
}

fn with_city(city: &'static str) -> opentelemetry::Context {
    opentelemetry::Context::current_with_baggage([KeyValue::new("city", city)])
}

fn city() -> String {
    let context = opentelemetry::Context::current();
    context.baggage().get("city").map(ToString::to_string).unwrap_or_default()
}

async fn baggage_passes_the_outbox_handlers_and_retries(world: &World) {
    let (transport, cities) = (world.transport().await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let (bus, queue) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let log = cities.clone();
    let worker = world.worker().on(move |_: Job, _| {
        let log = log.clone();
        async move {
            log.push(city());
            Err(HandlerError::transient("busy"))
        }
    });
    let _worker = worker.start(&transport).await.unwrap();
    let subscription = Subscription::durable("billing", "charge").on(move |_: Paid, _| {
        let queue = queue.clone();
        async move { Ok(queue.submit(&Job { number: 1 }).await.map(drop)?) }
    });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    let changes = request_from("Köln, West").0.in_scope(|| bus.outbox(&Paid { order: 1 }));
    store.commit(changes.unwrap()).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    let cities = eventually(|| cities.items(), |cities| cities.len() == 3).await;
    assert_eq!(cities, ["Köln, West"; 3]);
}

async fn a_handler_can_replace_the_baggage(world: &World) {
    let (transport, cities) = (world.transport().await, Log::default());
    let (bus, queue) = (world.bus(&transport).await, world.work_queue(&transport).await);
    let log = cities.clone();
    let worker = world.worker().concurrency(1).on(move |_: Job, _| {
        log.push(city());
        async { Ok(()) }
    });
    let _worker = worker.start(&transport).await.unwrap();
    let subscription =
        Subscription::durable("billing", "charge").on(move |_: Paid, cause: Context| {
            let queue = queue.clone();
            async move {
                let cleared = opentelemetry::Context::current().with_cleared_baggage();
                for context in [with_city("Oslo"), cleared, opentelemetry::Context::current()] {
                    let options = SubmitOptions::default().caused_by(&cause);
                    queue.submit_with(&Job { number: 1 }, options).with_context(context).await?;
                }
                Ok(())
            }
        });
    let _subscription = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Paid { order: 1 }).instrument(request_from("Rome").0).await.unwrap();
    let cities = eventually(|| cities.items(), |cities| cities.len() == 3).await;
    assert_eq!(cities, ["Oslo", "", "Rome"]);
}

async fn a_saga_continues_its_trace_and_baggage_on_another_instance(world: &World) {
    let (transport, cities) = (world.transport().await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let log = cities.clone();
    let server = RpcServer::new("bank").method_named("charge", move |(): (), _| {
        log.push(city());
        async { Ok(()) }
    });
    let _server = server.start(&transport).await.unwrap();
    let order = |saga: Saga, (): ()| async move {
        saga.call_named::<()>("bank", "charge", &()).await?;
        saga.sleep(3 * HOUR).await;
        saga.call_named::<()>("bank", "charge", &()).await
    };
    let start = || Sagas::new(&transport, &store).publish_events(false).on("order", order).start();
    let (first, (request, trace)) = (start().await.unwrap(), request_from("Rome"));
    first.start_saga("order", "order-7", &()).instrument(request).await.unwrap();
    sleep(10 * SECOND).await;
    first.stop(SECOND).await;
    let _second = start().await.unwrap();
    sleep(5 * HOUR).await;
    assert_eq!(cities.items(), ["Rome"; 2]);
    let spans = tree(world, trace);
    let spans: Vec<_> = spans.iter().map(|(parent, _, name)| (&**parent, &**name)).collect();
    for span in [("request", "saga order"), ("saga order", "call rpc_bank")] {
        assert_eq!(spans.iter().filter(|it| **it == span).count(), 2, "{spans:?}");
    }
}
