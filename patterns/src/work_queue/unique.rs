use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use postrider_core::{Env, Escaped, HeaderValue, Headers, Transport};
use tokio::time::{Instant, timeout};

use crate::{
    background::renewing,
    consumer::{Disposition, StoreWait},
    idempotency::{
        Claim, ClaimGuard, ClaimStatus, IdempotencyKey, IdempotencyStore, LEASE, StoredReply,
    },
    message::derived_id,
};

/// Header of a stored report.
const TASK_ID: &str = "task_id";

/// Header of a completed key: no task was waiting in the queue.
const EMPTY_QUEUE: &str = "empty_queue";

/// A task that was in no queue reaches its worker within this time.
const MAX_TRANSIT: Duration = Duration::from_secs(1);

/// For this time, a queue that had tasks is not asked again.
const BACKLOG_TIME: Duration = Duration::from_millis(100);

/// If the order is unclear, the task is handled.
const PRECISION: Duration = Duration::from_millis(1);

/// Returns how to settle a task of this `age` while it is unknown whether the twin that has its key will do the work.
///
/// Most twins end soon, so the first delays are short. The task occupies no handler, and keeps its time to live.
pub(super) fn wait_for_twin(age: Duration) -> Disposition {
    Disposition::Postpone(age.clamp(Duration::from_secs(1), Duration::from_secs(5)))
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
}

/// How long ago a task was submitted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Age {
    /// By the time that its submitter has written.
    pub(super) claimed: Duration,
    /// Set if that time may be wrong, and the task cannot have waited anywhere but in its queue.
    pub(super) since_arrival: Option<Duration>,
}

/// Finds out whether a queue is empty when a task succeeds. Each task that arrives later is then no duplicate of that one, whatever
/// the clock of its submitter says.
#[derive(Debug)]
pub(super) struct QueueWatch {
    transport: Arc<dyn Transport>,
    next_look: Mutex<Instant>,
}

impl QueueWatch {
    pub(super) fn new(transport: &Arc<dyn Transport>) -> Self {
        Self { transport: Arc::clone(transport), next_look: Mutex::new(transport.env().now()) }
    }

    /// Returns false if that is unknown.
    pub(super) async fn is_empty(&self, queue: &str) -> bool {
        let env = self.transport.env();
        let next_look = || self.next_look.lock().unwrap_or_else(PoisonError::into_inner);
        if env.now() < *next_look() {
            return false;
        }
        let info = timeout(MAX_TRANSIT, self.transport.queue_info(queue)).await;
        let is_empty = matches!(info, Ok(Ok(Some(info))) if info.ready == 0);
        if !is_empty {
            *next_look() = env.deadline(BACKLOG_TIME);
        }
        is_empty
    }
}

/// Claims the key of a task.
pub(super) async fn claim<'a>(
    store: &'a dyn IdempotencyStore,
    queue: &str,
    key: &str,
    task_id: &str,
    age: Age,
    mut wait: StoreWait,
) -> Result<ClaimGuard<'a>, Refusal> {
    // A redelivered task is no duplicate of itself.
    let owner = derived_id([task_id.as_bytes()]);
    let claim = Claim::new(IdempotencyKey::new(["task", queue, key]), owner);
    let (mut guard, started) = (ClaimGuard::new(store, claim), Env::system().now());
    let mut corrected = age.since_arrival.filter(|it| *it + MAX_TRANSIT < age.claimed);
    let mut age = age.claimed;
    let status = loop {
        guard.set_max_age((age + (Env::system().now() - started)).saturating_sub(PRECISION));
        match guard.try_acquire().await {
            Ok(ClaimStatus::Completed(Some(reply)))
                if corrected.is_some() && reply.headers.get(EMPTY_QUEUE).is_some() =>
            {
                age = corrected.take().unwrap_or(age);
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
        Err(error) => {
            tracing::warn!(
                queue, task_id, error = %Escaped(&error),
                "unique key not checked; the task is handled"
            );
            Ok(guard)
        }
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
    report: Option<(&str, Bytes)>,
    is_queue_empty: bool,
) -> Option<StoredReply> {
    let mut headers = Headers::new();
    if is_queue_empty {
        headers.set(EMPTY_QUEUE, true);
    }
    let Some((task_id, report)) = report else {
        return is_queue_empty.then(|| StoredReply::new("", Bytes::new(), headers));
    };
    headers.set(TASK_ID, task_id.to_owned());
    Some(StoredReply::new("", report, headers))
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
        let age = Age { claimed: age, since_arrival: None };
        super::claim(store, "queue", key, task_id, age, wait).await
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
