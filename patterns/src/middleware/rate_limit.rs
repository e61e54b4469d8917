//! Does not use the crate governor, because its timers do not follow tokio's clock.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use postrider_core::{Env, clamp_setting};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};

use super::{Middleware, Next};
use crate::{consumer::Context, error::HandlerError};

/// Timers are a few milliseconds late. Later messages make up for it, so that high rates are reached.
const CATCH_UP: Duration = Duration::from_millis(5);

/// Longer than a process runs, and short enough to add to any instant.
const MAX_INTERVAL: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

/// Limits the rate at which handlers start. Clones share the limit.
///
/// Messages wait in order, without being counted as failed. They are requeued when the worker stops and after
/// [`MAX_WAIT`](super::MAX_WAIT). Each retry counts as a message.
///
/// RPC requests do not wait. They are rejected as [`Throttled`](crate::ErrorClass::Throttled), with the time after
/// which to retry. Set a [`burst`](Self::burst) for them, so that simultaneous requests are accepted.
///
/// # Example: the limit of an external service
///
/// ```
/// use std::time::Duration;
/// use postrider::{Worker, middleware::RateLimit};
///
/// let limit = RateLimit::new(300, Duration::from_secs(60)).burst(10);
/// let worker = Worker::new("send_email").with(limit);
/// # drop(worker);
/// ```
#[derive(Debug, Clone)]
pub struct RateLimit {
    interval: Duration,
    burst: Duration,
    /// The first waiting message holds the lock, and the others queue for it.
    used_until: Arc<Mutex<Option<Instant>>>,
}

impl RateLimit {
    /// Allows `messages` (at least 1) in each `period`, evenly spread. A period of zero means no limit.
    #[must_use]
    pub fn new(messages: u32, period: Duration) -> Self {
        let messages = clamp_setting("RateLimit::new", messages, 1..=u32::MAX);
        let interval = (period / messages).min(MAX_INTERVAL);
        Self { interval, burst: Duration::ZERO, used_until: Arc::default() }
    }

    /// Sets how many messages may start at once after an idle time, at least 1. Default: 1. Call it before cloning.
    #[must_use]
    pub fn burst(mut self, messages: u32) -> Self {
        let messages = clamp_setting("RateLimit::burst", messages, 1..=u32::MAX);
        self.burst = self.interval.saturating_mul(messages - 1);
        self
    }

    /// Uses the generic cell rate algorithm.
    fn earliest(&self, used_until: Option<Instant>) -> Option<Instant> {
        used_until.and_then(|until| until.checked_sub(self.burst))
    }

    fn use_up(&self, used_until: &mut Option<Instant>, now: Instant) {
        let min_start = now.checked_sub(CATCH_UP).unwrap_or(now);
        let start = used_until.map_or(now, |until| until.max(min_start));
        *used_until = Some(start.checked_add(self.interval).unwrap_or(start));
    }

    async fn acquire(&self, env: &Env) {
        let mut used_until = self.used_until.lock().await;
        if let Some(earliest) = self.earliest(*used_until) {
            sleep_until(earliest).await;
        }
        self.use_up(&mut used_until, env.now());
    }

    /// Fails with the remaining time if the next message is too early.
    fn try_acquire(&self, env: &Env) -> Result<(), Duration> {
        // A message that is no request may hold the lock while it waits.
        let mut used_until = self.used_until.try_lock().map_err(|_locked| self.interval)?;
        let now = env.now();
        let remaining = self.earliest(*used_until).map(|earliest| earliest.duration_since(now));
        if let Some(remaining) = remaining.filter(|remaining| !remaining.is_zero()) {
            return Err(remaining);
        }
        self.use_up(&mut used_until, now);
        Ok(())
    }
}

#[async_trait]
impl Middleware for RateLimit {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        if next.is_request() {
            self.try_acquire(context.env()).map_err(|remaining| {
                let why = "the service receives too many requests";
                HandlerError::not_handled(why).with_retry_after(remaining)
            })?;
        } else {
            next.wait_for(self.acquire(context.env())).await?;
        }
        next.run(context).await
    }
}
