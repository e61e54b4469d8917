//! Decides how a waiting task gets another time or payload. No I/O.
//!
//! The broker keeps the time of a task, and no broker can change a message. So a change publishes a new *generation* of the
//! message, and workers drop the older ones. It is made from the copy in the record, which a task has while it is delayed.
//! Without a copy, the record keeps the [`Edit`], and the worker that receives the message makes the change.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Error, ErrorKind, Message, Result};
use serde::{Deserialize, Serialize};

use super::{ChangeOutcome, StoredStatus, excerpt::Excerpt, marks, record::Record};
use crate::{
    message::headers,
    store::{decode_envelope, encode_envelope},
    version,
    work_queue::expiry::set_ready_at,
};

/// Lists read whole records.
pub(super) const MAX_PAYLOAD_BYTES: usize = 256 * 1024;

/// A change of a task. A field that is `None` changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Edit {
    pub(super) run_at: Option<DateTime<Utc>>,
    pub(super) payload: Option<NewPayload>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NewPayload {
    pub(super) content_type: String,
    pub(super) body: Bytes,
    /// `None`: that of the message.
    pub(super) version: Option<u32>,
}

pub(super) enum Decision {
    Unchanged(ChangeOutcome),
    /// With the message to publish, unless that is left to a worker.
    Changed(Box<(Record, Option<Envelope>)>),
}

/// Returns what a record keeps of a delayed message.
pub(super) fn copy_of(task: &Envelope) -> Option<Bytes> {
    let fits = (1..=MAX_PAYLOAD_BYTES).contains(&task.message.body.len());
    fits.then(|| encode_envelope(task).ok().map(Bytes::from)).flatten()
}

impl NewPayload {
    fn apply(&self, message: &mut Message) {
        message.body = self.body.clone();
        message.content_type = Some(self.content_type.clone().into());
        message.content_encoding = None;
        self.version.into_iter().for_each(|it| version::header::write(&mut message.headers, it));
    }
}

impl Record {
    /// Whether a later message has replaced this one.
    pub(super) fn is_outdated(&self, message: &Message) -> bool {
        marks::generation(message) < self.generation
    }

    /// See [`TaskInfo::revision`](super::TaskInfo::revision).
    pub(super) fn revision(&self) -> u64 {
        let edit = self.edit.as_deref();
        let times = [Some(self.submitted_at), edit.and_then(|it| it.run_at)];
        let times = times.map(|time| time.map_or(0, |it| it.timestamp_micros().cast_unsigned()));
        let mut hasher = blake3::Hasher::new();
        for number in times.into_iter().chain([self.generation, self.redrives]) {
            hasher.update(&number.to_be_bytes());
        }
        if let Some(payload) = edit.and_then(|it| it.payload.as_ref()) {
            hasher.update(&payload.body);
        }
        let mut bytes = [0; 8];
        hasher.finalize_xof().fill(&mut bytes);
        u64::from_be_bytes(bytes)
    }

    pub(super) const fn is_waiting(&self) -> bool {
        matches!(self.status, StoredStatus::Queued | StoredStatus::Retrying)
    }

    /// A lost task returns with a change.
    pub(super) fn may_change(&self) -> bool {
        self.is_waiting() || (self.is_lost() && self.copy.is_some())
    }

    pub(super) fn next_run_at(&self) -> Option<DateTime<Utc>> {
        let edited = self.edit.as_ref().and_then(|it| it.run_at);
        edited.or(self.expected_at).filter(|_| self.is_waiting())
    }

    pub(super) fn edited(&self, edit: &Edit, now: DateTime<Utc>) -> Result<Decision> {
        let refuse = |why| Err(Error::new(ErrorKind::Unsupported, "change", why));
        if !self.may_change() {
            return Ok(Decision::Unchanged(ChangeOutcome::TooLate(self.status)));
        }
        if self.excerpt.is_none() {
            return refuse(
                "the task is debounced, or its record lacks the payload; submit it again instead",
            );
        }
        let is_due = |time: Option<DateTime<Utc>>| time.is_some_and(|it| it <= now);
        if edit.payload.is_none() && is_due(edit.run_at) && is_due(self.next_run_at()) {
            return Ok(Decision::Unchanged(ChangeOutcome::AlreadyDue));
        }
        if let Some(copy) = &self.copy {
            let (record, task) = self.with_generation(decode_envelope(copy)?, edit, now);
            return Ok(Decision::Changed(Box::new((record, Some(task)))));
        }
        if edit.run_at.is_some_and(|time| self.expected_at.is_none_or(|it| time.max(now) < it)) {
            return refuse(
                "the task cannot run earlier, because the store has no copy of its message. Its body exceeds 256 KiB, it \
                 waits for the end of an outage, or it was delayed without a copy",
            );
        }
        let earlier = self.edit.clone().unwrap_or_default();
        let payload = edit.payload.clone().or(earlier.payload);
        let excerpt = match (&payload, &self.excerpt) {
            (Some(new), Some(old)) => Some(old.with_body(&new.content_type, &new.body)),
            _ => self.excerpt.clone(),
        };
        let edit = Some(Box::new(Edit { run_at: edit.run_at.or(earlier.run_at), payload }));
        Ok(Decision::Changed(Box::new((Self { excerpt, edit, ..self.clone() }, None))))
    }

    /// Returns the record and the message that take the place of this record and of `task`.
    pub(super) fn with_generation(
        &self,
        mut task: Envelope,
        edit: &Edit,
        now: DateTime<Utc>,
    ) -> (Self, Envelope) {
        let until =
            |time: Option<DateTime<Utc>>| (time.unwrap_or(now) - now).to_std().unwrap_or_default();
        task.delay = until(edit.run_at.or(self.expected_at));
        // Brokers take whole milliseconds.
        task.delay = Duration::from_millis(task.delay.as_nanos().div_ceil(1_000_000) as u64);
        let message = &mut task.message;
        edit.payload.iter().for_each(|it| it.apply(message));
        // The time keeps it rising after a restore, and for a stored record that lacks the field.
        let generation = now.timestamp_millis().unsigned_abs().max(self.generation + 1);
        marks::set_generation(message, generation);
        set_ready_at(message, now + task.delay);
        for name in
            [headers::POSTPONED_UNTIL, headers::DELAYED_UNTIL, headers::START_BY, headers::SENT]
        {
            message.headers.remove(name);
        }
        if let Some(end) =
            message.ttl.and_then(|ttl| i64::try_from((task.delay + ttl).as_millis()).ok())
        {
            message.headers.set(headers::EXPIRES_AT, now.timestamp_millis().saturating_add(end));
        }
        // The record must still be there to drop the old message.
        let needed = until(self.expected_at) + marks::retention(message);
        let status = if self.is_waiting() { self.status } else { StoredStatus::Queued };
        let record = Self {
            generation,
            retention_seconds: self.retention_seconds.max(needed.as_secs()),
            type_version: version::header::of_own_task(&message.headers),
            excerpt: Excerpt::of_successor(message, self.excerpt.as_deref()),
            spare: self.spare.clone(),
            copy: copy_of(&task),
            ..self.with_status(status, now).expected_after(task.delay)
        };
        (record.without_progress(), task)
    }
}
