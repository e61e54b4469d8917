//! Waits for the locks of others without occupying a connection, and identifies their holders.
//!
//! The server runs the statements of a connection in order. So each waits only briefly for a lock, and those that have met one
//! take turns in trying again.

use std::{sync::Mutex, time::Duration};

use postrider_core::{Env, Escaped, sync::lock};
use postrider_postgres::Failure;
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;

/// Of one attempt.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// Locks are reported when attempts have failed for so long.
const LASTING: Duration = Duration::from_secs(3);

/// They count as gone after this time without a failure. All that waits tries more often.
const QUIET: Duration = Duration::from_secs(2);

pub(crate) fn is_locked_out<T>(result: &Result<T, Failure>) -> bool {
    result.as_ref().is_err_and(|failure| failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE))
}

/// The order of the repeated attempts on one connection.
#[derive(Debug, Default)]
pub(crate) struct Turns(tokio::sync::Mutex<()>);

/// The right to make one attempt.
pub(crate) struct Turn<'a> {
    _guard: tokio::sync::MutexGuard<'a, ()>,
}

impl Turns {
    /// Cancellation safe.
    pub(crate) async fn next(&self) -> Turn<'_> {
        Turn { _guard: self.0.lock().await }
    }
}

impl Turn<'_> {
    /// After a failure, it leaves the connection to others for a random time, which also resolves deadlocks.
    pub(crate) async fn take<T>(
        self,
        attempt: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = attempt.await;
        if is_locked_out(&result) {
            sleep((2 * LOCK_TIMEOUT).mul_f64(0.5 + Env::system().random_unit())).await;
        }
        result
    }
}

/// Whether the statements of a session keep meeting locks, and whose.
#[derive(Debug, Default)]
pub(crate) struct Obstruction {
    /// The first and the last failure of a series.
    failures: Mutex<Option<(Instant, Instant)>>,
    cause: Mutex<Option<String>>,
}

impl Obstruction {
    pub(crate) fn note(&self, now: Instant) {
        let mut failures = lock(&self.failures);
        let first =
            failures.filter(|(_, last)| now < *last + QUIET).map_or(now, |(first, _)| first);
        *failures = Some((first, now));
    }

    pub(crate) fn is_lasting(&self, now: Instant) -> bool {
        lock(&self.failures)
            .is_some_and(|(first, last)| last >= first + LASTING && now < last + QUIET)
    }

    pub(crate) fn cause(&self) -> Option<String> {
        lock(&self.cause).clone()
    }

    pub(crate) fn set_cause(&self, cause: Option<String>) {
        let mut known = lock(&self.cause);
        match (&*known, &cause) {
            (None, Some(cause)) => {
                tracing::warn!(cause = %Escaped(cause), "the broker waits for locks; end their transactions");
            }
            (Some(_), None) => tracing::info!("the broker no longer waits for locks"),
            _ => {}
        }
        *known = cause;
    }
}
