//! The unique keys of stored tasks.
//!
//! A key only names the last task that has taken it, and the record of that task decides the rest. So the key is free in
//! the moment in which clients see the task end, also if its handler has committed the result and then crashed.

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{StoredStatus, marks::MAX_RETENTION, record::Record, records::Records};
use crate::{
    message::derived_id,
    store::{Changes, Expected, ItemChange, decode, encode, is_ahead, kinds::TASK_KEY},
};

/// Submission times are in milliseconds. If the order is unclear, the task is handled.
const PRECISION: TimeDelta = TimeDelta::milliseconds(1);

/// A key is kept for this time and the retention of its task. The handler must not run longer.
const MAX_RUN: TimeDelta = TimeDelta::days(49);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Key {
    pub(super) task: String,
    /// When an earlier task with the key was last completed.
    pub(super) done_at: Option<DateTime<Utc>>,
    /// Orders the debounced tasks of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sequence: Option<i64>,
}

/// Takes a key for a task that is recorded as running. Returns false if the task is a duplicate.
pub(super) async fn take(records: &Records, key: &str, id: &str, task: &Record) -> Result<bool> {
    let parts = [task.tenant.as_str(), &task.queue, key];
    let key = derived_id(parts.map(str::as_bytes)).simple().to_string();
    loop {
        let item = records.store.item(TASK_KEY, &key).await?;
        let mut last: Key =
            item.as_ref().map(|it| decode(&it.data)).transpose()?.unwrap_or_default();
        if last.task != id
            && let Some(other) = records.read(&last.task).await?
        {
            match other.record.status {
                StoredStatus::Running => return Ok(false),
                StoredStatus::Done => last.done_at = Some(other.record.updated_at),
                _ => {}
            }
        }
        last.done_at.take_if(|time| is_ahead(*time, records.now()));
        if last.done_at.is_some_and(|time| time - task.submitted_at > PRECISION) {
            return Ok(false);
        }
        // Also if the task has the key already, because another one may have seen it between two attempts.
        let expected = item.map_or(Expected::Absent, |item| Expected::Version(item.version));
        let taken = encode(&Key { task: id.to_owned(), ..last })?;
        let retention = task.retention_seconds.min(MAX_RETENTION.as_secs()).cast_signed();
        let due = records.now() + MAX_RUN + TimeDelta::seconds(retention);
        let change = ItemChange::put(TASK_KEY, &*key, taken).expect(expected).due_at(due);
        match records.store.commit(Changes::new().item(change)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            committed => return committed.map(|()| true),
        }
    }
}
