//! What clients receive about stored tasks.

use chrono::{DateTime, Utc};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    PayloadEdit, StoredStatus, TaskFailure,
    excerpt::Excerpt,
    payload::WholeBody,
    record::{Output, Record},
};
use crate::{
    codec::{Codec, Limits, ReadableBody, search},
    error::{HandlerError, codes},
    message::{MessageId, selects_tag},
    store::Tenant,
    work_queue::{TaskError, TaskProgress},
};

/// The state of a [stored](crate::SubmitOptions::stored) task when it was read.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TaskInfo {
    /// The ID of the task.
    pub id: MessageId,
    /// The tenant that has submitted the task, or has last run it.
    pub tenant: Tenant,
    /// The name of the queue in the broker.
    pub queue: String,
    /// The [type](crate::Task::TYPE) of the task.
    pub task_type: String,
    /// The [tag](crate::SubmitOptions::with_tag). That of a kept command names its entity, as in `account/7`.
    pub tag: Option<String>,
    /// The status.
    pub status: StoredStatus,
    /// The latest delivery attempt, starting at 1. It is 0 before the first one.
    pub attempt: u32,
    /// Whether the task was [cancelled](CancelOutcome::Requested) while its handler ran, and has not ended yet.
    pub is_cancelling: bool,
    /// What the running handler has last [reported](crate::Context::progress), up to half a second ago.
    pub progress: Option<TaskProgress>,
    /// Why the task has failed, or why the result of a completed task was not stored.
    pub error: Option<HandlerError>,
    /// When the task was submitted.
    pub submitted_at: DateTime<Utc>,
    /// When the latest attempt began.
    pub started_at: Option<DateTime<Utc>>,
    /// When the status has last changed.
    pub updated_at: DateTime<Utc>,
    /// When the task has ended.
    pub finished_at: Option<DateTime<Utc>>,
    /// When a queued or retrying task is due. A time in the past means that it waits for a worker or a limit. `None` also if
    /// the store does not know that time.
    pub next_run_at: Option<DateTime<Utc>>,
    /// The first failed attempt and the latest nine, the oldest first.
    pub failures: Vec<TaskFailure>,
    /// Differs after each change of its payload or time, and after a redrive. [`Tasks::edit`](crate::Tasks::edit) compares it.
    pub revision: u64,
    /// Whether the store can publish its message again.
    pub(crate) has_copy: bool,
    /// The earliest time to which a change can move it, if any. Without a copy, that is when its message arrives.
    pub(crate) earliest_run_at: Option<DateTime<Utc>>,
    result: Option<Output>,
    excerpt: Option<Box<Excerpt>>,
    body: Option<Box<WholeBody>>,
}

impl TaskInfo {
    pub(super) fn new(id: MessageId, record: Record) -> Self {
        let is_finished = record.status.is_finished();
        Self {
            id,
            next_run_at: record.next_run_at(),
            revision: record.revision(),
            has_copy: record.copy.is_some(),
            earliest_run_at: match record.copy {
                Some(_) => Some(DateTime::<Utc>::MIN_UTC),
                None => record.expected_at,
            },
            body: WholeBody::of(&record).map(Box::new),
            failures: record.failures,
            tenant: record.tenant,
            queue: record.queue,
            task_type: record.task_type,
            tag: record.tag,
            status: record.status,
            attempt: record.attempt,
            is_cancelling: record.has_cancellation && !is_finished,
            progress: None,
            error: record.error,
            submitted_at: record.submitted_at,
            started_at: record.started_at,
            updated_at: record.updated_at,
            finished_at: is_finished.then_some(record.updated_at),
            result: record.result,
            excerpt: record.excerpt,
        }
    }

    /// Returns the name of the status, or `cancelling` while that [applies](Self::is_cancelling).
    #[must_use]
    pub const fn state(&self) -> &'static str {
        if self.is_cancelling { "cancelling" } else { self.status.as_str() }
    }

    /// Returns the [`error`](Self::error) of the task, or else the latest of its [`failures`](Self::failures) unless it has ended.
    #[must_use]
    pub fn latest_error(&self) -> Option<&HandlerError> {
        let failure = self.failures.last().filter(|_| !self.status.is_finished());
        self.error.as_ref().or(failure.map(|it| &it.error))
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.status == StoredStatus::Failed
            && self.error.iter().any(|it| it.code() == codes::MESSAGE_LOST)
    }

    /// Decodes the result. That of a handler without one is `()`.
    ///
    /// # Errors
    ///
    /// [`TaskError`] if the task has no result, or one of another type. It is [`Unknown`](TaskError::Unknown) if the task
    /// has not ended.
    pub fn result<R: DeserializeOwned>(&self) -> Result<R, TaskError> {
        match (self.status, self.error.clone()) {
            (StoredStatus::Done, None) => {}
            (StoredStatus::Done, Some(error)) => return Err(TaskError::ResultNotStored(error)),
            (_, Some(error)) => return Err(TaskError::Failed(error)),
            (StoredStatus::Cancelled, _) => return Err(TaskError::Cancelled),
            (StoredStatus::Duplicate, _) => return Err(TaskError::Duplicate),
            (status, _) => return Err(TaskError::Unknown { cause: format!("it is {status}") }),
        }
        let Some(Output { content_type, body }) = &self.result else {
            return Ok(Codec::Json.read(b"null", Limits::default())?);
        };
        // The worker has applied its own limit.
        let limits = Limits::default().with_max_body_bytes(body.len());
        Ok(Codec::of(Some(content_type), body)?.read(body, limits)?)
    }

    /// Returns one line of the first KiB of its body: around `text` if that is there, or else the beginning of the payload.
    /// It is empty if the record has no body, as before a debounced task starts.
    #[doc(hidden)]
    #[must_use]
    pub fn preview(&self, text: &str) -> String {
        self.excerpt.as_ref().map(|it| search::preview(&it.body_text(), text)).unwrap_or_default()
    }

    /// Returns the whole payload, or `None` if the store does not know all of it.
    ///
    /// The store has a body of less than 1 KiB, and one of up to 256 KiB while the task is delayed. It does not know the payload
    /// of a debounced or redriven task until that starts.
    #[must_use]
    pub fn payload(&self) -> Option<ReadableBody> {
        self.body.as_deref().map(WholeBody::payload)
    }

    /// Returns the paths of the fields and list items that `replacement` lacks, such as `items[2].sku`. Returns `None` if the
    /// [`payload`](Self::payload) is unknown, or is not readable as JSON.
    #[must_use]
    pub fn dropped_fields(&self, replacement: &Value) -> Option<Vec<String>> {
        self.body.as_ref()?.dropped_fields(&replacement.to_string())
    }

    /// Returns the whole payload as it would be after an edit.
    ///
    /// # Errors
    ///
    /// For a merge, as [`Tasks::edit`](crate::Tasks::edit).
    #[doc(hidden)]
    pub fn edited_payload(&self, edit: &PayloadEdit) -> postrider_core::Result<ReadableBody> {
        Ok(ReadableBody::new(None, edit.apply(self.body.as_deref())?.as_bytes()))
    }

    /// As [`dropped_fields`](Self::dropped_fields), for an edit.
    #[must_use]
    pub fn dropped_by(&self, edit: &PayloadEdit) -> Option<Vec<String>> {
        let old = self.body.as_deref()?;
        old.dropped_fields(&edit.apply(Some(old)).ok()?)
    }

    /// Frees up to 256 KiB, for a caller that keeps many tasks.
    pub(crate) fn without_payload(self) -> Self {
        Self { body: None, ..self }
    }

    pub(super) fn contains(&self, text: &str) -> bool {
        let has = |own: &str| search::find(own, text).is_some();
        has(self.id.as_str())
            || has(&self.task_type)
            || self.tag.as_deref().is_some_and(has)
            || self.latest_error().is_some_and(|error| has(&error.to_string()))
            || self.excerpt.iter().any(|it| has(&it.headers) || has(&it.body_text()))
    }

    /// Returns the result as JSON, if the task has one.
    #[doc(hidden)]
    #[must_use]
    pub fn readable_result(&self) -> Option<ReadableBody> {
        let Output { content_type, body } = self.result.as_ref()?;
        Some(ReadableBody::new(Some(content_type), body))
    }
}

/// What [`Tasks::cancel`](crate::Tasks::cancel) has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CancelOutcome {
    /// The task is cancelled, and no worker will start it.
    Cancelled,
    /// The handler is running, and is notified within a second. The task ends as done if the handler still succeeds, and
    /// otherwise as cancelled. Its [completion](crate::Context::completion) can no longer be committed.
    Requested,
    /// The task had already ended with this status.
    TooLate(StoredStatus),
}

/// Selects tasks for [`Tasks::list`](crate::Tasks::list).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskQuery {
    /// The name of the queue in the broker. Default: any.
    pub queue: Option<String>,
    /// The status. Default: any.
    pub status: Option<StoredStatus>,
    /// A text in the ID, the type, the tag, the error, the first KiB of the body, or the first 512 bytes of the task's own headers
    /// (as `name=value`), in any case. A number must match completely. Default: any.
    pub text: Option<String>,
    /// The [type](crate::Task::TYPE). Default: any.
    pub task_type: Option<String>,
    /// The whole [tag](TaskInfo::tag). Default: any or none.
    pub tag: Option<String>,
    /// The code of the [latest error](TaskInfo::latest_error). Default: any.
    pub error_code: Option<String>,
    /// The earliest time of the [last change](TaskInfo::updated_at). Default: any.
    pub since: Option<DateTime<Utc>>,
    /// The last change must be before this time. Default: any.
    pub before: Option<DateTime<Utc>>,
    /// The [next run](TaskInfo::next_run_at) must be known, and before this time. Default: any.
    pub due_before: Option<DateTime<Utc>>,
    /// The [next run](TaskInfo::next_run_at) must be known, and at this time or later. Default: any.
    pub due_after: Option<DateTime<Utc>>,
    /// The page begins after this ID, or after the [`next`](TaskPage::next) of a page. Default: at the first task.
    pub after: Option<MessageId>,
    /// Whether to begin with the tasks that have changed last. Default: false.
    ///
    /// A task that changes between two pages can be missed. [`after`](Self::after) must be the `next` of a page.
    pub newest_first: bool,
    /// The maximum number of tasks, at least 1. Default: 100.
    pub max: usize,
}

impl Default for TaskQuery {
    fn default() -> Self {
        Self {
            queue: None,
            status: None,
            text: None,
            task_type: None,
            tag: None,
            error_code: None,
            since: None,
            before: None,
            due_before: None,
            due_after: None,
            after: None,
            newest_first: false,
            max: 100,
        }
    }
}

impl TaskQuery {
    /// Sets [`queue`](Self::queue).
    #[must_use]
    pub fn with_queue(mut self, queue: impl Into<String>) -> Self {
        self.queue = Some(queue.into());
        self
    }

    /// Sets [`status`](Self::status).
    #[must_use]
    pub const fn with_status(mut self, status: StoredStatus) -> Self {
        self.status = Some(status);
        self
    }

    /// Sets [`text`](Self::text).
    #[must_use]
    pub fn with_text(mut self, text: impl Into<String>) -> Self {
        self.text = Some(text.into());
        self
    }

    /// Sets [`task_type`](Self::task_type).
    #[must_use]
    pub fn with_type(mut self, task_type: impl Into<String>) -> Self {
        self.task_type = Some(task_type.into());
        self
    }

    /// Sets [`tag`](Self::tag).
    #[must_use]
    pub fn with_tag(mut self, tag: impl Into<String>) -> Self {
        self.tag = Some(tag.into());
        self
    }

    /// Sets [`error_code`](Self::error_code).
    #[must_use]
    pub fn with_error_code(mut self, code: impl Into<String>) -> Self {
        self.error_code = Some(code.into());
        self
    }

    /// Sets [`since`](Self::since).
    #[must_use]
    pub const fn with_since(mut self, time: DateTime<Utc>) -> Self {
        self.since = Some(time);
        self
    }

    /// Sets [`before`](Self::before).
    #[must_use]
    pub const fn with_before(mut self, time: DateTime<Utc>) -> Self {
        self.before = Some(time);
        self
    }

    /// Sets [`due_before`](Self::due_before).
    #[must_use]
    pub const fn with_due_before(mut self, time: DateTime<Utc>) -> Self {
        self.due_before = Some(time);
        self
    }

    /// Sets [`due_after`](Self::due_after).
    #[must_use]
    pub const fn with_due_after(mut self, time: DateTime<Utc>) -> Self {
        self.due_after = Some(time);
        self
    }

    pub(crate) fn selects(&self, task: &TaskInfo) -> bool {
        self.queue.as_ref().is_none_or(|it| *it == task.queue)
            && self.status.is_none_or(|it| it == task.status)
            && self.task_type.as_ref().is_none_or(|it| *it == task.task_type)
            && selects_tag(self.tag.as_deref(), task.tag.as_deref())
            && self
                .error_code
                .as_ref()
                .is_none_or(|code| task.latest_error().is_some_and(|it| it.code() == code))
            && self.since.is_none_or(|it| task.updated_at >= it)
            && self.before.is_none_or(|it| task.updated_at < it)
            && self.due_before.is_none_or(|end| task.next_run_at.is_some_and(|due| due < end))
            && self.due_after.is_none_or(|start| task.next_run_at.is_some_and(|due| due >= start))
            && self.text.iter().all(|it| task.contains(it))
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub fn with_after(mut self, id: MessageId) -> Self {
        self.after = Some(id);
        self
    }

    /// Sets [`newest_first`](Self::newest_first).
    #[must_use]
    pub const fn with_newest_first(mut self) -> Self {
        self.newest_first = true;
        self
    }

    /// Sets [`max`](Self::max).
    #[must_use]
    pub const fn with_max(mut self, tasks: usize) -> Self {
        self.max = tasks;
        self
    }
}

/// A page of [`Tasks::list`](crate::Tasks::list).
///
/// It has no total. To count the tasks of a query, use a `TaskSelection`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TaskPage {
    /// The tasks, in the order of the query.
    pub tasks: Vec<TaskInfo>,
    /// The [`after`](TaskQuery::after) of the next page. `None` on the last page.
    pub next: Option<MessageId>,
}
