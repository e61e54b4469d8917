//! Reads the dead letters of a partition without missing any.

use std::time::Duration;

use postrider_core::{ErrorKind, Escaped};
use tokio::time::sleep;

use crate::{
    consumer::{Obstacle, Obstacles},
    dead_letters::{DeadLetterFilter, DeadLetters, DeadMessage},
};

/// The maximum number of dead letters that can be read at once.
pub(super) const WINDOW: u16 = 20_000;

pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);
pub(super) const FULL_PAUSE: Duration = Duration::from_secs(30);

/// Shorter than the pause between two operations of a reader, and longer than it takes to release its dead letters.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A longer wait for another reader shows in the health.
const USUAL_READER_TIME: Duration = Duration::from_secs(5);

const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the dead letters that no other reader holds. Retries until it succeeds, because otherwise the order would be
/// lost.
pub(super) async fn list(
    dead_letters: &DeadLetters,
    filter: &DeadLetterFilter,
) -> Vec<DeadMessage> {
    let queue = dead_letters.queue();
    loop {
        let letters = match dead_letters.count().await {
            Ok(count) if count > u64::from(WINDOW) => {
                tracing::error!(queue, count, "too many dead letters to find the blocked keys");
                sleep(FULL_PAUSE).await;
                continue;
            }
            Ok(_count) => dead_letters.list(filter).await,
            Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
            Err(error) => Err(error),
        };
        match letters {
            Ok(letters) => return letters,
            Err(error) => {
                tracing::warn!(queue, error = %Escaped(&error), "dead letters not read yet");
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns all dead letters that are `wanted`. Waits for other readers, such as an operator's search, without a limit: a
/// key would seem free while they hold its dead letters. The broker's consumer timeout takes them from a reader that hangs.
pub(super) async fn list_all(
    dead_letters: &DeadLetters,
    obstacles: &Obstacles,
    wanted: impl Fn(&DeadMessage) -> bool,
) -> Vec<DeadMessage> {
    let (queue, start) = (dead_letters.queue(), dead_letters.now());
    let (mut next_warning, mut obstacle) = (start + USUAL_READER_TIME, None);
    let mut found_before = None;
    loop {
        let count = match dead_letters.full_count().await {
            Err(error) if !error.is_retryable() => Ok(Some(0)),
            count => count,
        };
        if let Ok(Some(count)) = count {
            let mut letters = list(dead_letters, &DeadLetterFilter::all()).await;
            if letters.len() as u64 >= count {
                letters.retain(&wanted);
                // A reader stops its consumer before it releases its dead letters. Some brokers show neither in between.
                if found_before.replace(letters.len()) == Some(letters.len())
                    || dead_letters.counts_held().await
                {
                    return letters;
                }
            }
        } else if count.is_ok() && dead_letters.now() >= next_warning {
            let waited = dead_letters.now() - start;
            tracing::warn!(queue, ?waited, "events wait for another reader of their dead letters");
            next_warning = dead_letters.now() + WARNING_INTERVAL;
            obstacle.get_or_insert_with(|| {
                let reason = format!(
                    "another reader of '{queue}' may hold dead letters that block their keys; let it \
                     finish, or stop it"
                );
                obstacles.add(Obstacle { queue: dead_letters.source_queue().to_owned(), reason })
            });
        }
        sleep(READER_CHECK_INTERVAL).await;
    }
}
