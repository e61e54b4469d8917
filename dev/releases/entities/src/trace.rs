//! A saga that was started within a trace, and has not run yet.

use opentelemetry::{
    KeyValue,
    baggage::BaggageExt,
    trace::{SpanContext, TraceContextExt, TraceFlags, TraceState, TracerProvider},
};
use opentelemetry_sdk::trace::SdkTracerProvider;
use postrider::prelude::*;
use postrider_compat_repairs::support::{Handled, soon};
use serde::{Deserialize, Serialize};
use tracing::{Dispatch, Instrument, Span, dispatcher::DefaultGuard, subscriber::NoSubscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{filter::LevelFilter, layer::SubscriberExt};

const TRACE_ID: u128 = 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef;

/// Returns the trace ID, the trace state and the baggage that its step sees.
#[derive(Serialize, Deserialize, Saga)]
#[saga("traced", output = [String; 3])]
struct Traced;

async fn traced(saga: Saga, _: Traced) -> Handled<[String; 3]> {
    let look = async |_| {
        let context = Span::current().context();
        let span = context.span().span_context().clone();
        let baggage = context.baggage().to_string();
        Handled::Ok([span.trace_id().to_string(), span.trace_state().header(), baggage])
    };
    saga.run("look", look).await
}

/// Traces this thread until it ends. A guard would not do, because several fixtures are resumed on one thread at once.
fn trace_this_thread() {
    thread_local! {
        static TRACING: (DefaultGuard, Dispatch) = {
            let tracer = SdkTracerProvider::builder().build().tracer("fixtures");
            let layer = tracing_opentelemetry::layer().with_tracer(tracer);
            let subscriber = tracing_subscriber::registry().with(layer).with(LevelFilter::INFO);
            // With a single subscriber, the first thread that reaches a span decides for all whether it is enabled.
            let second = Dispatch::new(NoSubscriber::new());
            (tracing::subscriber::set_default(subscriber), second)
        };
    }
    TRACING.with(|_| ());
}

pub(crate) async fn write(post: Postrider) {
    trace_this_thread();
    let state = TraceState::from_key_value([("vendor", "7")]).unwrap();
    let parent = SpanContext::new(TRACE_ID.into(), 7_u64.into(), TraceFlags::SAMPLED, true, state);
    let context = opentelemetry::Context::new().with_remote_span_context(parent);
    let span = tracing::info_span!("checkout");
    span.set_parent(context.with_baggage([KeyValue::new("customer", "ann")])).unwrap();
    post.saga("traced").start(&Traced).instrument(span).await.unwrap();
}

pub(crate) async fn resume(post: &Postrider) {
    trace_this_thread();
    let running = post.service("tracing").saga_fn(traced).start().await.unwrap();
    let seen = soon("the traced saga", post.saga::<Traced>("traced").result()).await.unwrap();
    assert_eq!(seen, [&*format!("{TRACE_ID:032x}"), "vendor=7", "customer=ann"]);
    running.stop().await;
}
