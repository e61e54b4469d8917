use postrider_core::{Address, Env, Message};
use tracing::{Span, field::Empty};

use super::{System, metrics, record_error, trace_context};

/// The value of `error.type` for errors without a better one.
const OTHER_ERROR: &str = "_OTHER";

/// Sending a message until its confirm, or a call until its reply. Failed unless [`end`](Self::end) is called.
#[derive(Debug)]
pub(crate) struct Operation {
    span: Span,
    timer: metrics::Timer,
    error_type: Option<&'static str>,
}

impl Operation {
    /// Writes the new span into `message`, as the parent of the receiver's span.
    pub(crate) fn send(
        env: &Env,
        system: &System,
        address: &Address,
        message: &mut Message,
    ) -> Self {
        Self::start("send", "producer", env, system, address, message)
    }

    /// As [`send`](Self::send), for a request.
    pub(crate) fn call(
        env: &Env,
        system: &System,
        address: &Address,
        message: &mut Message,
    ) -> Self {
        Self::start("call", "client", env, system, address, message)
    }

    fn start(
        name: &'static str,
        kind: &'static str,
        env: &Env,
        system: &System,
        address: &Address,
        message: &mut Message,
    ) -> Self {
        let destination = match address.exchange_name() {
            "" => address.routing_key(),
            exchange => exchange,
        };
        let span = tracing::info_span!(
            "send",
            otel.name = Empty,
            otel.kind = Empty,
            otel.status_code = Empty,
            "error.type" = Empty,
            messaging.operation.name = Empty,
            messaging.destination.name = destination,
            messaging.message.id = message.message_id.as_deref(),
            "postrider.message.type" = message.message_type.as_deref(),
        );
        trace_context::describe(&span, system, (name, kind), destination, (address, message));
        trace_context::write(&span, message);
        let timer = metrics::Timer::start(env, system, name, destination);
        Self { span, timer, error_type: Some(OTHER_ERROR) }
    }

    pub(crate) fn span(&self) -> Span {
        self.span.clone()
    }

    /// `error_type` is `None` after a success.
    pub(crate) fn end(mut self, error_type: Option<&'static str>) {
        self.error_type = error_type;
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if let Some(error_type) = self.error_type {
            record_error(&self.span, error_type);
        }
        metrics::sent(&self.timer, self.error_type);
    }
}
