use tracing::Span;

use super::{Context, MiddlewareStack};
use crate::{
    error::HandlerError,
    telemetry::{metrics, record_error},
};

/// Measures an attempt to handle a message. Call it in the span of the delivery.
pub(crate) struct AttemptTimer(metrics::Timer);

impl AttemptTimer {
    pub(crate) fn start(context: &Context, middleware: &MiddlewareStack) -> Self {
        Self(metrics::Timer::start(context.env(), middleware.system(), "process", context.queue()))
    }

    pub(crate) fn end(self, result: &Result<(), HandlerError>) {
        let error_type = match result {
            Err(error) if error.is_released() => return,
            Err(error) if error.postponed().is_some() => None,
            Err(error) => Some(error.class().as_str()),
            Ok(()) => None,
        };
        if let Some(error_type) = error_type {
            record_error(&Span::current(), error_type);
        }
        metrics::processed(&self.0, error_type);
    }
}
