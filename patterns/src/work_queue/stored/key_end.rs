//! Deletes the key of a unique or debounced task when no task can need it any more.
//!
//! A key only names its last task, so it has no effect after that record is gone. The exception is a key that lets a worker
//! skip earlier tasks.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::{
    indexes::{queue_key, watched},
    marks::{MAX_RETENTION, is_key},
    record::Record,
    unique_key::Key,
};
use crate::store::{
    Changes, Duty, Expected, Item, ItemChange, Next, Store, Tenant, decode, encode,
    kinds::{TASK, TASK_KEY},
};

/// The time in which most tasks end, and their records are deleted after their retention.
const MARGIN: Duration = Duration::from_secs(60);
/// The time between two checks of a key, while its task is stored.
const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// With more unfinished tasks in its queue, a key stays as if one of them were earlier.
const MAX_COMPARED: usize = 200;

/// When a key ends. A stored key can lack it, and is then due only at its latest end.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeyEnd {
    latest: DateTime<Utc>,
    /// The tasks that a worker compares with the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    queue: Option<(Tenant, String)>,
}

impl Key {
    /// Returns the change that stores the key until `latest` at most. Its task is expected to be deleted at `time`.
    pub(super) fn put(
        self,
        name: &str,
        time: DateTime<Utc>,
        latest: DateTime<Utc>,
    ) -> Result<ItemChange> {
        self.put_with(name, time, KeyEnd { latest, queue: None })
    }

    /// As [`put`](Self::put), for a task that starts now.
    pub(super) fn put_at_start(
        self,
        name: &str,
        task: &Record,
        now: DateTime<Utc>,
        latest: DateTime<Utc>,
    ) -> Result<ItemChange> {
        let retention = Duration::from_secs(task.retention_seconds).min(MAX_RETENTION);
        let queue = Some((task.tenant.clone(), task.queue.clone()));
        self.put_with(name, now + retention, KeyEnd { latest, queue })
    }

    fn put_with(self, name: &str, time: DateTime<Utc>, end: KeyEnd) -> Result<ItemChange> {
        let due = (time + MARGIN).min(end.latest);
        Ok(ItemChange::put(TASK_KEY, name, encode(&Self { end: Some(end), ..self })?).due_at(due))
    }
}

pub(super) async fn sweep(duty: &Duty<'_>) -> Result<Next> {
    duty.sweep_with(CHECK_INTERVAL, |key| deletion(&**duty.store(), key)).await
}

/// Returns `None` if the key stays.
async fn deletion(store: &dyn Store, item: Item) -> Result<Option<Changes>> {
    let delete = Ok(Some(Changes::new()));
    let Ok(Key { task, done_at, sequence, end: Some(end), .. }) = decode(&item.data) else {
        return delete;
    };
    if end.latest <= store.timestamp() {
        return delete;
    }
    if is_key(&task) && store.item(TASK, &task).await?.is_some() {
        return Ok(None);
    }
    let Some((tenant, queue)) = end.queue.filter(|_| done_at.is_some() || sequence.is_some())
    else {
        return delete;
    };
    let mut ids = [].into();
    let is_complete =
        watched(&queue_key(&tenant, &queue)).add_keys(store, &mut ids, MAX_COMPARED).await?;
    if is_complete && ids.first().is_none_or(|oldest| *oldest >= task) {
        return delete;
    }
    let kept = ItemChange::put(TASK_KEY, item.key, item.data).due_at(end.latest);
    store.commit(Changes::new().item(kept.expect(Expected::Version(item.version)))).await?;
    Ok(None)
}
