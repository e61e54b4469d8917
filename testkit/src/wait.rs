//! Waits for counters and background work, and checks time limits.
//!
//! One signal does not imply another: a dead letter can be in its queue before the worker has counted it. So wait for
//! each value that a test expects.
//!
//! ```
//! use std::sync::{Arc, atomic::{AtomicU32, Ordering}};
//!
//! use postrider_testkit::wait::eventually;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let handled = Arc::new(AtomicU32::new(0));
//! let counter = Arc::clone(&handled);
//! tokio::spawn(async move { counter.fetch_add(1, Ordering::Relaxed) });
//! eventually(|| handled.load(Ordering::Relaxed), |count| *count == 1).await;
//! # }
//! ```
//!
//! All functions follow Tokio's clock, so they also work on virtual time. Their futures can be cancelled at any time,
//! which drops a running probe.

use std::{
    env,
    fmt::{self, Debug, Display},
    panic::Location,
    thread,
    time::Duration,
};

use postrider_core::Env;
use tokio::time::{sleep, timeout};

/// Timeout of [`eventually`] and [`eventually_async`]: 60 seconds. It only ends a test that hangs.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const PAUSE: Duration = Duration::from_millis(10);

/// Longer, because these probes usually query a server that other tests share.
const ASYNC_PAUSE: Duration = Duration::from_millis(20);

/// Set for runs that have the machine to themselves.
const TIMED: &str = "POSTRIDER_TIMED";

/// Calls `probe` every 10 milliseconds until its value is as expected, and returns that value.
///
/// # Panics
///
/// After [`TIMEOUT`], with the location of the call and the last value.
#[track_caller]
pub fn eventually<T: Debug>(
    mut probe: impl FnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    // Not through `until_ok`: the compiler cannot prove that a future with an async closure is `Send`.
    async move {
        let deadline = Env::system().deadline(TIMEOUT);
        loop {
            match check(probe(), &is_expected) {
                Ok(value) => return value,
                Err(last) if Env::system().now() >= deadline => time_out(caller, TIMEOUT, &last),
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    }
}

/// As [`eventually`], for an asynchronous probe, with pauses of 20 milliseconds.
///
/// # Panics
///
/// As [`until_ok`] with a limit of [`TIMEOUT`].
#[track_caller]
pub fn eventually_async<T: Debug>(
    mut probe: impl AsyncFnMut() -> T,
    is_expected: impl Fn(&T) -> bool,
) -> impl Future<Output = T> {
    until_ok(TIMEOUT, async move || check(probe().await, &is_expected))
}

/// Repeats `attempt` with pauses of 20 milliseconds until it succeeds, and returns its value.
///
/// # Panics
///
/// If an attempt fails after `limit`, with the location of the call and the error. Also if one attempt takes longer than
/// `limit`.
#[track_caller]
pub fn until_ok<T, E: Display>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let deadline = Env::system().deadline(limit);
        loop {
            match timeout(limit, attempt()).await {
                Ok(Ok(value)) => return value,
                Ok(Err(last)) if Env::system().now() >= deadline => time_out(caller, limit, &last),
                Ok(Err(_)) => {}
                Err(_) => time_out(caller, limit, &"the probe does not return"),
            }
            sleep(ASYNC_PAUSE).await;
        }
    }
}

/// Checks an upper time limit, but only on virtual time or if the variable `POSTRIDER_TIMED` is set.
///
/// A busy machine can exceed any limit on real time. Set the variable for tests that run alone.
///
/// # Panics
///
/// If the limit is checked, and `took` exceeds it.
#[track_caller]
pub fn assert_at_most(took: Duration, limit: Duration) {
    if took > limit && (env::var_os(TIMED).is_some() || is_time_virtual()) {
        panic!("took {took:?}, more than {limit:?}");
    }
}

/// Tokio does not report whether its clock is paused, but only a paused one stands still while the thread sleeps.
fn is_time_virtual() -> bool {
    let before = Env::system().now();
    thread::sleep(Duration::from_millis(1));
    Env::system().now() == before
}

fn check<T>(value: T, is_expected: &impl Fn(&T) -> bool) -> Result<T, Unexpected<T>> {
    if is_expected(&value) { Ok(value) } else { Err(Unexpected(value)) }
}

fn time_out(caller: &Location<'_>, limit: Duration, last: &dyn Display) -> ! {
    panic!("timed out after {limit:?} at {caller}: {last}")
}

/// Delays the formatting of a value until the timeout.
struct Unexpected<T>(T);

impl<T: Debug> Display for Unexpected<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the last value was {:?}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, panic::AssertUnwindSafe};

    use futures_util::FutureExt;

    use super::*;

    async fn panic_of(waiting: impl Future<Output = u32>) -> String {
        *AssertUnwindSafe(waiting).catch_unwind().await.unwrap_err().downcast().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn returns_the_first_expected_value() {
        let mut numbers = 0..;
        assert_eq!(eventually(|| numbers.next(), |it| *it > Some(2)).await, Some(3));
        assert_eq!(eventually_async(async || numbers.next(), |it| *it > Some(6)).await, Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_names_the_caller_and_the_last_value() {
        let line = line!();
        let sync = panic_of(eventually(|| 7, |it| *it == 8)).await;
        let not_sync = panic_of(eventually_async(async || 7, |it| *it == 8)).await;
        for (text, line) in [(sync, line + 1), (not_sync, line + 2)] {
            assert!(
                text.contains(&format!("wait.rs:{line}:")) && text.ends_with("was 7"),
                "{text}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn probe_that_hangs_times_out() {
        let text = panic_of(eventually_async(async || pending::<u32>().await, |_| true)).await;
        assert!(text.contains("does not return"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "more than 10ms")]
    async fn checks_limits_on_virtual_time() {
        assert_at_most(TIMEOUT, PAUSE);
    }

    #[tokio::test]
    async fn checks_limits_on_real_time_only_on_request() {
        let checked = std::panic::catch_unwind(|| assert_at_most(TIMEOUT, PAUSE));
        assert_eq!(checked.is_err(), env::var_os(TIMED).is_some());
    }
}
