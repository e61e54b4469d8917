use std::{sync::Arc, time::Duration};

use postrider_core::{ErrorKind, Result, Verdict};

use super::{
    SubmitOptions, Task, TaskHandle, TaskKey, TaskWithResult, WorkQueue, cancellation,
    chain::Link,
    queue::Inner,
    tracker::{Entry, Tracker, Urgency},
};
use crate::{
    error::PublishError,
    io::{Need, declare},
    message::{MessageId, derived_id},
};

/// For late reports after the time to live of a task.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a cancellation has arrived.
pub(super) struct Reach {
    pub(super) is_stored: bool,
    pub(super) has_worker: bool,
}

impl WorkQueue {
    /// Returns a handle that reports the status of the task. Otherwise like [`submit_with`](Self::submit_with).
    ///
    /// The task is not submitted if this work queue tracks an unfinished task with the same
    /// [unique key](SubmitOptions::unique()). The status is then [`Duplicate`](super::TaskStatus::Duplicate). A task that has
    /// expired, or whose handle has cancelled it, does not count. A purge ends no handle, so drop those of purged tasks.
    ///
    /// With a store, prefer a stored task and `Postrider::status`, which works in any process.
    ///
    /// # Errors
    ///
    /// As [`submit_with`](Self::submit_with), [`ErrorKind::Rejected`] at the
    /// [maximum number of handles](super::WorkQueueBuilder::max_handles), and errors of
    /// [`Transport::replies`](postrider_core::Transport::replies).
    pub async fn submit_tracked<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<TaskHandle, PublishError> {
        self.track(task, options).await
    }

    /// Returns a handle that also receives the result. Otherwise like [`submit_tracked`](Self::submit_tracked).
    ///
    /// With a store, prefer a stored task and `Postrider::result`, which works in any process.
    ///
    /// # Errors
    ///
    /// As [`submit_tracked`](Self::submit_tracked).
    pub async fn submit_for_result<T: TaskWithResult>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<TaskHandle<T::Output>, PublishError> {
        self.track(task, options).await
    }

    async fn track<T: Task, R>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<TaskHandle<R>, PublishError> {
        let inner = &*self.inner;
        let options = match options.declared_key(task) {
            Some(TaskKey::Unique(_)) => options.of_task(task),
            _ => options.of::<T>(),
        };
        options.refuse_single()?;
        let (id, mut envelope) = inner.envelope(task, &options)?;
        let tracker = inner.tracker().await?;
        let exchange = inner.naming.task_exchange(T::QUEUE);
        let key = options.unique.as_deref().map(|key| {
            let link = Link::of_successor(&envelope.message).map(|it| it.to_string());
            let parts = [T::QUEUE, options.first_name.unwrap_or(T::TYPE), key];
            derived_id(parts.into_iter().chain(link.as_deref()).map(str::as_bytes))
        });
        let now = inner.transport.env().now();
        let due = inner.transport.env().deadline(envelope.delay);
        let urgency = Urgency { priority: envelope.message.priority, due };
        let tracked = tracker.track(id.as_str(), key, urgency, exchange, now)?;
        let Some(tracked) = tracked else {
            return Ok(TaskHandle::duplicate(id, self.clone(), inner.limits));
        };
        envelope.message.reply_to = Some(tracker.address().await?.to_string().into());
        let delay = envelope.delay;
        inner.submit(T::QUEUE, envelope, &options).await?;
        if let Some(ttl) = options.ttl {
            if let Some(end) = now.checked_add(delay.saturating_add(ttl)) {
                tracked.entry.set_expiry(end);
            }
            tracked.entry.expire_after(
                delay.saturating_add(ttl).saturating_add(EXPIRY_TIMEOUT),
                Entry::was_never_started,
                "no worker started it within its time to live; it may have expired",
            );
        }
        Ok(TaskHandle::new((id, T::QUEUE), tracked, tracker, self.clone(), inner.limits))
    }

    /// Cancels a task of type `T` by its ID, from any process. Returns whether the queue has a worker.
    ///
    /// Otherwise like [`TaskHandle::cancel`](super::TaskHandle::cancel), but best effort: workers that start later do
    /// not know of it. Workers remember the last 10,000 cancelled IDs. If the work queue has a store, a
    /// [stored](SubmitOptions::stored) task is also cancelled as by [`Tasks::cancel`](super::Tasks::cancel).
    ///
    /// Not cancellation safe: if the future is dropped, the request may have been sent.
    ///
    /// # Errors
    ///
    /// Errors of declaring the exchange of the workers and publishing to it, and those of the store.
    pub async fn cancel<T: Task>(&self, id: &MessageId) -> Result<bool> {
        Ok(self.send_cancellation(&self.inner.naming.task_exchange(T::QUEUE), id).await?.has_worker)
    }

    pub(super) async fn send_cancellation(&self, exchange: &str, id: &MessageId) -> Result<Reach> {
        let Inner { transport, publisher, stored, .. } = &*self.inner;
        let recorded = match stored {
            Some(tasks) => tasks.cancel(id).await.map(|_| true),
            None => Ok(false),
        };
        let recorded = recorded.or_else(|error| match error.kind() {
            ErrorKind::NotFound => Ok(false),
            _ => Err(error),
        });
        Need::CANCELLING.check(&**transport)?;
        // Publishing to a missing exchange would be an error.
        declare(&**transport, &self.inner.naming, &cancellation::exchange(exchange)).await?;
        let cancel = cancellation::cancel(exchange.to_owned(), id.as_str().to_owned());
        let has_worker = match publisher.inner.send(cancel).await?.await {
            Verdict::Accepted => Ok(true),
            verdict => match verdict.into_result() {
                Err(error) if error.kind() != ErrorKind::Unroutable => Err(error),
                _ => Ok(false),
            },
        };
        Ok(Reach { is_stored: recorded?, has_worker: has_worker? })
    }
}

impl Inner {
    /// Created with the first tracked task, and after the reply queue was lost.
    async fn tracker(&self) -> Result<Arc<Tracker>> {
        let mut tracker = self.tracker.lock().await;
        if let Some(open) = tracker.as_ref().filter(|open| !open.is_closed()) {
            return Ok(Arc::clone(open));
        }
        let Self { transport, publisher, naming, .. } = self;
        Need::TRACKING.check(&**transport)?;
        let opening =
            Tracker::open(transport, &publisher.inner, naming, self.limits, self.max_handles);
        let open = Arc::new(opening.await?);
        *tracker = Some(Arc::clone(&open));
        Ok(open)
    }
}
