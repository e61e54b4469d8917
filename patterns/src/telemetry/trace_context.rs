//! Connects the spans of all processes by the headers of W3C Trace Context and W3C Baggage.

use std::{borrow::Cow, sync::Arc};

use opentelemetry::{
    Context,
    baggage::{Baggage, BaggageExt},
    trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId},
};
use postrider_core::{Address, HeaderValue, Message};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::{System, baggage, names::type_of, without_ids};
use crate::message::headers;

/// The header from which the baggage of a context comes.
struct Received(String);

/// Sets fields that logs do not need.
pub(super) fn describe(
    span: &Span,
    system: &System,
    (operation, kind): (&'static str, &str),
    destination: &str,
    (address, message): (&Address, &Message),
) {
    if span.is_disabled() {
        return;
    }
    let template = without_ids(destination);
    span.record("otel.name", format!("{operation} {template}"))
        .record("otel.kind", kind)
        .record("messaging.operation.name", operation);
    span.set_attribute("messaging.operation.type", type_of(operation));
    span.set_attribute("messaging.system", system.name.clone());
    if let Cow::Owned(template) = template {
        span.set_attribute("messaging.destination.template", template);
    }
    if let Some((host, port)) = &system.server {
        span.set_attribute("server.address", Arc::clone(host));
        if let Some(port) = *port {
            span.set_attribute("server.port", i64::from(port));
        }
    }
    if let Some(id) = &message.correlation_id {
        span.set_attribute("messaging.message.conversation_id", id.clone());
    }
    if system.name == "rabbitmq" && !address.routing_key().is_empty() {
        span.set_attribute(
            "messaging.rabbitmq.destination.routing_key",
            address.routing_key().to_owned(),
        );
    }
}

pub(crate) fn record_error(span: &Span, error_type: &str) {
    span.record("otel.status_code", "ERROR").record("error.type", error_type);
}

/// Replaces the error status of the current span after a successful retry.
pub(crate) fn record_recovery() {
    Span::current().record("otel.status_code", "OK");
}

/// Returns whether an OpenTelemetry layer receives a new span without a parent.
pub(super) fn is_exported(span: &Span) -> bool {
    span.set_parent(Context::new()).is_ok()
}

/// Makes a new span the child of the span in the headers, with their baggage.
pub(crate) fn set_parent(span: &Span, message: &Message) {
    if span.is_disabled() {
        return;
    }
    let mut context = read(message).map(|parent| Context::new().with_remote_span_context(parent));
    if let Some(header) = baggage::header(message) {
        let with_baggage = context.unwrap_or_default().with_baggage(read_baggage(header));
        context = Some(with_baggage.with_value(Received(header.to_owned())));
    }
    if let Some(context) = context {
        // Fails without an OpenTelemetry layer.
        let _no_layer = span.set_parent(context);
    }
}

/// Returns whether the current baggage comes from this header.
pub(super) fn has_received(baggage: &str) -> bool {
    current().get::<Received>().is_some_and(|received| received.0 == baggage)
}

/// Entering a span activates its context, unless the program has turned that off.
fn current() -> Context {
    let context = Context::current();
    if context.has_active_span() || !context.baggage().is_empty() {
        return context;
    }
    Span::current().context()
}

/// Writes a new span into the headers. If it has no parent in this process, it continues the trace in the headers.
pub(super) fn write(span: &Span, message: &mut Message) {
    if span.is_disabled() {
        return write_current(message);
    }
    if Span::current().is_none() && !Context::current().has_active_span() {
        set_parent(span, message);
    }
    write_context(&span.context(), message);
    write_baggage(current().baggage(), message);
}

/// Writes the current span and baggage into the headers. Without them, the headers stay unchanged.
pub(crate) fn write_current(message: &mut Message) {
    write_context(&Span::current().context(), message);
    write_baggage(current().baggage(), message);
}

fn write_baggage(baggage: &Baggage, message: &mut Message) {
    if baggage.is_empty() {
        return;
    }
    let text = baggage.to_string();
    // Their order is random, but the same members should exceed the limits each time.
    let mut members: Vec<_> = text.split(',').collect();
    members.sort_unstable();
    baggage::add(message, &members.join(","));
}

fn read_baggage(header: &str) -> Baggage {
    let mut read = Baggage::new();
    for member in baggage::members(header.split(',')) {
        let (key, rest) = member.split_once('=').unwrap_or_default();
        let (value, properties) = rest.split_once(';').unwrap_or((rest, ""));
        read.insert_with_metadata(key.trim().to_owned(), percent_decoded(value.trim()), properties);
    }
    read
}

fn percent_decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let digits = part.get(..2).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let (byte, rest) = match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => (byte, &part[2..]),
            None => (b'%', part),
        };
        bytes.push(byte);
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn write_context(context: &Context, message: &mut Message) {
    let span = context.span();
    let span = span.span_context();
    if !span.is_valid() {
        return;
    }
    let (trace, id, flags) = (span.trace_id(), span.span_id(), u8::from(span.is_sampled()));
    message.headers.set(headers::TRACEPARENT, format!("00-{trace}-{id}-{flags:02x}"));
    match span.trace_state().header() {
        state if state.is_empty() => drop(message.headers.remove(headers::TRACESTATE)),
        state => message.headers.set(headers::TRACESTATE, state),
    }
}

fn read(message: &Message) -> Option<SpanContext> {
    let text = |name| message.headers.get(name).and_then(HeaderValue::as_text);
    let mut parts = text(headers::TRACEPARENT)?.split('-');
    let version = hex(parts.next()?, 2)?;
    let trace = TraceId::from(hex(parts.next()?, 32)?);
    let span = SpanId::from(u64::try_from(hex(parts.next()?, 16)?).ok()?);
    let flags = TraceFlags::new(u8::try_from(hex(parts.next()?, 2)?).ok()?);
    // Later versions may have more parts.
    if version == 0xff || (version == 0 && parts.next().is_some()) {
        return None;
    }
    let state = text(headers::TRACESTATE).and_then(|state| state.parse().ok()).unwrap_or_default();
    Some(SpanContext::new(trace, span, flags, true, state)).filter(SpanContext::is_valid)
}

/// Parses a part with exactly this number of lower-case digits.
fn hex(part: &str, digits: usize) -> Option<u128> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let is_valid = part.len() == digits && part.bytes().all(is_digit);
    is_valid.then(|| u128::from_str_radix(part, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";

    fn message(traceparent: &str) -> Message {
        Message::new("")
            .with_header(headers::TRACEPARENT, traceparent.to_owned())
            .with_header(headers::TRACESTATE, "rojo=1,congo=2")
    }

    #[test]
    fn round_trips_through_headers() {
        for flags in ["00", "01"] {
            let received = message(&format!("00-{IDS}-{flags}"));
            let context = Context::new().with_remote_span_context(read(&received).unwrap());
            let mut sent = Message::new("");
            write_context(&context, &mut sent);
            assert_eq!(sent.headers, received.headers);
        }
    }

    #[test]
    fn decodes_and_encodes_baggage() {
        let read = read_baggage("b = K%C3%b6ln%2C%20x ; p=1, a=100%,c=%ff%+1");
        let value = |key| read.get(key).unwrap().as_str();
        assert_eq!([value("a"), value("b"), value("c")], ["100%", "Köln, x", "\u{fffd}%+1"]);
        let mut sent = Message::new("");
        write_baggage(&read, &mut sent);
        let expected = "a=100%25,b=K%C3%B6ln%2C%20x;p=1,c=%EF%BF%BD%25%2B1";
        assert_eq!(baggage::header(&sent), Some(expected));
    }

    #[test]
    fn rejects_invalid_headers() {
        // A later version may have more parts.
        assert!(read(&message(&format!("01-{IDS}-01-more"))).is_some());
        let zero_trace = format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32));
        let zero_span = format!("00-4bf92f3577b34da6a3ce929d0e0e4736-{}-01", "0".repeat(16));
        for text in [
            "",
            "00",
            &format!("ff-{IDS}-01"),
            &format!("00-{IDS}-01-more"),
            &format!("00-{IDS}"),
            &format!("00-{IDS}-1"),
            &format!("00-{}-01", IDS.to_uppercase()),
            &format!("00-{IDS}-+1"),
            &format!("00-{IDS}-ü"),
            &zero_trace,
            &zero_span,
        ] {
            assert!(read(&message(text)).is_none(), "{text}");
        }
    }
}
