//! What the [upgrade](crate::upgrade) of a store does with a task.

use super::{StoredStatus, record::Record};
use crate::store::{IndexKeys, Item, ItemChange, decode};

/// Returns the index keys that belong to a stored record, unless it is unreadable.
pub(crate) fn index_keys(data: &[u8]) -> Option<IndexKeys> {
    Some(decode::<Record>(data).ok()?.index_keys())
}

/// Returns the change that gives a readable task its index keys. They replace the owner and the due time that stood for its queue
/// and the end of its wait.
pub(crate) fn upgraded(item: &Item) -> Option<ItemChange> {
    let record = decode::<Record>(&item.data).ok()?;
    if record.status == StoredStatus::Failed && record.line.is_some() {
        // In format 6, each failure has freed its line.
        return Record { line: None, ..record }.put(&item.key, Some(item.version)).ok();
    }
    let put = record.put(&item.key, Some(item.version)).ok()?;
    Some(ItemChange { data: Some(item.data.clone()), ..put })
}
