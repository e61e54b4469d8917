//! Waiting with a deadline.

use std::future::pending;

use postrider_core::Result;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Call, ConnectionStatus, connection_lost, no_answer};

/// Waits until `deadline`, or forever if it is `None`. Cancellation safe.
pub async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Waits for an answer of the broker. Cancellation safe if `answer` is.
///
/// # Errors
///
/// [`ErrorKind::Unavailable`](postrider_core::ErrorKind::Unavailable) after the deadline of `call`,
/// or when the connection is lost.
pub async fn wait_for_answer<T>(
    status: &ConnectionStatus,
    call: Call,
    answer: impl Future<Output = T>,
) -> Result<T> {
    tokio::select! {
        biased;
        answer = timeout_at(call.deadline, answer) => answer.map_err(|_| no_answer(call.operation)),
        () = status.lost() => Err(connection_lost(call.operation)),
    }
}
