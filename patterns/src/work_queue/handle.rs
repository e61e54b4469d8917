use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::{
    TaskError, TaskProgress, TaskState, TaskStatus, WorkQueue, report,
    tracker::{Entry, TrackedTask, Tracker},
};
use crate::{codec::Limits, consumer::Awaited, message::MessageId};

/// Time after which a cancelled task without a final report is [`TaskStatus::Unknown`].
const CANCEL_TIMEOUT: Duration = Duration::from_secs(30);

/// Reports the status, progress and result of a submitted task.
///
/// Dropping the handle does not affect the task. The status becomes [`TaskStatus::Unknown`], although the task may
/// still be handled,
///
/// - when the connection of the submitter is lost, because reports go to an exclusive queue
/// - when a report of its worker cannot be decoded
/// - 30 seconds after the time to live of a task that no worker has started
/// - 30 seconds after [`cancel`](Self::cancel), if no worker reports the end
///
/// Use a timeout with [`result`](Self::result), because tasks that the broker itself dead-letters are not reported.
#[must_use = "dropping the handle drops the result of the task"]
pub struct TaskHandle<R = ()> {
    id: MessageId,
    /// Without the prefix. Empty for a duplicate.
    queue: &'static str,
    entry: Arc<Entry>,
    /// `None` for a duplicate, which was not submitted.
    tracked: Option<(TrackedTask, Arc<Tracker>)>,
    tasks: WorkQueue,
    limits: Limits,
    result: PhantomData<fn() -> R>,
}

impl<R> TaskHandle<R> {
    pub(super) fn new(
        (id, queue): (MessageId, &'static str),
        tracked: TrackedTask,
        tracker: Arc<Tracker>,
        tasks: WorkQueue,
        limits: Limits,
    ) -> Self {
        let entry = Arc::clone(&tracked.entry);
        let tracked = Some((tracked, tracker));
        Self { id, queue, entry, tracked, tasks, limits, result: PhantomData }
    }

    pub(super) fn duplicate(id: MessageId, tasks: WorkQueue, limits: Limits) -> Self {
        let entry = Arc::new(Entry::new(String::new(), TaskStatus::Duplicate));
        Self { id, queue: "", entry, tracked: None, tasks, limits, result: PhantomData }
    }

    /// Returns the ID of the task.
    #[must_use]
    pub const fn id(&self) -> &MessageId {
        &self.id
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> TaskStatus {
        self.entry.state().status
    }

    /// Returns the last progress that the handler reported.
    #[must_use]
    pub fn progress(&self) -> Option<TaskProgress> {
        self.entry.state().progress
    }

    /// Returns a receiver of status and progress changes. Intermediate states may be skipped.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<TaskState> {
        self.entry.watch()
    }

    /// Cancels the task.
    ///
    /// Workers skip the task if it has not started. A running handler is notified through its
    /// [`Context::cancellation`](crate::Context::cancellation). The status becomes [`TaskStatus::Cancelled`], the
    /// outcome of the task if it ended first, or [`TaskStatus::Unknown`] if no worker reports within 30 seconds.
    ///
    /// Not cancellation safe: if the future is dropped, the request may have been sent.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Unroutable`] if the task is not stored, and no worker receives the cancellation. The task then still runs.
    /// - Those of [`WorkQueue::cancel`]. The status changes nevertheless.
    pub async fn cancel(&self) -> Result<()> {
        if self.tracked.is_none() || self.status().is_final() {
            return Ok(());
        }
        if self.entry.set_cancelled() {
            self.entry.expire_after(
                CANCEL_TIMEOUT,
                Entry::is_cancelled,
                "it was cancelled, but no worker reported its end",
            );
        }
        let reach = self.tasks.send_cancellation(self.entry.exchange(), &self.id).await?;
        if reach.is_stored || reach.has_worker {
            return Ok(());
        }
        self.entry.withdraw_cancellation();
        let why = "the task is not cancelled, because no worker of its queue receives cancellations; cancel it again when one \
                   runs, or submit such tasks as stored ones";
        Err(Error::new(ErrorKind::Unroutable, "cancel", why).with_context("task", self.id.as_str()))
    }

    async fn final_status(&self) -> Option<TaskStatus> {
        let (mut watched, inner) = (self.watch(), &*self.tasks.inner);
        loop {
            let status = watched.borrow_and_update().status.clone();
            if status.is_final() {
                return Some(status);
            }
            let _awaited = (!matches!(status, TaskStatus::Running { .. })).then(|| {
                Awaited::new(
                    &*inner.transport,
                    inner.naming.task_queue(self.queue),
                    self.id.as_str(),
                )
            });
            watched.changed().await.ok()?;
        }
    }
}

impl<R: DeserializeOwned> TaskHandle<R> {
    /// Waits for the task and returns its result. Cancellation safe, and can be called repeatedly.
    ///
    /// # Errors
    ///
    /// [`TaskError`] if the task was not completed, or its result cannot be decoded.
    pub async fn result(&self) -> Result<R, TaskError> {
        match self.final_status().await {
            Some(TaskStatus::Failed(error)) => Err(TaskError::Failed(error)),
            Some(TaskStatus::Cancelled) => Err(TaskError::Cancelled),
            Some(TaskStatus::Duplicate) => Err(TaskError::Duplicate),
            Some(TaskStatus::Unknown(cause)) => Err(TaskError::Unknown { cause }),
            _ => match self.entry.result() {
                Some(report) => Ok(report::decode_result(&report.message, self.limits)?),
                None => Err(TaskError::Unknown { cause: "its result is missing".to_owned() }),
            },
        }
    }
}

impl<R> fmt::Debug for TaskHandle<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskHandle")
            .field("id", &self.id)
            .field("state", &self.entry.state())
            .finish_non_exhaustive()
    }
}
