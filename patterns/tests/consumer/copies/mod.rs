//! A retried or redriven message looks like its original.

pub(super) mod addresses;
pub(super) mod properties;
mod random;

use std::time::Duration;

use postrider_patterns::{DeadLetterFilter, DeadLetters, RedriveOptions};
use tokio::time::sleep;

use crate::support::in_time;

/// Does not read the dead letters, which would hide them from the next operation for a moment.
async fn wait_for_count(letters: &DeadLetters, count: u64) {
    in_time(async {
        while letters.count().await.unwrap() != count {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Waits for `count` dead letters, and redrives them.
async fn redrive(letters: &DeadLetters, count: u64) {
    wait_for_count(letters, count).await;
    let report =
        letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    assert_eq!(report.done + report.draining, count, "{report:?}");
}
