//! Keeps the tasks that wait long out of the search for lost ones.
//!
//! Their items have a due time, by which an index sorts them. The cleanup deletes a due task, so that time lies far ahead.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::try_join_all;
use postrider_core::{ErrorKind, Message, Result};

use super::{marks::stored_id, records::Versioned};
use crate::store::{Changes, Expected, Item, ItemChange, Store, kinds::TASK};

/// Longer than any retention.
const FAR: TimeDelta = TimeDelta::days(150 * 365);
const BEYOND_RETENTION: TimeDelta = TimeDelta::days(125 * 365);

/// A shorter wait is not worth an entry in the index.
pub(super) const LONG: TimeDelta = TimeDelta::seconds(60);

/// A worker ends this time when it settles the task. It only passes if that has failed, or if the task is still parked.
const WHILE_PARKED: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the due time of a task that needs no look before `time`.
pub(super) fn due_for(time: DateTime<Utc>) -> Option<DateTime<Utc>> {
    time.checked_add_signed(FAR)
}

/// The reverse of [`due_for`].
pub(super) fn until(item: &Item) -> Option<DateTime<Utc>> {
    item.due?.checked_sub_signed(FAR)
}

/// Returns a time between the due times of finished tasks and those of waiting ones.
pub(super) fn latest_deletion(now: DateTime<Utc>) -> DateTime<Utc> {
    now + BEYOND_RETENTION
}

/// Lets tasks wait that were just found parked, unless they have changed. Each has its ID and the version of its record.
pub(super) async fn while_parked(
    store: &dyn Store,
    tasks: Vec<(String, u64)>,
    now: DateTime<Utc>,
) -> Result<()> {
    let unchanged = |(id, version): (String, u64)| async move {
        Result::Ok(store.item(TASK, &id).await?.filter(|it| it.version == version))
    };
    let items = try_join_all(tasks.into_iter().map(unchanged)).await?;
    let changes = items.into_iter().flatten().map(|Item { key, version, data, owner, .. }| {
        let put = ItemChange::put(TASK, key, data).expect(Expected::Version(version));
        ItemChange { due: due_for(now + WHILE_PARKED), owner, ..put }
    });
    commit_unless_changed(store, changes.collect()).await
}

/// Returns a task to the search after its parking. Its message may have gone back to the broker without a change of its record.
pub(in crate::work_queue) async fn end_parking(store: &dyn Store, message: &Message) -> Result<()> {
    let Some(id) = stored_id(message) else { return Ok(()) };
    let is_waiting = |item: &Item| item.due.is_some() && item.owner.is_some();
    let Some(item) = store.item(TASK, id).await?.filter(is_waiting) else { return Ok(()) };
    let put = Versioned::decode(&item)?.record.put(id, Some(item.version))?;
    commit_unless_changed(store, (put.due < item.due).then_some(put).into_iter().collect()).await
}

/// After a conflict, the next search meets the tasks again.
pub(super) async fn commit_unless_changed(store: &dyn Store, items: Vec<ItemChange>) -> Result<()> {
    if items.is_empty() {
        return Ok(());
    }
    match store.commit(items.into_iter().fold(Changes::new(), Changes::item)).await {
        Err(error) if error.kind() == ErrorKind::Conflict => Ok(()),
        committed => committed,
    }
}
