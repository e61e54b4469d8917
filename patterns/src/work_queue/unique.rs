use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Env, HeaderValue, Headers, Message};

use super::chain::Link;

use crate::{
    background::renewing,
    consumer::{Disposition, StoreWait},
    error::HandlerError,
    idempotency::{
        Claim, ClaimGuard, ClaimStatus, IdempotencyKey, IdempotencyStore, LEASE, StoredReply,
    },
    message::{derived_id, headers},
};

/// Header of a stored report.
const TASK_ID: &str = "task_id";

/// Header of a completed key: no task was waiting in the queue.
const EMPTY_QUEUE: &str = "empty_queue";

/// Header of a completed key: the [`Link`] of its task.
const LINK: &str = "link";

/// A task that was in no queue usually reaches its worker within this time. If it seems slower, its date is in doubt.
const MAX_TRANSIT: Duration = Duration::from_millis(100);

/// A duplicate must be due this much earlier than the waiting task to count as more urgent.
pub(super) const SAME_TIME: Duration = Duration::from_secs(1);

/// If the order is unclear, the task is handled.
const PRECISION: Duration = Duration::from_millis(1);

pub(super) fn key_of(task: &Message) -> Option<&str> {
    task.headers.get(headers::UNIQUE_KEY).and_then(HeaderValue::as_text)
}

/// Returns how to settle a task of this `age` while it is unknown whether the twin that has its key will do the work.
///
/// Most twins end soon, so the first delays are short. The task occupies no handler, and keeps its time to live.
pub(super) fn wait_for_twin(task: &Message, age: Duration) -> Disposition {
    // Each task of a chain can meet the end of the one before it.
    let shortest = if Link::of_successor(task).is_some() { 50 } else { 1_000 };
    Disposition::Postpone(age.clamp(Duration::from_millis(shortest), Duration::from_secs(5)))
}

/// Why a task is not handled.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Another task with the key was completed after this one was submitted.
    Duplicate,
    /// Another task has the lease of the key. Its worker may have died.
    Leased,
    /// This task was completed before, with this [report](completion).
    Completed(Bytes),
    /// The wait for the store has ended.
    Unavailable,
    /// The key cannot be checked.
    Failed(HandlerError),
}

/// How long ago a task was submitted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Age {
    /// By the time that its submitter has written.
    pub(super) claimed: Duration,
    /// Its age, assuming no wait in the queue. Set only for a first delivery that the submitter's clock has dated.
    pub(super) without_backlog: Option<Duration>,
}

/// Claims the key of a task.
pub(super) async fn claim<'a>(
    store: &'a dyn IdempotencyStore,
    queue: &str,
    key: &str,
    (task_id, link): (&str, &Link),
    age: Age,
    mut wait: StoreWait,
) -> Result<ClaimGuard<'a>, Refusal> {
    // A redelivered task is no duplicate of itself.
    let owner = derived_id([task_id.as_bytes()]);
    let claim = Claim::new(IdempotencyKey::new(["task", queue, key]), owner);
    let (mut guard, started) = (ClaimGuard::new(store, claim), Env::system().now());
    let mut corrected = age.without_backlog.filter(|it| *it + MAX_TRANSIT < age.claimed);
    let is_relative = |reply: &StoredReply| {
        reply.headers.get(LINK).and_then(Link::parse).is_some_and(|it| it.is_relative(link))
    };
    // `None` if no earlier success counts.
    let mut age = Some(age.claimed);
    let status = loop {
        let now = age.map_or(Duration::ZERO, |age| age + (Env::system().now() - started));
        guard.set_max_age(now.saturating_sub(PRECISION));
        match guard.try_acquire().await {
            Ok(ClaimStatus::Completed(Some(reply))) if is_relative(&reply) => {
                if age.take().is_none() {
                    return Err(Refusal::Leased);
                }
            }
            Ok(ClaimStatus::Completed(Some(reply)))
                if corrected.is_some() && reply.headers.get(EMPTY_QUEUE).is_some() =>
            {
                age = corrected.take();
            }
            Ok(status) => break Ok(status),
            Err(error) => {
                if let Err(error) = wait.after(error).await {
                    break Err(error);
                }
            }
        }
    };
    match status {
        Ok(ClaimStatus::Claimed) => Ok(guard),
        Ok(ClaimStatus::Completed(Some(StoredReply { body, headers, .. })))
            if headers.get(TASK_ID).and_then(HeaderValue::as_text) == Some(task_id) =>
        {
            Err(Refusal::Completed(body))
        }
        Ok(ClaimStatus::InProgress) => Err(Refusal::Leased),
        Ok(_duplicate) => Err(Refusal::Duplicate),
        Err(error) if error.is_released() => Err(Refusal::Unavailable),
        Err(error) => Err(Refusal::Failed(error)),
    }
}

/// A second key, which shows to other workers that the task with a unique key is being cancelled.
pub(super) struct CancellationMark<'a> {
    store: &'a dyn IdempotencyStore,
    claim: Claim,
}

impl<'a> CancellationMark<'a> {
    pub(super) fn new(store: &'a dyn IdempotencyStore, queue: &str, key: &str, task: &str) -> Self {
        let key = IdempotencyKey::new(["cancelled task", queue, key]);
        Self { store, claim: Claim::new(key, derived_id([task.as_bytes()])) }
    }

    /// Runs a task, and sets the mark while that is cancelled.
    ///
    /// The mark ends with its lease. It thus outlasts the unique key, which a duplicate reads first.
    pub(super) async fn keep<T>(
        &self,
        is_cancelled: impl Fn() -> bool,
        task: impl Future<Output = T>,
    ) -> T {
        let renew = || async {
            if is_cancelled() {
                self.store.claim(&self.claim, LEASE).await.map(drop)
            } else {
                Ok(())
            }
        };
        renewing(LEASE, "cancellation of a unique task not marked", renew, task).await
    }

    /// Also true if the store does not answer.
    pub(super) async fn may_be_set(&self) -> bool {
        let status = ClaimGuard::new(self.store, self.claim).try_acquire().await;
        !matches!(status, Ok(ClaimStatus::Claimed))
    }
}

/// Returns the data to store with the key of a completed task. If the connection is lost before its final report is
/// published, the task is delivered again, and sends the report then.
pub(super) fn completion(
    link: &Link,
    report: Option<(&str, Bytes)>,
    is_queue_empty: bool,
) -> StoredReply {
    let mut headers = Headers::new();
    headers.set(LINK, link.to_string());
    if is_queue_empty {
        headers.set(EMPTY_QUEUE, true);
    }
    let Some((task_id, report)) = report else {
        return StoredReply::new("", Bytes::new(), headers);
    };
    headers.set(TASK_ID, task_id.to_owned());
    StoredReply::new("", report, headers)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::{consumer::MiddlewareStack, idempotency::InMemoryIdempotencyStore};

    const SECOND: Duration = Duration::from_secs(1);

    async fn claim<'a>(
        store: &'a InMemoryIdempotencyStore,
        key: &str,
        task_id: &str,
        age: Duration,
    ) -> Result<ClaimGuard<'a>, Refusal> {
        let wait = MiddlewareStack::default().store_wait();
        let age = Age { claimed: age, without_backlog: None };
        super::claim(store, "queue", key, (task_id, &Link::first(task_id)), age, wait).await
    }

    #[tokio::test(start_paused = true)]
    async fn handles_one_task_per_key_at_a_time() {
        let store = InMemoryIdempotencyStore::default();
        let first = claim(&store, "key", "1", SECOND).await.unwrap();
        assert!(claim(&store, "key", "2", SECOND).await.is_err());
        assert!(claim(&store, "other", "3", SECOND).await.is_ok());
        drop(claim(&store, "key", "1", SECOND).await.unwrap());
        drop(first);
        assert!(claim(&store, "key", "2", SECOND).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn skips_tasks_that_were_submitted_before_another_was_completed() {
        let store = InMemoryIdempotencyStore::default();
        for task_id in ["1", "3"] {
            let mut task = claim(&store, "key", task_id, Duration::ZERO).await.unwrap();
            task.complete(None).await.unwrap();
            advance(5 * SECOND).await;
            assert!(claim(&store, "key", "2", 6 * SECOND).await.is_err());
        }
        assert!(claim(&store, "key", "4", 5 * SECOND).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_forgotten_task_blocks_no_other() {
        let store = InMemoryIdempotencyStore::default();
        let mut first = claim(&store, "key", "1", SECOND).await.unwrap();
        first.complete(None).await.unwrap();
        assert!(claim(&store, "key", "2", SECOND).await.is_err());
        first.forget();
        assert!(claim(&store, "key", "2", SECOND).await.is_ok());
    }
}
