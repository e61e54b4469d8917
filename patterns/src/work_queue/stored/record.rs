//! What the store keeps of a task, and how that changes. No I/O.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Message, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    StoredStatus, TaskFailure, checkpoint::Checkpoint, edit::Edit, excerpt::Excerpt, line, marks,
    step_runs::StepRuns, step_task, waiting,
};
use crate::{
    codec::Codec,
    error::{EarlierRuns, ErrorClass, HandlerError, codes, is_answer, shorten},
    message::{entity_of, write_some_time, write_time},
    store::{Changes, Expected, ItemChange, Tenant, encode, kinds::TASK},
    version,
};

const WITHDRAWN: &str = "its saga has undone or replaced this task, so no redrive runs it";

/// A record is never finished in version 1, so a worker can start a task without reading it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) status: StoredStatus,
    pub(super) tenant: Tenant,
    pub(super) queue: String,
    #[serde(rename = "type")]
    pub(super) task_type: String,
    /// The version of the type. `None` if a process has written the record that does not know this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) type_version: Option<u32>,
    pub(super) attempt: u32,
    /// The header of the current message. It orders the notices of failures and redrives.
    pub(super) redrives: u64,
    pub(super) retention_seconds: u64,
    #[serde(serialize_with = "write_time")]
    pub(super) submitted_at: DateTime<Utc>,
    #[serde(serialize_with = "write_time")]
    pub(super) updated_at: DateTime<Utc>,
    #[serde(default, skip_serializing_if = "Option::is_none", serialize_with = "write_some_time")]
    pub(super) started_at: Option<DateTime<Utc>>,
    /// From when on its message is in its queue, with a worker, or in this store. `None` if a process has changed the record
    /// that does not know that time.
    #[serde(default, skip_serializing_if = "Option::is_none", serialize_with = "write_some_time")]
    pub(super) expected_at: Option<DateTime<Utc>>,
    /// Whether other work waits for the task while `expected_at` is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_awaited: bool,
    /// The envelope of a submission that has joined the waiting task, in case the message was gone before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) spare: Option<Bytes>,
    /// Set while a worker runs the task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) holder: Option<Holder>,
    /// Whether a cancellation waits for its worker: to end the handler, or to drop the message.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_cancellation: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<HandlerError>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) result: Option<Output>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) excerpt: Option<Box<Excerpt>>,
    // Stored records can lack the following fields. The task then runs as its messages say, from its beginning.
    /// That of the current message; see [`edit`](super::edit).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) generation: u64,
    /// The envelope of the current message, while that is delayed or lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copy: Option<Bytes>,
    /// A change that waits for the message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) edit: Option<Box<Edit>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) failures: Vec<TaskFailure>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checkpoint: Option<Box<Checkpoint>>,
    /// The [line](super::line) that waits for its end. A refused command loses it when that line goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) line: Option<Uuid>,
    /// The place that it has had in its line, and takes again after a redrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) place: Option<i64>,
    /// The hash of the entity of a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) entity: Option<Uuid>,
    /// Whether that entity was [erased](super::erasure).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_erased: bool,
    /// Whether the dead letter of the failed task is [marked](marks::was_dead). Those of a broker are not, and stored ones can
    /// lack the mark.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_letter_marked: bool,
    /// Set for the step of a saga, once it has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) step: Option<StepRuns>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tag: Option<String>,
    /// Set [while it is parked](waiting). Reading a record to change it drops this field, so any change ends that wait.
    #[serde(default, skip_serializing_if = "Option::is_none", serialize_with = "write_some_time")]
    pub(super) parked_until: Option<DateTime<Utc>>,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// One delivery of a task to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) worker: Uuid,
    pub(super) run: u64,
}

/// An encoded result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Output {
    pub(super) content_type: String,
    pub(super) body: Bytes,
}

/// The result of a completed task, or the reason why it cannot be stored.
pub(super) type Outcome = Result<Option<Output>, HandlerError>;

impl Output {
    pub(super) fn within(
        codec: Codec,
        body: Bytes,
        max_bytes: usize,
    ) -> Result<Self, HandlerError> {
        if body.len() > max_bytes {
            let why = format!(
                "the result has {} bytes, and at most {max_bytes} are stored (see Worker::max_result_bytes); return a reference to the data",
                body.len()
            );
            return Err(HandlerError::invalid(why).with_code(codes::RESULT_TOO_LARGE));
        }
        Ok(Self { content_type: codec.content_type().to_owned(), body })
    }
}

impl Record {
    pub(super) fn queued(
        message: &Message,
        tenant: &Tenant,
        queue: &str,
        submitted_at: DateTime<Utc>,
    ) -> Self {
        Self {
            status: StoredStatus::Queued,
            tenant: tenant.clone(),
            queue: queue.to_owned(),
            task_type: message.message_type.as_deref().unwrap_or_default().to_owned(),
            type_version: version::header::of_own_task(&message.headers),
            attempt: 0,
            redrives: marks::redrives(message),
            retention_seconds: marks::retention(message).as_secs(),
            submitted_at,
            updated_at: submitted_at,
            started_at: None,
            expected_at: None,
            is_awaited: false,
            spare: None,
            holder: None,
            has_cancellation: false,
            error: None,
            result: None,
            excerpt: Excerpt::of(message),
            generation: marks::generation(message),
            copy: None,
            edit: None,
            failures: Vec::new(),
            checkpoint: None,
            line: None,
            place: None,
            entity: entity_of(message),
            is_erased: false,
            is_letter_marked: false,
            step: None,
            tag: marks::tag(message),
            parked_until: None,
        }
    }

    /// Returns the change that writes the record. It is due when it can be deleted, and has an owner while that worker
    /// should cancel its handler.
    pub(super) fn put(&self, id: &str, version: Option<u64>) -> Result<ItemChange> {
        let expected = version.map_or(Expected::Absent, Expected::Version);
        // A worker that still holds an erased command could add its result or its message.
        let data = if self.is_erased { encode(&self.blanked()) } else { encode(self) };
        let mut change = ItemChange::put(TASK, id, data?).expect(expected);
        change.owner = self.cancelling_worker();
        if self.is_over() && !self.holds_line() {
            let seconds = self.retention_seconds.min(marks::MAX_RETENTION.as_secs());
            change.due =
                self.updated_at.checked_add_signed(TimeDelta::seconds(seconds.cast_signed()));
        }
        Ok(change.indexed_by(self.index_keys()))
    }

    fn cancelling_worker(&self) -> Option<Uuid> {
        self.holder.filter(|_| self.has_cancellation).map(|holder| holder.worker)
    }

    /// Whether the search for lost tasks reads it.
    pub(super) fn is_watched(&self) -> bool {
        !self.is_over()
            && self.cancelling_worker().is_none()
            && (self.expected_at.is_some() || self.is_awaited)
    }

    /// Returns until when that search passes over it, if that is long after the last change.
    pub(super) fn waits_until(&self) -> Option<DateTime<Utc>> {
        let is_long = |expected: &DateTime<Utc>| *expected - self.updated_at > waiting::LONG;
        self.expected_at.filter(is_long).max(self.parked_until)
    }

    /// As [`put`](Self::put), with the notice for a saga or a line that waits for the end of the task.
    pub(super) fn changes(&self, id: &str, version: Option<u64>) -> Result<Changes> {
        let check = self.line.map(|line| line::check_now(line, id, self.updated_at));
        let notices =
            step_task::notice(id).into_iter().chain(check).filter(|_| self.status.is_finished());
        Ok(notices.fold(Changes::new().item(self.put(id, version)?), Changes::item))
    }

    /// Whether the task is finished, and its queue no longer has its message.
    pub(super) const fn is_over(&self) -> bool {
        self.status.is_finished() && !self.has_cancellation
    }

    /// Whether it has failed without an answer, so that its line waits for an operator.
    pub(super) fn holds_line(&self) -> bool {
        self.line.is_some()
            && self.status == StoredStatus::Failed
            && !self.error.as_ref().is_some_and(is_answer)
    }

    /// For a command that keeps its order: whether it is still behind others, and no relay has published it.
    pub(super) fn waits_in_line(&self) -> bool {
        self.line.is_none() && self.status == StoredStatus::Queued && self.expected_at.is_none()
    }

    /// Whether the message of the task may never have reached a worker.
    pub(super) const fn is_untouched(&self) -> bool {
        self.started_at.is_none() && self.redrives == 0 && !self.is_over()
    }

    /// Whether the task has failed only because its message was not found. It still runs if that arrives.
    pub(super) fn is_lost(&self) -> bool {
        self.status == StoredStatus::Failed
            && self.error.as_ref().is_some_and(|error| error.code() == codes::MESSAGE_LOST)
    }

    /// Whether the task has failed with a dead letter.
    pub(super) fn is_dead(&self) -> bool {
        self.status == StoredStatus::Failed && !self.is_lost()
    }

    /// The message reaches its queue `delay` after the last change.
    pub(super) fn expected_after(self, delay: Duration) -> Self {
        let delay = TimeDelta::from_std(delay).ok();
        Self { expected_at: delay.and_then(|it| self.updated_at.checked_add_signed(it)), ..self }
    }

    pub(super) fn with_status(&self, status: StoredStatus, now: DateTime<Utc>) -> Self {
        Self {
            status,
            updated_at: now,
            is_awaited: false,
            spare: None,
            holder: None,
            error: None,
            copy: None,
            edit: None,
            is_letter_marked: false,
            checkpoint: self.checkpoint.clone().filter(|_| !status.is_final()),
            ..self.clone()
        }
    }

    /// Whether the search for lost messages passes over the unfinished task.
    pub(super) const fn is_unwatched(&self) -> bool {
        self.expected_at.is_none() && !self.is_awaited && !self.status.is_finished()
    }

    pub(super) fn awaited(&self) -> Option<Self> {
        self.is_unwatched().then(|| Self { is_awaited: true, ..self.clone() })
    }

    /// The [spare](Self::spare) message takes the place of the lost one.
    pub(super) fn renewed(&self, now: DateTime<Utc>) -> Self {
        let queued = self.with_status(StoredStatus::Queued, now).expected_after(Duration::ZERO);
        Self { attempt: 0, redrives: 0, started_at: None, copy: self.copy.clone(), ..queued }
    }

    pub(super) fn running(&self, attempt: u32, holder: Option<Holder>, now: DateTime<Utc>) -> Self {
        Self {
            attempt,
            holder,
            started_at: Some(now),
            expected_at: holder.map(|_| now),
            ..self.with_status(StoredStatus::Running, now)
        }
    }

    /// A running handler decides the outcome itself, because it may complete the task in any case.
    pub(super) fn cancel(&self, now: DateTime<Utc>) -> Option<Self> {
        if self.holds_line() {
            return Some(self.with_status(StoredStatus::Cancelled, now));
        }
        if self.status.is_finished() || self.has_cancellation {
            return None;
        }
        let next = match self.status {
            StoredStatus::Running => self.clone(),
            _ => self.with_status(StoredStatus::Cancelled, now),
        };
        Some(Self { has_cancellation: true, ..next })
    }

    /// As [`cancel`](Self::cancel), and also keeps a redrive from running a task that has failed. A worker returns it to the
    /// dead letters.
    pub(super) fn withdraw(&self, now: DateTime<Utc>) -> Option<Self> {
        // Only the record has that effect, and it is unknown when the dead letter is gone.
        let retention_seconds = marks::MAX_RETENTION.as_secs();
        let Some(failure) = self.error.as_ref().filter(|_| self.status == StoredStatus::Failed)
        else {
            return self.cancel(now);
        };
        let why = format!("{WITHDRAWN}. It had failed with: {}", failure.message());
        let error = HandlerError::new(failure.class(), why)
            .with_code(failure.code().to_owned())
            .after(failure.earlier_runs());
        Some(Self {
            error: Some(error),
            retention_seconds,
            ..self.with_status(StoredStatus::Cancelled, now)
        })
    }

    /// Stands for a task that may still be a dead letter, although its record was deleted.
    pub(super) fn forgotten(now: DateTime<Utc>) -> Self {
        let error = HandlerError::not_found("its record was deleted after its retention");
        Self {
            status: StoredStatus::Failed,
            error: Some(error.with_code(codes::TASK_NOT_STORED)),
            excerpt: None,
            ..Self::queued(&Message::new(""), &Tenant::default(), "", now)
        }
    }

    /// Ends a task that is being cancelled, and whose worker has vanished. The holder stays, so that it is notified if it
    /// was only cut off from the store.
    pub(super) fn abandon(&self, holder: Holder, now: DateTime<Utc>) -> Option<Self> {
        let is_held = self.status == StoredStatus::Running && self.holder == Some(holder);
        (is_held && self.has_cancellation)
            .then(|| Self { holder: self.holder, ..self.with_status(StoredStatus::Cancelled, now) })
    }

    /// The message has returned to its queue.
    pub(super) fn waiting(&self, status: StoredStatus, now: DateTime<Utc>) -> Self {
        self.with_status(if self.has_cancellation { StoredStatus::Cancelled } else { status }, now)
    }

    /// The message leaves its queue. An earlier final status stays.
    pub(super) fn end(&self, status: StoredStatus, now: DateTime<Utc>) -> Option<Self> {
        if self.status.is_final() && !self.has_cancellation {
            return None;
        }
        let status = if self.status.is_final() { self.status } else { status };
        Some(Self { has_cancellation: false, ..self.with_status(status, now) })
    }

    pub(super) fn complete(&self, outcome: &Outcome, now: DateTime<Utc>) -> Option<Self> {
        if self.status.is_final() {
            return self.end(self.status, now);
        }
        Some(self.done(outcome, now))
    }

    pub(super) fn done(&self, outcome: &Outcome, now: DateTime<Utc>) -> Self {
        Self {
            has_cancellation: false,
            result: outcome.clone().ok().flatten(),
            error: outcome.clone().err(),
            ..self.with_status(StoredStatus::Done, now)
        }
    }

    /// The message with this number of redrives was dead-lettered.
    pub(super) fn fail(
        &self,
        error: &HandlerError,
        redrives: u64,
        now: DateTime<Utc>,
    ) -> Option<Self> {
        if (self.is_dead() && redrives == self.redrives) || redrives < self.redrives {
            return None;
        }
        if self.status.is_final() || self.has_cancellation {
            // Only the record keeps a redrive from running the task, and nothing tells when the dead letter is gone.
            let ended = self.end(StoredStatus::Cancelled, now).unwrap_or_else(|| self.clone());
            let kept = Self { retention_seconds: marks::MAX_RETENTION.as_secs(), ..ended };
            return (kept != *self).then_some(kept);
        }
        let mut error = error.abridged(|text| shorten(text).to_owned());
        // No handler has returned these, so they say nothing about the last run.
        if self.step.is_some()
            && [codes::DEAD_LETTERED, codes::TASK_NOT_STORED].contains(&error.code())
        {
            error = error.after(EarlierRuns::Failed);
        }
        let failed = self.with_status(StoredStatus::Failed, now).with_failure(&error);
        let step = self.step.map(|runs| runs.ended(EarlierRuns::including(&error)));
        let error = error.after(self.step.map(StepRuns::earlier).unwrap_or_default());
        Some(Self { error: Some(error), redrives, step, ..failed })
    }

    pub(super) fn with_marked_letter(self, is_marked: bool) -> Self {
        Self { is_letter_marked: is_marked && self.is_dead(), ..self }
    }

    /// The message is gone without a trace.
    pub(super) fn lose(&self, now: DateTime<Utc>) -> Option<Self> {
        if self.status.is_finished() || self.has_cancellation {
            return self.end(StoredStatus::Cancelled, now).filter(|_| !self.is_over());
        }
        let why = "the message of the task is no longer in its queue. It was purged, deleted with the queue or taken by \
                   another program, or the store or the broker was restored. The task may have run: check its effects \
                   before you submit it again";
        let error = HandlerError::new(ErrorClass::NotFound, why).with_code(codes::MESSAGE_LOST);
        let copy = self.copy.clone();
        Some(Self { error: Some(error), copy, ..self.with_status(StoredStatus::Failed, now) })
    }

    /// A dead letter of the task has returned to its queue, with this number of redrives.
    pub(super) fn redrive(&self, redrives: u64, now: DateTime<Utc>) -> Option<Self> {
        (redrives > self.redrives && !self.status.is_final()).then(|| Self {
            redrives,
            attempt: 0,
            ..self.waiting(StoredStatus::Queued, now).expected_after(Duration::ZERO)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::decode;

    const NOW: DateTime<Utc> = DateTime::UNIX_EPOCH;

    fn queued() -> Record {
        Record::queued(&Message::new("").with_type("job"), &Tenant::named("/"), "jobs", NOW)
    }

    #[test]
    fn notices_give_the_same_status_in_any_order() {
        let error = HandlerError::invalid("no");
        let apply = |record: Record, notice: char| {
            let next = match notice {
                'f' => record.fail(&error, 0, NOW),
                'r' => record.redrive(1, NOW),
                _ => record.fail(&error, 1, NOW),
            };
            next.unwrap_or(record)
        };
        let status = |notices: &str| notices.chars().fold(queued(), apply).status;
        for notices in ["fr", "rf", "frf"] {
            assert_eq!(status(notices), StoredStatus::Queued, "{notices}");
        }
        for notices in ["frF", "fFr", "rfF", "rFf", "Ffr", "Frf"] {
            assert_eq!(status(notices), StoredStatus::Failed, "{notices}");
        }
    }

    #[test]
    fn reads_records_with_unknown_fields() {
        let stored = serde_json::json!({
            "status": "queued", "tenant": "/", "queue": "jobs", "type": "job", "attempt": 0, "redrives": 0,
            "retention_seconds": 604_800, "submitted_at": NOW, "updated_at": NOW, "later": true,
        });
        let expected = Record { type_version: None, ..queued() };
        assert_eq!(decode::<Record>(&encode(&stored).unwrap()).unwrap(), expected);
    }
}
