use std::{
    any::Any,
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::OnceLock,
    time::Duration,
};

use futures_util::FutureExt;
use postrider_core::{Capabilities, Env, Escaped, Result};
use tokio_util::sync::CancellationToken;

use super::{
    AttemptTimer, Context, Counters, Decision, Disposition, LastFailure, Ledger, MiddlewareStack,
    Obstacles, Received, RetryPolicy,
};
use crate::{
    background::stalls::handler_timeout,
    error::{ErrorClass, HandlerError},
};

/// Limits the wake-ups of a handler that waits for a store shortly before its timeout.
const MIN_EXTENSION: Duration = Duration::from_millis(10);

/// Runs handlers with their middleware, timeout and retry policy.
#[derive(Debug)]
pub(crate) struct HandlerRunner {
    policy: RetryPolicy,
    env: Env,
    mode: RetryMode,
    handler_timeout: Option<Duration>,
    failures: OnceLock<(LastFailure, Ledger)>,
    obstacles: OnceLock<Obstacles>,
}

/// Where a message is held until its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// In the broker, if its queue allows that.
    ByCaller,
    /// In this process, because the queue does not count failures.
    InProcess,
}

impl RetryMode {
    /// A broker that counts no failures would repeat a message without end.
    pub(crate) const fn of_durable_queue(capabilities: &Capabilities) -> Self {
        if capabilities.delivery_limit || capabilities.exact_attempts {
            Self::ByCaller
        } else {
            Self::InProcess
        }
    }

    /// Checks the policy of a durable queue. Retries in the process need nothing from the broker.
    pub(crate) fn check(
        policy: &RetryPolicy,
        delivery_limit: u32,
        capabilities: &Capabilities,
    ) -> Result<()> {
        match Self::of_durable_queue(capabilities) {
            Self::ByCaller => policy.check(delivery_limit, capabilities),
            Self::InProcess => policy.check_delays(),
        }
    }
}

impl HandlerRunner {
    pub(crate) fn new(
        policy: RetryPolicy,
        env: Env,
        mode: RetryMode,
        handler_timeout: Option<Duration>,
    ) -> Self {
        let (failures, obstacles) = Default::default();
        Self { policy, env, mode, handler_timeout, failures, obstacles }
    }

    /// Of several loops that share the handler, the first one receives its failures.
    pub(super) fn report_to(&self, counters: &Counters) {
        self.failures.get_or_init(|| (counters.last_failure.clone(), counters.ledger.clone()));
        self.obstacles.get_or_init(|| counters.obstacles.clone());
    }

    /// For a pattern that waits for the end of an outage itself.
    #[cfg(feature = "routing")]
    pub(crate) fn obstacles(&self) -> &Obstacles {
        self.obstacles.get_or_init(Obstacles::default)
    }

    pub(crate) const fn policy(&self) -> &RetryPolicy {
        &self.policy
    }

    pub(super) const fn mode(&self) -> RetryMode {
        self.mode
    }

    /// Makes one attempt. The timeout does not include time spent in middleware.
    pub(crate) async fn run<F>(
        &self,
        received: &Received<'_>,
        middleware: &MiddlewareStack,
        context: impl FnOnce(&CancellationToken) -> Context,
        handler: impl FnOnce(Context) -> F,
    ) -> Disposition
    where
        F: Future<Output = Result<(), HandlerError>> + Send,
    {
        let own_token = self.handler_timeout.map(|_| received.abort.child_token());
        let token = own_token.as_ref().unwrap_or(received.abort);
        let context = context(token).of_delivery(received);
        let timer = AttemptTimer::start(&context, middleware);
        let result = {
            let handler = pin!(handler(context.clone()));
            if middleware.is_empty() {
                with_timeout(self.handler_timeout, token, &context, handler).await
            } else {
                let handler = with_timeout(self.handler_timeout, token, &context, handler);
                catch_panic(middleware.run(received, &context, Box::pin(handler))).await
            }
        };
        timer.end(&result);
        let progress = context.end_sends(result.as_ref().err());
        let progress = progress.map(|it| received.progress.get_or_init(|| it).as_str());
        if let (Err(error), Some(task)) = (&result, context.task_result()) {
            task.run.note_failure(error, progress);
        }
        self.judge(received, result, 0)
    }

    /// Applies the retry policy to the result of an attempt. `retries` are failures that the delivery does not count.
    pub(crate) fn judge(
        &self,
        received: &Received<'_>,
        result: Result<(), HandlerError>,
        retries: u32,
    ) -> Disposition {
        let Err(error) = result else { return Disposition::Ack };
        let Received { info, abort, .. } = *received;

        if let Some(delay) = error.postponed() {
            tracing::debug!(queue = %info.queue, ?delay, "message postponed");
            return Disposition::Postpone(delay);
        }
        if error.is_released() || (error.class() == ErrorClass::Cancelled && abort.is_cancelled()) {
            return Disposition::Release;
        }
        if error.is_expired() {
            return Disposition::DeadLetter(error);
        }
        if let Some((last_failure, ledger)) = self.failures.get() {
            last_failure.set_for(&received.envelope.message, self.env.timestamp(), &error);
            ledger.failed(received.envelope, info, &error, true);
        }
        if error.is_outage() {
            return Disposition::Outage(error);
        }
        let failures = retries.saturating_add(match self.mode {
            RetryMode::ByCaller => info.failures,
            // The queue may have counted releases.
            RetryMode::InProcess => info.header_failures,
        });
        let decision = self.policy.decide(&error, failures, self.env.random_unit());
        tracing::warn!(queue = %info.queue, error = %Escaped(&error), failures, ?decision, "handler failed");
        match decision {
            Decision::RetryNow => Disposition::Retry(Duration::ZERO),
            Decision::RetryAfter(delay) => Disposition::Retry(delay),
            Decision::DeadLetter => Disposition::DeadLetter(error.after_retries(retries)),
        }
    }
}

async fn with_timeout(
    limit: Option<Duration>,
    token: &CancellationToken,
    context: &Context,
    mut handler: Pin<&mut impl Future<Output = Result<(), HandlerError>>>,
) -> Result<(), HandlerError> {
    let Some(limit) = limit else { return handler.await };
    let (mut left, mut granted) = (limit, Duration::ZERO);
    loop {
        // Boxed, because this future is part of that of each delivery.
        if let Some(result) = Box::pin(handler_timeout(left, &mut handler)).await {
            return result;
        }
        let extension = context.time_outside_timeout().saturating_sub(granted);
        if extension.is_zero() {
            token.cancel();
            return Err(HandlerError::timed_out(limit));
        }
        left = extension.max(MIN_EXTENSION);
        granted += left;
    }
}

pub(crate) async fn catch_panic<T>(
    handler: impl Future<Output = Result<T, HandlerError>>,
) -> Result<T, HandlerError> {
    match AssertUnwindSafe(handler).catch_unwind().await {
        Ok(result) => result,
        Err(payload) => Err(HandlerError::panicked(panic_message(&*payload))),
    }
}

pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panics_become_errors_with_their_message() {
        let panics = async { panic!("boom {}", 1) };
        let error = catch_panic::<()>(panics).await.unwrap_err();
        assert_eq!(error.to_string(), "PANIC: the handler panicked: boom 1");
    }
}
