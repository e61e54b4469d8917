//! The methods that give a waiting task another time or payload.

use std::fmt::Display;

use chrono::{DateTime, Utc};
use postrider_core::{Delay, Error, ErrorKind, MAX_DELAY, Result};
use serde::Serialize;
use serde_json::Value;

use super::{
    PayloadEdit, StoredStatus, Tasks,
    edit::{Decision, Edit, MAX_PAYLOAD_BYTES, NewPayload},
    excerpt::Excerpt,
    payload::WholeBody,
    record::Record,
    records::Versioned,
    republisher::republish,
    tasks::not_found,
};
use crate::{
    codec::{Codec, Limits, json_tree::JsonTree, notation::is_tag},
    consumer::Defaults,
    message::MessageId,
    store::Changes,
    version::Versions,
    work_queue::{DEFAULT_PRIORITY, Task, wire},
};

/// What a change of a waiting task has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "it may have been too late"]
pub enum ChangeOutcome {
    /// No worker starts the task as it was before.
    Changed,
    /// The task is due already, and nothing was changed. It waits for a worker or a limit, unless its message is lost.
    AlreadyDue,
    /// The task has this status, and nothing was changed.
    TooLate(StoredStatus),
}

impl Tasks {
    /// Ends the delay of a task, or its wait for a retry. Otherwise like [`reschedule`](Self::reschedule).
    ///
    /// # Errors
    ///
    /// As [`reschedule`](Self::reschedule).
    pub async fn run_now(&self, id: &MessageId) -> Result<ChangeOutcome> {
        self.reschedule(id, self.records().now()).await
    }

    /// Sets when a queued or retrying task runs, by the clock of the store. A time in the past means now.
    /// It keeps its failures, and its time to live begins then.
    ///
    /// A task that was [lost](crate::codes::MESSAGE_LOST) during a delay is published again.
    ///
    /// Without a [transport](Self::on), a worker or submitter of the queue publishes the change within 15 seconds.
    /// Not cancellation safe, but idempotent.
    ///
    /// A change publishes a new message, and workers drop the old one when it arrives. The old message counts as delayed in the
    /// broker until its time. A changed task that was already in its queue moves to the end of it. Publisher middleware does not
    /// run again, and the task keeps its headers and its unique key.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the task is not stored or its retention has ended
    /// - [`ErrorKind::Invalid`] if the time is more than 366 days ahead
    /// - [`ErrorKind::Unsupported`] for a debounced task that has not started, and for an earlier time if the body exceeds
    ///   256 KiB or the store has no copy of the message for another reason
    /// - the errors of the store
    pub async fn reschedule(&self, id: &MessageId, time: DateTime<Utc>) -> Result<ChangeOutcome> {
        let now = self.records().now();
        if time > now + MAX_DELAY {
            return Err(Error::new(
                ErrorKind::Invalid,
                "change",
                "the time is more than 366 days ahead",
            ));
        }
        let broker = self.republisher().map(|it| it.transport.capabilities());
        if time > now && broker.is_some_and(|it| it.delayed_publish == Delay::None) {
            let why = "this broker cannot delay messages (capability `delayed_publish`)";
            return Err(Error::new(ErrorKind::Unsupported, "change", why));
        }
        self.change(id, |_| Ok(Edit { run_at: Some(time), payload: None })).await
    }

    /// Replaces the payload of a queued or retrying task, with at most 256 KiB. The task keeps its ID, time, headers and
    /// failures, and loses its checkpoint. Publisher middleware does not run again. Otherwise like
    /// [`reschedule`](Self::reschedule).
    ///
    /// # Errors
    ///
    /// As [`reschedule`](Self::reschedule), and [`ErrorKind::Invalid`] if the payload cannot be encoded, is too large, or is of
    /// another type.
    pub async fn replace<T: Task>(&self, id: &MessageId, task: &T) -> Result<ChangeOutcome> {
        let codec = self.republisher().map_or(Codec::Json, |it| Defaults::of(&it.transport).codec);
        self.change(id, |record| {
            if !Versions::<T>::of_task().names().any(|name| name == record.task_type) {
                let why =
                    format!("the task has the type '{}', not '{}'", record.task_type, T::TYPE);
                return Err(Error::new(ErrorKind::Invalid, "change", why));
            }
            replacement(record, codec, task, Some(T::PARAMS_VERSION))
        })
        .await
    }

    /// As [`replace`](Self::replace), for a program without the type. The task keeps its version.
    ///
    /// No copy of the old payload stays. Read it first with [`TaskInfo::payload`](super::TaskInfo::payload), whose notation for the
    /// values of MessagePack this accepts.
    ///
    /// # Errors
    ///
    /// As [`replace`](Self::replace), and [`ErrorKind::Unsupported`] if the task has [its own encoding](crate::codec::Encoding).
    pub async fn replace_json(&self, id: &MessageId, payload: &Value) -> Result<ChangeOutcome> {
        let edit = PayloadEdit::replace(&payload.to_string())?;
        self.change(id, |record| json_replacement(record, &edit)).await
    }

    /// As [`replace_json`](Self::replace_json), but only if the task still has the [`revision`](super::TaskInfo::revision) that
    /// was read. So one operator cannot overwrite the edit of another unseen.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Mismatch`] if the task was changed since
    /// - [`ErrorKind::Unsupported`] for a merge if the store does not know the [whole payload](super::TaskInfo::payload)
    /// - [`ErrorKind::Invalid`] for a merge without objects, and for a number that MessagePack would round
    /// - those of [`replace_json`](Self::replace_json)
    pub async fn edit(
        &self,
        id: &MessageId,
        revision: u64,
        edit: &PayloadEdit,
    ) -> Result<ChangeOutcome> {
        self.change(id, |record| {
            if !record.may_change() {
                return Ok(Edit::default());
            }
            if record.revision() != revision {
                let why = "the task was changed since it was shown; look at it again, and repeat the edit";
                return Err(Error::new(ErrorKind::Mismatch, "change", why));
            }
            json_replacement(record, edit)
        })
        .await
    }

    /// Publishes a delayed task again, for the same time.
    pub(crate) async fn republish(&self, id: &MessageId) -> Result<ChangeOutcome> {
        self.change(id, |_| Ok(Edit::default())).await
    }

    async fn change(
        &self,
        id: &MessageId,
        edit: impl Fn(&Record) -> Result<Edit> + Sync,
    ) -> Result<ChangeOutcome> {
        // It also records the dead letters that no process has seen yet.
        self.get(id).await?.ok_or_else(|| not_found("change", id))?;
        loop {
            match self.try_change(id, &edit).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                changed => return changed.map_err(|it| it.with_context("task", id.as_str())),
            }
        }
    }

    async fn try_change(
        &self,
        id: &MessageId,
        edit: &(dyn Fn(&Record) -> Result<Edit> + Sync),
    ) -> Result<ChangeOutcome> {
        let records = self.records();
        let found = records.read(id.as_str()).await?;
        let Versioned { record, version } = found.ok_or_else(|| not_found("change", id))?;
        match record.edited(&edit(&record)?, records.now())? {
            Decision::Unchanged(outcome) => return Ok(outcome),
            Decision::Changed(changed) => match *changed {
                (next, Some(task)) => {
                    republish(records, self.republisher(), (&next, version), task, Changes::new())
                        .await?;
                }
                (next, None) => {
                    records.store.commit(next.changes(id.as_str(), Some(version))?).await?;
                }
            },
        }
        Ok(ChangeOutcome::Changed)
    }
}

fn json_replacement(record: &Record, edit: &PayloadEdit) -> Result<Edit> {
    if record.excerpt.as_ref().is_some_and(|it| it.is_opaque()) {
        let why = "the task has its own encoding, so its handler would not read JSON";
        return Err(Error::new(ErrorKind::Unsupported, "change", why));
    }
    let old = WholeBody::of(record);
    let json = edit.apply(old.as_ref())?;
    let tree = serde_json::from_str(&json).and_then(JsonTree::new);
    let tree = tree.map_err(|error| not_encodable(&error))?;
    let mut new = replacement(record, Codec::Json, &tree, None)?;
    let accepts_notation = record.excerpt.as_deref().is_some_and(Excerpt::accepts_notation);
    if edit.keeps_message_pack(old.as_ref()) || (accepts_notation && has_notation(&tree)) {
        new.payload = new.payload.as_ref().map(in_message_pack).transpose()?;
    }
    Ok(new)
}

/// Whether a value stands for one that only MessagePack has, such as `{"$hex": "ff"}`.
fn has_notation(value: &JsonTree<'_>) -> bool {
    match value {
        JsonTree::List(items) => items.iter().any(has_notation),
        JsonTree::Object(fields) => fields
            .iter()
            .any(|(name, value)| (fields.len() == 1 && is_tag(name)) || has_notation(value)),
        JsonTree::Scalar(_) => false,
    }
}

fn in_message_pack(json: &NewPayload) -> Result<NewPayload> {
    let codec = Codec::MessagePack;
    let body = codec.encode_json(&String::from_utf8_lossy(&json.body));
    let body = body.map_err(|error| not_encodable(&error))?;
    Ok(NewPayload { content_type: codec.content_type().to_owned(), body, version: json.version })
}

fn not_encodable(error: &impl Display) -> Error {
    Error::new(ErrorKind::Invalid, "change", format!("cannot encode the payload: {error}"))
}

fn replacement(
    record: &Record,
    codec: Codec,
    params: &impl Serialize,
    version: Option<u32>,
) -> Result<Edit> {
    let limits = Limits::default().with_max_body_bytes(MAX_PAYLOAD_BYTES);
    let body = wire::encode(
        codec,
        limits,
        &record.task_type,
        params,
        record.submitted_at,
        WholeBody::of(record).and_then(|old| old.priority()).unwrap_or(DEFAULT_PRIORITY),
    );
    let body = body.map_err(|error| not_encodable(&error))?;
    let payload = NewPayload { content_type: body.content_type.into(), body: body.bytes, version };
    Ok(Edit { run_at: None, payload: Some(payload) })
}
