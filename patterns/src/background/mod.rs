//! Work that runs beside the messages, and is repeated after failures.
//!
//! It ends when its owner is dropped. The first failure in a row is a warning, so that an outage shows in the log
//! without flooding it.

mod backoff;
mod commit_count;
mod conflicts;
pub(crate) mod key_scope;
pub(crate) mod query_scope;
pub(crate) mod stalls;
pub(crate) mod turn;

use std::{
    convert::Infallible,
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use postrider_core::Escaped;
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) use self::{
    backoff::Backoff,
    commit_count::CommitCount,
    conflicts::{Conflicts, repeat_on_conflict},
};

/// A search can read all that waits. The pause after it is at least this multiple of its time, to leave room for other work.
pub(crate) const SEARCH_PAUSE_FACTOR: u32 = 10;

/// The same for a count of the backlog, which is only reported.
pub(crate) const COUNT_PAUSE_FACTOR: u32 = 100;

/// Erases the type of a task. For each type that is spawned, the compiler generates about 150 functions of Tokio.
pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

/// Use it in place of `tokio::spawn`; see [`boxed`].
#[track_caller]
pub(crate) fn spawn_boxed<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

/// Runs `work` until it ends, or `ended` is cancelled.
pub(crate) fn spawn_until(ended: CancellationToken, work: impl Future + Send + 'static) {
    spawn_boxed(ended.run_until_cancelled_owned(boxed(work.map(drop))).map(drop));
}

/// Runs `work` until the guard is dropped.
pub(crate) fn spawn(work: impl Future<Output: Send> + Send + 'static) -> DropGuard {
    let ended = CancellationToken::new();
    spawn_until(ended.clone(), work);
    ended.drop_guard()
}

/// The maximum pause after a failed renewal.
pub(crate) const RENEWAL_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Renews a `lease` while `work` runs. A slow renewal does not hold up the work.
pub(crate) async fn renewing<T, E: Display, F: Future<Output = Result<(), E>>>(
    lease: Duration,
    failure: &str,
    renew: impl Fn() -> F,
    work: impl Future<Output = T>,
) -> T {
    tokio::select! {
        biased;
        output = work => output,
        never = keep_renewed(lease, failure, renew) => match never {},
    }
}

/// Renews a `lease` after each third of it, and tries again soon after a failure.
pub(crate) async fn keep_renewed<E: Display, F: Future<Output = Result<(), E>>>(
    lease: Duration,
    failure: &str,
    renew: impl Fn() -> F,
) -> Infallible {
    let (failures, interval) = (Failures::default(), lease / 3);
    let mut pause = sleep(interval);
    loop {
        pause.await;
        // The pause counts from before the renewal, because the new lease may begin then.
        let next = sleep(interval);
        pause = match failures.check(failure, renew().await) {
            Some(()) => next,
            None => sleep(interval.min(RENEWAL_RETRY_PAUSE)),
        };
    }
}

/// Whether repeated work is failing.
#[derive(Debug, Default)]
pub(crate) struct Failures(AtomicBool);

impl Failures {
    /// Logs an error with the text `failure`.
    pub(crate) fn check<T>(&self, failure: &str, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.end(),
            Err(error) if self.is_first() => {
                tracing::warn!(error = %Escaped(error), "{failure}; retrying");
            }
            Err(error) => tracing::debug!(error = %Escaped(error), "{failure}; retrying"),
        }
        result.ok()
    }

    /// Records a failure, and returns whether it is the first one since a success.
    pub(crate) fn is_first(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use postrider_core::Env;

    use super::*;

    #[test]
    fn only_the_first_failure_in_a_row_is_a_warning() {
        let failures = Failures::default();
        assert!(failures.is_first() && !failures.is_first());
        assert_eq!(failures.check("not done", Ok::<_, &str>(7)), Some(7));
        assert!(failures.is_first());
    }

    #[tokio::test(start_paused = true)]
    async fn renews_until_the_work_ends_and_repeats_a_failed_renewal_soon() {
        let (start, times) = (Env::system().now(), RefCell::new(Vec::new()));
        let renew = || async {
            let seconds = start.elapsed().as_secs();
            times.borrow_mut().push(seconds);
            if seconds == 20 { Err("down") } else { Ok(()) }
        };
        let work = sleep(Duration::from_secs(35));
        renewing(Duration::from_secs(30), "not renewed", renew, work).await;
        assert_eq!(*times.borrow(), [10, 20, 21, 31]);
    }
}
