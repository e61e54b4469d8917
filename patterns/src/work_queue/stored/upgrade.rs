//! What the [upgrade](crate::upgrade) of a store does with a task.

use super::record::Record;
use crate::store::{IndexKeys, Item, ItemChange, decode};

/// Returns the index keys that belong to a stored record, unless it is unreadable.
pub(crate) fn index_keys(data: &[u8]) -> Option<IndexKeys> {
    Some(decode::<Record>(data).ok()?.index_keys())
}

/// Returns the change that gives a readable task its index keys. They replace the owner and the due time that stood for its queue
/// and the end of its wait.
pub(crate) fn upgraded(item: &Item) -> Option<ItemChange> {
    let put = decode::<Record>(&item.data).ok()?.put(&item.key, Some(item.version)).ok()?;
    Some(ItemChange { data: Some(item.data.clone()), ..put })
}
