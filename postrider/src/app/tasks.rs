//! The methods of the client for tasks.

use serde::de::DeserializeOwned;

use super::{Postrider, TaskId};
use crate::{
    CancelOutcome, ChangeOutcome, Changes, Error, ErrorKind, HandlerError, PublishError, Result,
    SubmitOptions, Task, TaskInfo, TaskWithResult,
    error::StdHandlerError,
    reexports::chrono::{DateTime, Utc},
    version::Versions,
    work_queue::{Submitted, TaskError},
};

/// A task with a result, or a kept command. The derives implement it.
#[diagnostic::on_unimplemented(
    message = "the task `{Self}` has no result",
    note = "add `output = Type` to its `#[task(…)]`, or wait for its end with `wait`"
)]
pub trait HasResult: Task {
    /// The output of the task, or the reply of the command.
    type Value: DeserializeOwned;
}

#[diagnostic::do_not_recommend]
impl<T: TaskWithResult> HasResult for T {
    type Value = T::Output;
}

impl Postrider {
    /// Submits a task, and waits until the broker has stored it. If the future is dropped, it may have been submitted.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::submit_with`](crate::WorkQueue::submit_with).
    pub async fn submit<T: Task>(&self, task: &T) -> Result<TaskId<T>, PublishError> {
        let (queue, options) =
            (self.work_queue().await?, self.sent_now(SubmitOptions::default()).await?);
        Ok(queue.submit_with(task, options).await?.into())
    }

    /// As [`submit`](Self::submit), with a delay, a priority, an ID or other options.
    ///
    /// # Errors
    ///
    /// As [`submit`](Self::submit).
    pub async fn submit_with<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<TaskId<T>, PublishError> {
        let options = self.sent_now(options).await?;
        Ok(self.work_queue().await?.submit_with(task, options).await?.into())
    }

    /// Submits tasks in order, and returns their IDs. It is much faster than a loop, because it waits for the broker only at the
    /// end. If the future is dropped, some may have been submitted.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::submit_all`](crate::WorkQueue::submit_all).
    pub async fn submit_all<'a, T: Task>(
        &self,
        tasks: impl IntoIterator<Item = &'a T, IntoIter: Send>,
    ) -> Result<Vec<TaskId<T>>, PublishError> {
        self.submit_all_with(tasks, SubmitOptions::default()).await
    }

    /// As [`submit_all`](Self::submit_all), with the same options for each task.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::submit_all_with`](crate::WorkQueue::submit_all_with).
    pub async fn submit_all_with<'a, T: Task>(
        &self,
        tasks: impl IntoIterator<Item = &'a T, IntoIter: Send>,
        options: SubmitOptions,
    ) -> Result<Vec<TaskId<T>>, PublishError> {
        let options = self.sent_now(options).await?;
        let ids = self.work_queue().await?.submit_all_with(tasks, options).await?;
        Ok(ids.into_iter().map(TaskId::from).collect())
    }

    /// As [`submit_with`](Self::submit_with), for a task with a unique key. Returns whether it is a duplicate, with the ID of
    /// the first task then. It needs a store.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::submit_unique`](crate::WorkQueue::submit_unique).
    pub async fn submit_unique<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<Submitted<TaskId<T>>, PublishError> {
        let options = self.sent_now(options).await?;
        Ok(self.work_queue().await?.submit_unique(task, options).await?.map(TaskId::from))
    }

    /// Returns changes that submit a task if they are [committed](Self::commit). A running [service](Self::service) with the same
    /// store sends it. Cancellation safe.
    ///
    /// Time in the outbox counts towards a delay. A task with `at(T)` runs at T, or at once if T has passed.
    ///
    /// The key of `unique_until_started` or `debounce` is checked only after the commit, so each submission gets its own ID. If
    /// another task does the work, that ID ends with the status `Duplicate`.
    ///
    /// # Errors
    ///
    /// As [`WorkQueue::outbox`](crate::WorkQueue::outbox), and those of the publisher's middleware.
    pub async fn submit_on_commit<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<(TaskId<T>, Changes), PublishError> {
        let options = self.caused(options);
        let (id, changes) = self.outbox_queue()?.on_commit(task, options).await?;
        Ok((id.into(), changes))
    }

    /// Returns the status and the progress of a stored task. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if no stored task of this type has the ID, and the errors of the store.
    pub async fn status<T: Task>(&self, id: &TaskId<T>) -> Result<TaskInfo> {
        let task = self.tasks().await?.get(id).await?;
        of_type(id, task)
    }

    /// Waits until a stored task has ended, without a time limit and also during an outage of the store. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    pub async fn wait<T: Task>(&self, id: &TaskId<T>) -> Result<TaskInfo> {
        match self.tasks().await?.wait(id).await {
            Err(error) if error.kind() == ErrorKind::NotFound => of_type(id, None),
            task => of_type(id, Some(task?)),
        }
    }

    /// [Waits](Self::wait) for a stored task, and returns its result. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The error with which the task has failed, [`Conflict`](crate::ErrorClass::Conflict) if it was cancelled or a duplicate,
    /// and those of [`status`](Self::status). For all details, use [`wait`](Self::wait).
    pub async fn result<T: HasResult>(&self, id: &TaskId<T>) -> Result<T::Value, StdHandlerError> {
        self.wait(id)
            .await
            .map_err(TaskError::Store)
            .and_then(|task| task.result())
            .map_err(classify)
    }

    /// As [`result`](Self::result), but returns `None` instead of waiting.
    ///
    /// # Errors
    ///
    /// As [`result`](Self::result).
    pub async fn try_result<T: HasResult>(
        &self,
        id: &TaskId<T>,
    ) -> Result<Option<T::Value>, StdHandlerError> {
        let result = |task: TaskInfo| task.status.is_finished().then(|| task.result()).transpose();
        self.status(id).await.map_err(TaskError::Store).and_then(result).map_err(classify)
    }

    /// [Cancels](crate::Tasks::cancel) a stored task. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    pub async fn cancel<T: Task>(&self, id: &TaskId<T>) -> Result<CancelOutcome> {
        self.status(id).await?;
        self.tasks().await?.cancel(id).await
    }

    /// Ends the delay of a stored task, or its wait for a retry. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// As [`reschedule`](Self::reschedule).
    pub async fn run_now<T: Task>(&self, id: &TaskId<T>) -> Result<ChangeOutcome> {
        self.status(id).await?;
        self.tasks().await?.run_now(id).await
    }

    /// Sets when a waiting stored task runs. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status) and [`Tasks::reschedule`](crate::Tasks::reschedule).
    pub async fn reschedule<T: Task>(
        &self,
        id: &TaskId<T>,
        time: DateTime<Utc>,
    ) -> Result<ChangeOutcome> {
        self.status(id).await?;
        self.tasks().await?.reschedule(id, time).await
    }

    /// Replaces the payload of a waiting stored task. Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status) and [`Tasks::replace`](crate::Tasks::replace).
    pub async fn replace<T: Task>(&self, id: &TaskId<T>, task: &T) -> Result<ChangeOutcome> {
        self.status(id).await?;
        self.tasks().await?.replace(id, task).await
    }

    /// As [`caused`](Self::caused), for a task outside a commit.
    pub(super) async fn sent_now(&self, options: SubmitOptions) -> Result<SubmitOptions> {
        Ok(match self.before_send().await? {
            Some((name, value)) => self.caused(options).with_header(name, value),
            None => self.caused(options),
        })
    }

    /// Call it before the work queue is opened, which can wait for the broker.
    pub(super) fn caused(&self, mut options: SubmitOptions) -> SubmitOptions {
        options.cause = options.cause.or_else(|| self.cause.clone());
        self.name_saga(&mut options.headers);
        match options.ttl {
            Some(_) => options.requested_at(self.transport().env().now()),
            None => options,
        }
    }
}

/// An ID from a URL may be that of another type.
fn of_type<T: Task>(id: &TaskId<T>, task: Option<TaskInfo>) -> Result<TaskInfo> {
    let is_own =
        |task: &TaskInfo| Versions::<T>::of_task().names().any(|name| name == task.task_type);
    task.filter(is_own).ok_or_else(|| {
        let advice = if T::IS_STORED { "" } else { "; add `stored` to its `#[task(…)]`" };
        let why = format!("no stored task of type '{}' has this ID{advice}", T::TYPE);
        Error::new(ErrorKind::NotFound, "read", why).with_context("task", id.as_str())
    })
}

/// `?` would turn each `TaskError` into an internal error, and so into the status 500.
fn classify(error: TaskError) -> StdHandlerError {
    HandlerError::into_std(match error {
        TaskError::Failed(error) => error,
        TaskError::Store(error) => error.into(),
        TaskError::Cancelled | TaskError::Duplicate => HandlerError::conflict(error.to_string()),
        other => other.into(),
    })
}
