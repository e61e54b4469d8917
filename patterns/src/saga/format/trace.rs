//! Continues the trace and the baggage of the code that has started a saga, on any instance.

use std::collections::BTreeMap;

use postrider_core::Message;
use tracing::Span;

use super::info::SagaInfo;
use crate::{message::headers, telemetry};

/// The headers of a trace context, by their names.
pub(crate) type Trace = BTreeMap<String, String>;

/// Returns the current trace for a new saga. It is empty unless the program exports traces and has one.
pub(super) fn current() -> Trace {
    let mut message = Message::new("");
    telemetry::write_current(&mut message);
    let header = |name: &str| {
        let value = message.headers.get(name)?.as_text()?;
        Some((name.to_owned(), value.to_owned()))
    };
    let names = [headers::TRACEPARENT, headers::TRACESTATE, headers::BAGGAGE];
    names.into_iter().filter_map(header).collect()
}

/// Creates the span in which a saga runs until it ends or leaves the memory.
pub(crate) fn span(info: &SagaInfo) -> Span {
    let Some(span) = telemetry::saga_span(&info.name, &info.id) else { return Span::none() };
    let mut message = Message::new("");
    for (name, value) in info.trace.clone() {
        message.headers.set(name, value);
    }
    telemetry::set_parent(&span, &message);
    span
}
