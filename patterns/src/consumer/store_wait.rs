//! Holding a message while the store of its idempotency key is unavailable. The message is not the cause, so the wait
//! counts towards none of its limits.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use postrider_core::{Env, Escaped};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Obstacles, middleware::MAX_WAIT};
use crate::{
    background::Backoff,
    error::{ErrorClass, HandlerError},
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The end of the last wait that does not count as the time of a handler.
#[derive(Debug, Default)]
pub(super) struct LastWait(Mutex<Option<Instant>>);

impl LastWait {
    pub(super) fn get(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_now(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Env::system().now());
    }
}

/// The pauses between the attempts of one operation on a store.
#[derive(Debug, Clone)]
pub(crate) struct StoreWait {
    stopping: CancellationToken,
    last: Arc<LastWait>,
    obstacles: Option<Obstacles>,
    /// Whether the wait ends after [`MAX_WAIT`].
    is_limited: bool,
    backoff: Backoff,
    since: Option<Instant>,
}

impl StoreWait {
    pub(super) const fn new(
        stopping: CancellationToken,
        last: Arc<LastWait>,
        obstacles: Option<Obstacles>,
        is_limited: bool,
    ) -> Self {
        Self { stopping, last, obstacles, is_limited, backoff: BACKOFF, since: None }
    }

    /// Ends the wait after [`MAX_WAIT`] on all brokers, for a message that is then acknowledged.
    pub(crate) const fn limited(mut self) -> Self {
        self.is_limited = true;
        self
    }

    /// Keeps waiting during a stop, for work that is finished and would be repeated. The deadline of the stop ends it.
    pub(crate) fn outlasting_stop(mut self) -> Self {
        self.stopping = CancellationToken::new();
        self
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    pub(crate) const fn has_waited(&self) -> bool {
        self.since.is_some()
    }

    /// Waits until the operation that has failed with `error` should be repeated. Cancellation safe.
    ///
    /// Returns `error` if it is no outage, and a [released](HandlerError::is_released) one if the wait is over.
    pub(crate) async fn after(&mut self, error: HandlerError) -> Result<(), HandlerError> {
        // An idempotency store of the user reports an outage by the class alone.
        let has_class = matches!(
            error.class(),
            ErrorClass::Unavailable | ErrorClass::Unknown | ErrorClass::DeadlineExceeded
        );
        if !error.is_outage() && !has_class {
            return Err(error);
        }
        if let Some(obstacles) = &self.obstacles {
            obstacles.report_outage(&error, Duration::ZERO);
        }
        let now = Env::system().now();
        let since = *self.since.get_or_insert_with(|| {
            tracing::warn!(error = %Escaped(&error), "store unavailable; waiting");
            now
        });
        self.last.set_now();
        if self.is_limited && now - since >= MAX_WAIT {
            return Err(HandlerError::released());
        }
        self.stopping
            .run_until_cancelled(self.backoff.wait())
            .await
            .ok_or_else(HandlerError::released)
    }
}

impl Drop for StoreWait {
    fn drop(&mut self) {
        if self.has_waited() {
            self.last.set_now();
        }
    }
}

/// The time that does not count towards the timeout of a handler.
#[derive(Debug, Default)]
pub(super) struct Pauses(Mutex<(Duration, Option<Instant>)>);

impl Pauses {
    pub(super) fn total(&self) -> Duration {
        let (ended, current) = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ended + current.map_or(Duration::ZERO, |since| Env::system().now() - since)
    }

    pub(super) async fn during<F: Future>(&self, future: F) -> F::Output {
        let _pause = self.begin();
        future.await
    }

    /// Returns `None` within another pause, which must not end with this one.
    fn begin(&self) -> Option<Pause<'_>> {
        let since = &mut self.0.lock().unwrap_or_else(PoisonError::into_inner).1;
        since.is_none().then(|| {
            *since = Some(Env::system().now());
            Pause(self)
        })
    }
}

struct Pause<'a>(&'a Pauses);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let total = self.0.total();
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = (total, None);
    }
}
