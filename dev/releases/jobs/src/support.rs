//! Times and waits.

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Turns a hang into a failure.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Longer than any test.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Polls a condition.
///
/// # Panics
///
/// If it is still false after [`TIMEOUT`].
pub async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let poll = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(TIMEOUT, poll).await.is_ok(), "timed out waiting until {what}");
}
