//! What a pattern implements to handle its messages.

use std::sync::Arc;

use postrider_core::{Delivery, DeliveryInfo, Envelope};
use tokio::time::Instant;

use super::{Disposition, HandlerRunner, MiddlewareStack, Outcome, Received, RetryPolicy};
use crate::error::HandlerError;

/// Handles the messages of a pattern.
pub(crate) trait Process: Send + Sync + 'static {
    /// The OpenTelemetry kind of the span of each delivery.
    const SPAN_KIND: &'static str = "consumer";

    /// Makes one attempt.
    fn process(&self, received: &Received<'_>) -> impl Future<Output = Disposition> + Send;

    /// Returns the time after which the handler of a message must not start.
    fn expiry(&self, _delivery: &Delivery) -> Option<Instant> {
        None
    }

    /// Called instead of `process` for a message that is malformed, or has exceeded the consumer timeout too often.
    fn refuse(
        &self,
        _envelope: &Arc<Envelope>,
        error: HandlerError,
    ) -> impl Future<Output = Disposition> + Send {
        async { Disposition::DeadLetter(error) }
    }

    /// Called before a dead-lettered message is acknowledged.
    fn dead_lettered(
        &self,
        _envelope: &Arc<Envelope>,
        _info: &DeliveryInfo,
        _error: &HandlerError,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        None
    }

    /// Limits the attempts that exceed the consumer timeout. Without a policy, there is one.
    fn retry_policy(&self) -> Option<&RetryPolicy> {
        self.handler_runner().map(HandlerRunner::policy)
    }

    /// Called after `process` was dropped or skipped, because the broker has revoked its delivery.
    fn revoked(&self) {}

    fn middleware(&self) -> Option<&MiddlewareStack> {
        None
    }

    /// Called when no more messages are received. Handlers may finish, but should not wait.
    fn stopping(&self) {
        if let Some(middleware) = self.middleware() {
            middleware.stop();
        }
    }

    /// Called after [`stopping`](Self::stopping), when the source of its [inlet](super::Inlet) must end.
    fn stop_inlet(&self) {}

    fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        if let Some(middleware) = self.middleware() {
            middleware.settled(envelope, info, outcome);
        }
    }
}
