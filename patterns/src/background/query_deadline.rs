//! Lets the waits in the handler of a query end when its caller has left.
//!
//! The handlers of other requests have effects, and may finish after their deadline.

use std::{future::pending, time::Duration};

use postrider_core::{Env, Error, ErrorKind};
use tokio::time::{Instant, sleep_until};

tokio::task_local! {
    static DEADLINE: Option<Instant>;
}

pub(crate) fn within<F: Future>(
    remaining: Option<Duration>,
    handler: F,
) -> impl Future<Output = F::Output> {
    DEADLINE.scope(remaining.map(|remaining| Env::system().deadline(remaining)), handler)
}

/// Returns `None` outside of the handler of a query.
pub(crate) fn remaining() -> Option<Duration> {
    let deadline = DEADLINE.try_with(|deadline| *deadline).ok()??;
    Some(deadline.saturating_duration_since(Env::system().now()))
}

/// Waits for the deadline, and returns an error with this reason. Outside of the handler of a query, it never ends.
pub(crate) async fn passed(reason: &'static str) -> Error {
    match DEADLINE.try_with(|deadline| *deadline) {
        Ok(Some(deadline)) => sleep_until(deadline).await,
        _ => pending().await,
    }
    Error::new(ErrorKind::TimedOut, "query", reason).with_outage_mark(false)
}
