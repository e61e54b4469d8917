//! Deletes the key of a unique or debounced task when no task can need it any more.
//!
//! A key only names its last task, so it has no effect after that record is gone. The exception is a key that lets a worker
//! skip earlier tasks.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    marks::{MAX_RETENTION, is_key},
    record::{Record, queue_owner},
    unique_key::Key,
};
use crate::store::{
    Changes, Duty, Expected, Item, ItemChange, ItemQuery, Next, Store, decode, encode,
    kinds::{TASK, TASK_KEY, TASK_KEY_END},
};

/// The time in which most tasks end, and their records are deleted after their retention.
const MARGIN: Duration = Duration::from_secs(60);

/// The time between two checks of a key, while its task is stored.
const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The stored form.
#[derive(Debug, Default, Serialize, Deserialize)]
struct KeyEnd {
    /// The [owner](queue_owner) of the tasks that a worker compares with the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    queue: Option<Uuid>,
}

/// Returns the change to commit with a key. Its task is expected to be deleted at `time`.
pub(super) fn at(key: &str, time: DateTime<Utc>, queue: Option<Uuid>) -> Result<ItemChange> {
    Ok(ItemChange::put(TASK_KEY_END, key, encode(&KeyEnd { queue })?).due_at(time + MARGIN))
}

/// As [`at`], for a task that starts now.
pub(super) fn after_task(key: &str, task: &Record, now: DateTime<Utc>) -> Result<ItemChange> {
    let retention = Duration::from_secs(task.retention_seconds).min(MAX_RETENTION);
    at(key, now + retention, Some(queue_owner(&task.tenant, &task.queue)))
}

pub(super) async fn sweep(duty: &Duty<'_>) -> Result<Next> {
    duty.sweep_with(CHECK_INTERVAL, |end| with_key(&**duty.store(), end)).await
}

/// A key that this does not delete still expires by itself.
async fn with_key(store: &dyn Store, end: Item) -> Result<Option<Changes>> {
    let without_key = Ok(Some(Changes::new()));
    let Some(item) = store.item(TASK_KEY, &end.key).await? else { return without_key };
    let (Ok(Key { task, done_at, sequence, .. }), Ok(KeyEnd { queue })) =
        (decode(&item.data), decode(&end.data))
    else {
        return without_key;
    };
    if is_key(&task) && store.item(TASK, &task).await?.is_some() {
        return Ok(None);
    }
    if let Some(queue) = queue.filter(|_| done_at.is_some() || sequence.is_some()) {
        let oldest = store.items(&ItemQuery::new(TASK, 1).owned_by(queue)).await?.pop();
        if oldest.is_some_and(|it| it.key < task) {
            return without_key;
        }
    }
    let deletion = ItemChange::delete(TASK_KEY, item.key).expect(Expected::Version(item.version));
    Ok(Some(Changes::new().item(deletion)))
}
