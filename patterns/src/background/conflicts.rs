use std::time::Duration;

use postrider_core::{Env, ErrorKind, Result};
use tokio::time::Instant;

use super::Backoff;

/// Work is repeated for this time after its first conflict, which may be permanent.
const MAX_RETRY_TIME: Duration = Duration::from_secs(5);

/// The pauses between the attempts of a commit that conflicts with others.
#[derive(Debug)]
pub(crate) struct Conflicts {
    backoff: Backoff,
    end: Option<Instant>,
}

impl Conflicts {
    pub(crate) const fn new() -> Self {
        Self {
            backoff: Backoff::new(Duration::from_millis(1), Duration::from_millis(100)),
            end: None,
        }
    }

    /// Starts the time limit again, after a conflict that is known to be temporary.
    pub(crate) const fn extend(&mut self) {
        self.end = None;
    }

    /// Returns `None` if the conflicts have lasted too long.
    pub(crate) fn next_delay(&mut self, env: &Env) -> Option<Duration> {
        // Random, because many commits can conflict at the same time.
        let delay = self.backoff.next_delay().mul_f64(env.random_unit());
        let end = *self.end.get_or_insert_with(|| env.deadline(MAX_RETRY_TIME));
        (env.deadline(delay) <= end).then_some(delay)
    }
}

/// Repeats an attempt at once, for as long as it fails with a conflict.
pub(crate) async fn repeat_on_conflict<T, F>(mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    loop {
        match attempt().await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            result => return result,
        }
    }
}
