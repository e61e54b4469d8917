//! What the reads in the handler of a query share with its server: the caller's deadline, and the wish for another instance.
//!
//! The handlers of other requests have effects. They may finish after their deadline, and must not be repeated.

use std::{cell::Cell, future::pending, time::Duration};

use futures_util::FutureExt;
use postrider_core::{Env, Error, ErrorKind};
use tokio::time::{Instant, sleep_until};

tokio::task_local! {
    static SCOPE: Scope;
}

struct Scope {
    deadline: Option<Instant>,
    outdated: Cell<Option<Error>>,
}

/// Also returns why another release should [answer](leave_to_others).
pub(crate) fn run<F: Future>(
    remaining: Option<Duration>,
    handler: F,
) -> impl Future<Output = (F::Output, Option<Error>)> {
    let deadline = remaining.map(|remaining| Env::system().deadline(remaining));
    let handler = handler.map(|output| (output, SCOPE.with(|scope| scope.outdated.take())));
    SCOPE.scope(Scope { deadline, outdated: Cell::default() }, handler)
}

/// Notes that a read has failed for a reason that another release may not have. If the query fails, its caller then sends it again.
pub(crate) fn leave_to_others(cause: &Error) {
    let _outside_a_handler = SCOPE.try_with(|scope| scope.outdated.set(Some(cause.clone())));
}

fn deadline() -> Option<Instant> {
    SCOPE.try_with(|scope| scope.deadline).ok()?
}

/// Returns `None` outside of the handler of a query.
pub(crate) fn remaining() -> Option<Duration> {
    Some(deadline()?.saturating_duration_since(Env::system().now()))
}

/// Waits for the deadline, and returns an error with this reason. Outside of the handler of a query, it never ends.
pub(crate) async fn deadline_passed(reason: &'static str) -> Error {
    match deadline() {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
    Error::new(ErrorKind::TimedOut, "query", reason).with_outage_mark(false)
}
