//! The middleware that starts and continues traces without OpenTelemetry.

use std::{borrow::Cow, sync::Arc};

use async_trait::async_trait;
use postrider_core::{Address, Env, Envelope, Error, Message, Publisher, Verdict};
use tracing::{Instrument, Span, field::Empty};

use super::observed_publisher::{ObservedPublisher, Observer, destination, verdict_text};
use crate::{
    Context, HandlerError, Middleware, Next, PublisherMiddleware, TraceContext, error::class_of,
    telemetry::without_ids,
};

#[doc(hidden)]
#[deprecated(note = "remove it, and enable the feature `opentelemetry`")]
#[derive(Debug, Clone)]
pub struct Trace {
    system: Cow<'static, str>,
}

impl Trace {
    pub fn new(system: impl Into<Cow<'static, str>>) -> Self {
        Self { system: system.into() }
    }

    fn process_span(&self, context: &Context, current: TraceContext) -> Span {
        let message = context.message();
        tracing::info_span!(
            "process",
            otel.name = format!("process {}", without_ids(context.queue())),
            otel.kind = "consumer",
            otel.status_code = Empty,
            messaging.system = &*self.system,
            "messaging.operation.type" = "process",
            messaging.operation.name = "process",
            messaging.destination.name = context.queue(),
            messaging.message.id = context.message_id(),
            messaging.message.conversation_id = context.conversation_id(),
            messaging.message.body.size = message.body.len(),
            "error.type" = Empty,
            trace_id = current.trace_id(),
            span_id = current.span_id(),
            parent_span_id = TraceContext::of(message).map(|parent| parent.span_id()),
            "postrider.message.type" = message.message_type.as_deref(),
            postrider.attempt = context.attempt(),
        )
    }

    fn send_span(
        &self,
        address: &Address,
        message: &Message,
        current: TraceContext,
        parent: Option<TraceContext>,
    ) -> Span {
        let destination = destination(address);
        tracing::info_span!(
            "send",
            otel.name = format!("send {}", without_ids(destination)),
            otel.kind = "producer",
            otel.status_code = Empty,
            messaging.system = &*self.system,
            "messaging.operation.type" = "send",
            messaging.operation.name = "send",
            messaging.destination.name = destination,
            messaging.message.id = message.message_id.as_deref(),
            messaging.message.conversation_id = message.correlation_id.as_deref(),
            messaging.message.body.size = message.body.len(),
            "error.type" = Empty,
            trace_id = current.trace_id(),
            span_id = current.span_id(),
            parent_span_id = parent.map(|parent| parent.span_id()),
            "postrider.message.type" = message.message_type.as_deref(),
        )
    }
}

fn record_error(span: &Span, why: &str) {
    span.record("otel.status_code", "ERROR").record("error.type", why);
}

#[async_trait]
impl Middleware for Trace {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        let current = context.begin_span();
        let span = self.process_span(context, current);
        let result = next.run(context).instrument(span.clone()).await;
        if let Err(error) = &result
            && !error.is_released()
            && error.postponed().is_none()
        {
            record_error(&span, error.class().as_str());
        }
        result
    }
}

impl PublisherMiddleware for Trace {
    fn around(&self, inner: Arc<dyn Publisher>, env: &Env) -> Arc<dyn Publisher> {
        Arc::new(ObservedPublisher { observer: self.clone(), inner, env: env.clone() })
    }
}

impl Observer for Trace {
    type Sending = Span;

    fn begin(&self, envelope: &mut Envelope, env: &Env) -> Span {
        let parent = TraceContext::of(&envelope.message);
        let current = TraceContext::below(parent, env);
        current.write(&mut envelope.message);
        self.send_span(&envelope.address, &envelope.message, current, parent)
    }

    fn end(span: Span, outcome: Result<&Verdict, &Error>) {
        match outcome {
            Ok(Verdict::Accepted) => {}
            Ok(verdict) => record_error(&span, verdict_text(verdict)),
            Err(error) => record_error(&span, class_of(error).as_str()),
        }
    }
}
