//! Keeps parked tasks out of the search for lost ones, as it does not read those with a long delay either.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::try_join_all;
use postrider_core::{ErrorKind, Message, Result};

use super::{marks::stored_id, record::Record, records::Versioned};
use crate::store::{Changes, ItemChange, Store, decode, kinds::TASK};

/// A task with a shorter wait counts as [ready](super::indexes::State::Ready).
pub(super) const LONG: TimeDelta = TimeDelta::seconds(60);
/// A worker ends this time when it settles the task. It only passes if that has failed, or if the task is still parked.
const WHILE_PARKED: Duration = Duration::from_secs(24 * 60 * 60);

/// Lets tasks wait that were just found parked, unless they have changed. Each has its ID and the version of its record.
pub(super) async fn while_parked(
    store: &dyn Store,
    tasks: Vec<(String, u64)>,
    now: DateTime<Utc>,
) -> Result<()> {
    let parked = |(id, version): (String, u64)| async move {
        let item = store.item(TASK, &id).await?.filter(|item| item.version == version);
        let Some(item) = item else { return Ok(None) };
        let record = Versioned::decode(&item)?.record;
        Record { parked_until: Some(now + WHILE_PARKED), ..record }
            .put(&id, Some(version))
            .map(Some)
    };
    let changes = try_join_all(tasks.into_iter().map(parked)).await?;
    commit_unless_changed(store, changes.into_iter().flatten().collect()).await
}

/// Returns a task to the search after its parking. Its message may have gone back to the broker without a change of its record.
pub(in crate::work_queue) async fn end_parking(store: &dyn Store, message: &Message) -> Result<()> {
    let Some(id) = stored_id(message) else { return Ok(()) };
    let Some(item) = store.item(TASK, id).await? else { return Ok(()) };
    let mut record: Record = decode(&item.data)?;
    if record.parked_until.take().is_none() {
        return Ok(());
    }
    commit_unless_changed(store, vec![record.put(id, Some(item.version))?]).await
}

/// After a conflict, the next search meets the tasks again.
async fn commit_unless_changed(store: &dyn Store, items: Vec<ItemChange>) -> Result<()> {
    if items.is_empty() {
        return Ok(());
    }
    match store.commit(items.into_iter().fold(Changes::new(), Changes::item)).await {
        Err(error) if error.kind() == ErrorKind::Conflict => Ok(()),
        committed => committed,
    }
}
