//! The message of a submission that has joined a running task. It is published if the task turns out to be lost.
//!
//! A waiting task has it [in its record](Record::spare). A running one has it in an item of its own, because a change of the
//! record would conflict with the commit of its handler.

use bytes::Bytes;
use chrono::TimeDelta;
use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{
    marks::{DEFAULT_RETENTION, MAX_RETENTION},
    record::Record,
    records::{Records, Versioned},
};
use crate::{
    message::derived_id,
    store::{Changes, Expected, ItemChange, decode, encode, kinds::TASK_SPARE},
};

/// The stored form.
#[derive(Debug, Serialize, Deserialize)]
struct Spare {
    task: String,
    envelope: Bytes,
}

fn key_of(id: &str) -> String {
    format!("{}.spare", derived_id([id.as_bytes()]).simple())
}

/// Stores the message unless the running task has one.
///
/// # Errors
///
/// Those of the store, with `Conflict` if the task has changed since it was read.
pub(super) async fn keep(
    records: &Records,
    id: &str,
    task: &Versioned,
    envelope: impl FnOnce() -> Result<Bytes>,
) -> Result<()> {
    let key = key_of(id);
    if records.store.item(TASK_SPARE, &key).await?.is_some() {
        return Ok(());
    }
    let seconds =
        task.record.retention_seconds.clamp(DEFAULT_RETENTION.as_secs(), MAX_RETENTION.as_secs());
    let due = records.now() + TimeDelta::seconds(seconds.cast_signed());
    let data = encode(&Spare { task: id.to_owned(), envelope: envelope()? })?;
    let change = ItemChange::put(TASK_SPARE, key, data).expect(Expected::Absent).due_at(due);
    records.store.commit(Changes::new().item(change)).await?;
    // The search may have ended the task just before that commit.
    if records.read(id).await?.is_none_or(|it| it.version != task.version) {
        return Err(Error::new(
            ErrorKind::Conflict,
            "submit",
            "the task with this key has changed",
        ));
    }
    Ok(())
}

/// Returns the message that can replace the lost one of a task, and the change to commit with the task's fate.
///
/// That change conflicts if a submission has joined the task since.
pub(super) async fn take(
    records: &Records,
    id: &str,
    task: &Record,
) -> Result<(Option<Bytes>, ItemChange)> {
    let key = key_of(id);
    let item = records.store.item(TASK_SPARE, &key).await?;
    let expected = item.as_ref().map_or(Expected::Absent, |it| Expected::Version(it.version));
    let beside = item.map(|it| decode::<Spare>(&it.data)).transpose()?.map(|it| it.envelope);
    let is_wanted = !task.status.is_finished() && !task.has_cancellation;
    let envelope = task.spare.clone().or(beside).filter(|_| is_wanted);
    Ok((envelope, ItemChange::delete(TASK_SPARE, key).expect(expected)))
}
