//! Spans, trace context and metrics of all patterns. Their names follow the OpenTelemetry semantic conventions for
//! messaging.

mod baggage;
#[cfg_attr(not(feature = "metrics"), path = "no_metrics.rs")]
pub(crate) mod metrics;
mod names;
mod operation;
#[cfg_attr(not(feature = "opentelemetry"), path = "no_trace_context.rs")]
mod trace_context;

use postrider_core::{DeliveryInfo, Envelope, HeaderValue, Message};
use tracing::{Span, field::Empty};

pub(crate) use self::{
    names::{System, without_ids},
    operation::Operation,
    trace_context::{record_error, record_recovery, set_parent, write_current},
};
use crate::message::headers;

/// W3C Trace Context requires systems to forward a `tracestate` of this length.
const MAX_HEADER_BYTES: usize = 512;

/// Creates the span of a delivery. Its parent is the span that sent the message.
pub(crate) fn delivery_span(
    system: &System,
    kind: &'static str,
    envelope: &Envelope,
    info: &DeliveryInfo,
) -> Span {
    let message = &envelope.message;
    let span = tracing::error_span!(
        parent: None,
        "process",
        otel.name = Empty,
        otel.kind = Empty,
        otel.status_code = Empty,
        "error.type" = Empty,
        messaging.operation.name = Empty,
        messaging.destination.name = &*info.queue,
        messaging.message.id = message.message_id.as_deref(),
        "postrider.message.type" = message.message_type.as_deref(),
        postrider.attempt = info.attempt,
    );
    trace_context::describe(
        &span,
        system,
        ("process", kind),
        &info.queue,
        (&envelope.address, message),
    );
    set_parent(&span, message);
    span
}

/// Creates the span in which an instance executes a saga. Returns `None` unless the program exports traces.
pub(crate) fn saga_span(name: &str, id: &str) -> Option<Span> {
    if !cfg!(feature = "opentelemetry") {
        return None;
    }
    let span = tracing::info_span!(
        parent: None,
        "saga",
        otel.name = format!("saga {}", without_ids(name)),
        postrider.saga.id = id,
    );
    Some(span).filter(trace_context::is_exported)
}

/// Copies the trace context and the baggage of a received message to a message that it causes.
pub(crate) fn forward_trace(from: &Message, to: &mut Message) {
    // The handler may have changed the baggage in its context.
    if let Some(received) = baggage::header(from).filter(|it| !trace_context::has_received(it)) {
        baggage::add(to, received);
    }
    let text = |name| from.headers.get(name).and_then(HeaderValue::as_text);
    // A state without its trace context is meaningless.
    if text(headers::TRACEPARENT).is_none() {
        return;
    }
    for name in [headers::TRACEPARENT, headers::TRACESTATE] {
        if let Some(value) = text(name).filter(|value| value.len() <= MAX_HEADER_BYTES) {
            to.headers.set(name, value.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwards_the_trace_without_a_state_that_is_too_long() {
        let forwarded = |traceparent: &'static str, state: String| {
            let mut from = Message::new("").with_header(headers::TRACESTATE, state);
            if !traceparent.is_empty() {
                from.headers.set(headers::TRACEPARENT, traceparent);
            }
            let mut to = Message::new("");
            forward_trace(&from, &mut to);
            to.headers.len()
        };
        assert_eq!(forwarded("00-1-2-01", "rojo=1".to_owned()), 2);
        assert_eq!(forwarded("00-1-2-01", "x".repeat(MAX_HEADER_BYTES + 1)), 1);
        assert_eq!(forwarded("", "rojo=1".to_owned()), 0);
    }
}
