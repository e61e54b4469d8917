use std::{any::Any, panic::AssertUnwindSafe, pin::pin, sync::OnceLock, time::Duration};

use futures_util::FutureExt;
use postrider_core::{Capabilities, DeliveryInfo, Env, Escaped, Result};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Attempt, Context, Decision, Disposition, LastFailure, MiddlewareStack, RetryPolicy};
use crate::{
    error::{ErrorClass, HandlerError},
    telemetry,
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
    last_failure: OnceLock<LastFailure>,
}

/// Where a message is held until its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// The caller decides, after [`Disposition::Retry`].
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
            Self::InProcess => policy.check_factor(),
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
        Self { policy, env, mode, handler_timeout, last_failure: OnceLock::new() }
    }

    /// Of several loops that share the handler, the first one receives its failures.
    pub(super) fn report_to(&self, last_failure: &LastFailure) {
        self.last_failure.get_or_init(|| last_failure.clone());
    }

    pub(crate) const fn policy(&self) -> &RetryPolicy {
        &self.policy
    }

    /// Durable queues have their retries in the process only if the broker counts no failures.
    pub(super) fn has_temporary_queue(&self, capabilities: &Capabilities) -> bool {
        self.mode != RetryMode::of_durable_queue(capabilities) && self.mode == RetryMode::InProcess
    }

    /// `context` creates the context of each attempt.
    pub(crate) async fn run<F>(
        &self,
        info: &DeliveryInfo,
        abort: &CancellationToken,
        middleware: &MiddlewareStack,
        context: impl Fn(&CancellationToken) -> Context,
        handler: impl Fn(Context) -> F,
    ) -> Disposition
    where
        F: Future<Output = Result<(), HandlerError>> + Send,
    {
        let (context, handler, mut attempts) = (&context, &handler, 0);
        let attempt = move || {
            let retries = attempts;
            attempts += 1;
            self.attempt(retries, abort, middleware, context, handler)
        };
        self.retry(info, abort, attempt).await
    }

    /// Makes one attempt, or all of them with [`RetryMode::InProcess`].
    pub(crate) async fn retry<F>(
        &self,
        info: &DeliveryInfo,
        abort: &CancellationToken,
        mut attempt: impl FnMut() -> F,
    ) -> Disposition
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let earlier = match self.mode {
            RetryMode::ByCaller => info.failures,
            // Those before the message was postponed.
            RetryMode::InProcess => info.header_failures,
        };
        let mut failures = earlier;
        loop {
            let Err(error) = attempt().await else {
                if self.mode == RetryMode::InProcess && failures > 0 {
                    telemetry::record_recovery();
                }
                return Disposition::Ack;
            };
            if let Some(delay) = error.postponed() {
                tracing::debug!(queue = %info.queue, ?delay, "message postponed");
                return Disposition::Postpone { delay, retries: failures - earlier };
            }
            let is_aborted = error.class() == ErrorClass::Cancelled && abort.is_cancelled();
            if is_aborted || error.is_released() {
                return Disposition::Release;
            }
            if let Some(last_failure) = self.last_failure.get() {
                last_failure.set(self.env.timestamp(), &error);
            }
            let decision = self.policy.decide(&error, failures, self.env.random_unit());
            tracing::warn!(
                queue = %info.queue, error = %Escaped(&error), failures, ?decision,
                "handler failed"
            );
            let delay = match decision {
                Decision::RetryNow => Duration::ZERO,
                Decision::RetryAfter(delay) => delay,
                Decision::DeadLetter if self.mode == RetryMode::InProcess => {
                    return Disposition::DeadLetter(error.after_retries(failures - earlier));
                }
                Decision::DeadLetter => return Disposition::DeadLetter(error),
            };
            if self.mode == RetryMode::ByCaller {
                return Disposition::Retry(delay);
            }
            failures += 1;
            // An error can ask for a longer delay, which would block a handler slot.
            sleep(delay.min(self.policy.max_delay)).await;
        }
    }

    /// The timeout does not include time spent in middleware.
    async fn attempt<F>(
        &self,
        retries: u32,
        abort: &CancellationToken,
        middleware: &MiddlewareStack,
        context: &impl Fn(&CancellationToken) -> Context,
        handler: &impl Fn(Context) -> F,
    ) -> Result<(), HandlerError>
    where
        F: Future<Output = Result<(), HandlerError>> + Send,
    {
        let own_token = self.handler_timeout.map(|_| abort.child_token());
        let token = own_token.as_ref().unwrap_or(abort);
        let context = context(token).after_retries(retries);
        let attempt = Attempt::start(&context, middleware);
        let handler = with_timeout(self.handler_timeout, token, &context, handler(context.clone()));
        let result = if middleware.is_empty() {
            handler.await
        } else {
            catch_panic(middleware.run(&context, Box::pin(handler))).await
        };
        attempt.end(&result);
        result
    }
}

async fn with_timeout(
    limit: Option<Duration>,
    token: &CancellationToken,
    context: &Context,
    handler: impl Future<Output = Result<(), HandlerError>>,
) -> Result<(), HandlerError> {
    let Some(limit) = limit else { return handler.await };
    let (mut handler, mut left, mut granted) = (pin!(handler), limit, Duration::ZERO);
    loop {
        if let Ok(result) = timeout(left, &mut handler).await {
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
