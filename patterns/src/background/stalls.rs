//! The timeout of a handler, which a silent store or broker must not use up.
//!
//! Such a call has a time limit of its own, and then fails with an error that shows the outage. If the timeout of the handler
//! came first, the message would take the blame.

use std::{
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use postrider_core::Env;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The start of each call of a handler, the oldest first, and a token that its end cancels.
type Calls = Arc<Mutex<Vec<(Instant, CancellationToken)>>>;

tokio::task_local! {
    /// Handlers reach stores and publishers through their own state, so no argument can carry this.
    static CALLS: Calls;
}

/// Marks a call to a store or broker until the result is dropped. The call must have a time limit.
#[doc(hidden)]
#[must_use]
pub fn mark_call() -> Option<DropGuard> {
    let mark = |calls: &Calls| {
        let mut calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.retain(|(_, ended)| !ended.is_cancelled());
        let ended = CancellationToken::new();
        calls.push((Env::system().now(), ended.clone()));
        ended.drop_guard()
    };
    CALLS.try_with(mark).ok()
}

/// Returns `None` if `handler` exceeds `limit`. The time of a [call](mark_call) that is open at that moment does not count.
pub(crate) async fn handler_timeout<F: Future>(limit: Duration, handler: F) -> Option<F::Output> {
    let calls = Calls::default();
    let mut handler = pin!(CALLS.scope(Arc::clone(&calls), handler));
    if let Ok(output) = timeout(limit, &mut handler).await {
        return Some(output);
    }
    let (since, ended) = {
        let calls = calls.lock().unwrap_or_else(PoisonError::into_inner);
        calls.iter().find(|(_, ended)| !ended.is_cancelled())?.clone()
    };
    let waited = Env::system().now() - since;
    match ended.run_until_cancelled(&mut handler).await {
        Some(output) => Some(output),
        None => timeout(waited, handler).await.ok(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_open_call_extends_the_timeout() {
        // The seconds before, in and after a call, and those until the timeout of 10 seconds ends the handler.
        for (before, call, after, ended) in
            [(2, 30, 7, None), (2, 30, 9, Some(40)), (9, 30, 0, None), (0, 9, 2, Some(10))]
        {
            let handler = async {
                sleep(Duration::from_secs(before)).await;
                let mark = mark_call();
                sleep(Duration::from_secs(call)).await;
                drop(mark);
                sleep(Duration::from_secs(after)).await;
            };
            let start = Env::system().now();
            let output = handler_timeout(Duration::from_secs(10), handler).await;
            assert_eq!(output.is_none().then(|| (Env::system().now() - start).as_secs()), ended);
        }
    }
}
