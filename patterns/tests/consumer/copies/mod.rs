//! A retried or redriven message looks like its original.

pub(super) mod addresses;
pub(super) mod properties;
mod random;

use postrider_patterns::{DeadLetterFilter, DeadLetters, RedriveOptions};

use crate::support::eventually_async;

/// Does not read the dead letters, which would hide them from the next operation for a moment.
async fn wait_for_count(letters: &DeadLetters, count: u64) {
    eventually_async(async || letters.count().await.unwrap(), |found| *found == count).await;
}

/// Waits for `count` dead letters, and redrives them.
async fn redrive(letters: &DeadLetters, count: u64) {
    wait_for_count(letters, count).await;
    let report =
        letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await.unwrap();
    assert_eq!(report.done + report.draining, count, "{report:?}");
}
