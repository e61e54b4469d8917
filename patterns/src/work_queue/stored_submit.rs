//! The methods of [`WorkQueue`] for stored tasks.

use std::{mem, slice, time::Duration};

use postrider_core::{Envelope, Error, ErrorKind, Result};
use tokio::time::sleep;

use super::{
    SubmitOptions, Task, Tasks, WorkQueue,
    options::Merge,
    queue::Inner,
    stored::{Direct, Dispatch, Merger, Recorder, Source, Submission, SubmissionKey, postpone},
};
use crate::{
    background::Backoff,
    consumer::Outgoing,
    error::PublishError,
    io::for_outbox,
    message::{MessageId, entity_hash, headers},
    store::{Changes, Lane},
    telemetry,
};

const CONFLICT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// The window of a publisher.
const MAX_GROUP: usize = 1_000;

/// What [`WorkQueue::submit_unique`] has done.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Submitted<Id = MessageId> {
    /// The ID of the task that does the work: the new one, or the first one with its key.
    pub id: Id,
    /// Whether an earlier task stands for this one. A debounced task has replaced the payload of that one.
    pub is_duplicate: bool,
}

impl<Id> Submitted<Id> {
    /// Converts the ID.
    pub fn map<Other>(self, convert: impl FnOnce(Id) -> Other) -> Submitted<Other> {
        Submitted { id: convert(self.id), is_duplicate: self.is_duplicate }
    }
}

impl WorkQueue {
    /// Submits a task with a key, and returns whether it is a duplicate. Otherwise like [`submit_with`](Self::submit_with).
    ///
    /// The key is that of [`unique_until_started`](SubmitOptions::unique_until_started), [`debounce`](SubmitOptions::debounce)
    /// or [`unique`](SubmitOptions::unique()). With the last, the task is a duplicate until the first one that this method has
    /// submitted has ended. The task is [stored](SubmitOptions::stored) in any case.
    ///
    /// Commits, schedules and `submit_all` do not report duplicates.
    ///
    /// A purge does not stop a task that a duplicate has joined. Postrider notices the loss, and runs the task about a minute
    /// later. The task keeps its ID, but runs with the payload of the first duplicate, because the purge has deleted its own.
    ///
    /// Prefer `Postrider::submit_unique`.
    ///
    /// # Errors
    ///
    /// As [`submit_with`](Self::submit_with), and [`ErrorKind::Invalid`] without a key.
    pub async fn submit_unique<T: Task>(
        &self,
        task: &T,
        options: SubmitOptions,
    ) -> Result<Submitted, PublishError> {
        let options = options.of_task(task).checked_at_submission()?;
        let (id, envelope) = self.inner.envelope(task, &options)?;
        let earlier = self.inner.submit(T::QUEUE, envelope, &options).await?;
        Ok(Submitted { is_duplicate: earlier.is_some(), id: earlier.unwrap_or(id) })
    }

    /// For `Postrider::send_kept`: returns the changes that put a command behind the earlier ones of its entity.
    #[doc(hidden)]
    pub async fn outbox_in_line<T: Task>(
        &self,
        entity_type: &str,
        entity_id: &str,
        command: &T,
        options: SubmitOptions,
    ) -> Result<(MessageId, Changes), PublishError> {
        if options.delay.is_some() || options.at.is_some() || options.merge.is_some() {
            let why = "a command that keeps its order cannot have a delay, a time, `debounce` or `unique_until_started`; add \
                       `SubmitOptions::unordered`";
            return Err(Error::new(ErrorKind::Invalid, "submit", why).into());
        }
        let inner = &*self.inner;
        let tasks = inner.stored_tasks()?;
        let line = entity_hash(entity_type, entity_id);
        let options = options.of::<T>().with_header(headers::LINE, line.simple().to_string());
        let (id, mut task) = inner.envelope(command, &options)?;
        telemetry::write_current(&mut task.message);
        let Some(task) = inner.before_commit(task).await?.pop() else {
            return Ok((id, Changes::new()));
        };
        let task = for_outbox(&*inner.transport, &inner.clock, task)?;
        tasks.maintain_soon(task.address.routing_key());
        Ok((
            id,
            inner
                .places
                .take(&**tasks.store(), line, &task, &inner.tenant, inner.clock.timestamp())
                .await?,
        ))
    }

    /// As [`outbox_in_line`](Self::outbox_in_line), and commits the changes.
    #[doc(hidden)]
    pub async fn submit_in_line<T: Task>(
        &self,
        entity_type: &str,
        entity_id: &str,
        command: &T,
        mut options: SubmitOptions,
    ) -> Result<MessageId, PublishError> {
        if let Some(cause) = &options.cause {
            cause.keep_time().await?;
        }
        let outgoing = self.inner.outgoing((T::QUEUE, T::TYPE), command, &mut options).await?;
        let is_derived = outgoing.is_some() && options.id.is_none();
        let (id, changes) = self.outbox_in_line(entity_type, entity_id, command, options).await?;
        if !outgoing.as_ref().is_some_and(Outgoing::is_confirmed) {
            let tasks = self.inner.stored_tasks()?;
            if let Err(error) = tasks.store().commit(changes).await {
                let may_be_repeat = is_derived && error.kind() == ErrorKind::Conflict;
                if !(may_be_repeat && tasks.has_id(id.as_str()).await?) {
                    let error = id_taken(error).with_context("task", id.as_str());
                    return Err(PublishError::of_message(error, &id));
                }
            }
        }
        outgoing.into_iter().for_each(Outgoing::confirm);
        Ok(id)
    }

    /// Returns the client for the [stored](super::SubmitOptions::stored) tasks of this tenant.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the work queue has no [store](super::WorkQueueBuilder::store).
    pub fn tasks(&self) -> Result<Tasks> {
        self.inner.stored_tasks().cloned()
    }

    /// Declares the status queue of the queue `name`, and follows it from now on.
    pub(crate) async fn maintain(&self, name: &str) -> Result<()> {
        self.inner.stored_tasks()?.maintain(&self.inner.naming.task_queue(name)).await
    }
}

impl Inner {
    fn stored_tasks(&self) -> Result<&Tasks> {
        self.stored.as_ref().ok_or_else(|| {
            let why = "stored tasks need a store; set WorkQueueBuilder::store, or use Postrider::connect_with_store";
            Error::new(ErrorKind::Invalid, "submit", why)
        })
    }

    /// Records and publishes tasks of the queue `name`, in groups. Counts those of the groups that have succeeded.
    pub(super) async fn submit_stored<E: From<Error>>(
        &self,
        name: &str,
        envelopes: impl Iterator<Item = Result<Envelope, E>>,
        options: &SubmitOptions,
        accepted: &mut usize,
    ) -> Result<(), E> {
        let (tasks, queue) = (self.stored_tasks()?, self.naming.task_queue(name));
        self.queues.declare(name).await?;
        tasks.maintain(&queue).await?;
        // A chosen ID may be taken, which would fail all tasks of its transaction.
        let direct = self.direct.as_ref().filter(|_| options.id.is_none());
        let (mut group, mut bytes) = (Vec::new(), 0);
        for envelope in envelopes {
            let envelope = envelope?;
            bytes += envelope.message.body.len();
            group.push(envelope);
            if group.len() == MAX_GROUP || bytes >= Dispatch::MAX_BYTES {
                let count = group.len();
                self.submit_group(name, mem::take(&mut group), direct, options).await?;
                *accepted += count;
                bytes = 0;
            }
        }
        let count = group.len();
        self.submit_group(name, group, direct, options).await?;
        *accepted += count;
        Ok(())
    }

    async fn submit_group(
        &self,
        name: &str,
        mut group: Vec<Envelope>,
        direct: Option<&Direct>,
        options: &SubmitOptions,
    ) -> Result<()> {
        if let Some(direct) = direct {
            // Separate commits wait for locks, and show whether the store or the broker refuses.
            group = direct.submit(group).await?;
        }
        for part in group.chunks(Dispatch::MAX_TASKS) {
            let is_conflict = |error: &Error| error.kind() == ErrorKind::Conflict;
            match self.dispatch(name, part, None).await {
                // Only an earlier run of the same handler can have taken an ID that nothing has chosen.
                Err(error) if is_conflict(&error) && options.id.is_none() => {
                    for task in part.chunks(1) {
                        let Err(error) = Box::pin(self.dispatch(name, task, None)).await else {
                            continue;
                        };
                        // Middleware can refuse with the same kind of error.
                        let id = task[0].message.message_id.as_deref().unwrap_or_default();
                        if !(is_conflict(&error) && self.stored_tasks()?.has_id(id).await?) {
                            return Err(error);
                        }
                    }
                }
                dispatched => dispatched.map_err(id_taken)?,
            }
        }
        Ok(())
    }

    /// Returns the ID of the earlier task with its key, unless it has submitted this one.
    pub(super) async fn submit_merged(
        &self,
        name: &str,
        mut task: Envelope,
        merge: &Merge,
        first_name: Option<&str>,
    ) -> Result<Option<MessageId>> {
        let (tasks, lane) = (self.stored_tasks()?, self.lane(name));
        task.check("submit", self.transport.capabilities())?;
        self.queues.declare(name).await?;
        tasks.maintain(&lane.name).await?;
        if matches!(merge, Merge::Debounce { .. }) {
            telemetry::write_current(&mut task.message);
            let Some(changed) = self.before_commit(task).await?.pop() else { return Ok(None) };
            task = changed;
            // A payload that was committed earlier must not replace this one later.
            let key = SubmissionKey::name(&self.tenant, &task, merge, first_name);
            Merger::of(&self.transport, tasks.clone()).merge_key(&key).await?;
        }
        let id = task.message.message_id.as_deref().unwrap_or_default();
        let mut backoff = CONFLICT_BACKOFF;
        loop {
            let key = SubmissionKey::read(tasks, &self.tenant, &task, merge, first_name).await?;
            let earlier = match merge {
                Merge::Debounce { times, .. } => times.submit(tasks, &lane, &key, &task).await,
                _ if key.holder().is_some() => {
                    let (publisher, has_middleware) = (&self.publisher.inner, self.has_middleware);
                    match key.raise(&task, Source::Submitter { publisher, has_middleware }).await {
                        Ok(None) => key.join(&task).await,
                        raised => raised,
                    }
                }
                _ => {
                    let key = Some(key.take(id, task.delay, None)?);
                    self.dispatch(name, slice::from_ref(&task), key).await.map(|()| None)
                }
            };
            match earlier {
                // Each conflict on the key is the success of another submission.
                Err(error) if error.kind() == ErrorKind::Conflict && !tasks.has_id(id).await? => {
                    sleep(backoff.next_delay().mul_f64(self.clock.random_unit())).await;
                }
                earlier => return Ok(earlier.map_err(id_taken)?.map(MessageId::from)),
            }
        }
    }

    fn lane(&self, name: &str) -> Lane {
        Lane::new(self.tenant.clone(), self.naming.task_queue(name))
    }

    async fn dispatch(
        &self,
        name: &str,
        envelopes: &[Envelope],
        key: Option<Changes>,
    ) -> Result<()> {
        let tasks = self.stored_tasks()?;
        let dispatch = Dispatch::begin(
            &*self.transport,
            tasks,
            self.lane(name),
            (envelopes, key),
            self.has_middleware,
        )
        .await?;
        let publishing = async {
            let mut verdicts = self.publisher.publish_all(envelopes).await;
            for (verdict, envelope) in verdicts.iter_mut().zip(envelopes) {
                // The queue was deleted after it was declared.
                if verdict.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unroutable) {
                    *verdict = self.publish(name, envelope.clone()).await;
                    // Each further task would wait for the broker as long.
                    if verdict.as_ref().is_err_and(Error::is_retryable) {
                        break;
                    }
                }
            }
            verdicts
        };
        let verdicts = dispatch.during(publishing).await;
        dispatch.end(verdicts).await
    }

    /// Returns the changes that store a task. A relay checks its key after the commit.
    pub(super) fn postpone(
        &self,
        mut task: Envelope,
        merge: (&Merge, Option<&str>),
    ) -> Result<Changes> {
        self.stored_tasks()?;
        telemetry::write_current(&mut task.message);
        let task = for_outbox(&*self.transport, &self.clock, task)?;
        postpone(&task, merge, &self.tenant, &self.clock)
    }

    /// Returns the changes that record a task of the outbox. They are empty if it is not stored.
    pub(super) fn record(&self, envelope: &Envelope) -> Result<Changes> {
        if !Recorder::is_stored(&envelope.message) {
            return Ok(Changes::new());
        }
        // The task may expire while no worker runs.
        if let Some(tasks) = &self.stored {
            tasks.maintain_soon(envelope.address.routing_key());
        }
        Ok(Changes::new().item(Submission(envelope).record(&self.tenant)?))
    }
}

fn id_taken(error: Error) -> Error {
    match error.kind() {
        ErrorKind::Conflict => {
            Error::new(error.kind(), "submit", "a stored task has this ID already")
        }
        _ => error,
    }
}
