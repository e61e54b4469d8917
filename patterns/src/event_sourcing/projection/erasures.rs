//! Passes the ID of an erased entity to a projection.
//!
//! The event of an erasure stays in the log, so it must not identify the entity. Instead each projection gets a notice, and
//! deletes it together with its checkpoint.

use postrider_core::Result;

use crate::store::{
    EventRecord, ItemChange, Store,
    kinds::{ERASURE, ERASURE_NOTICE},
};

/// The data of the event. It shows that the erasure takes care of all projections with a [definition](super::Definition).
pub(crate) const WITH_NOTICES: &[u8] = br#"{"notices":true}"#;

pub(super) fn kind(projection: &str) -> String {
    format!("{ERASURE_NOTICE}{projection}")
}

pub(crate) fn notice(projection: &str, erasure: &EventRecord, entity_id: &str) -> ItemChange {
    ItemChange::put(kind(projection), erasure.id.to_string(), entity_id.to_owned())
}

/// Returns the ID of the entity and the deletion of its notice, if this is an erasure that concerns the projection.
pub(super) async fn take(
    store: &dyn Store,
    projection: &str,
    event: &EventRecord,
) -> Result<Option<(String, ItemChange)>> {
    if event.event_type != ERASURE {
        return Ok(None);
    }
    let notice = store.item(&kind(projection), &event.id.to_string()).await?;
    Ok(notice.map(|notice| {
        (
            String::from_utf8_lossy(&notice.data).into_owned(),
            ItemChange::delete(kind(projection), notice.key),
        )
    }))
}

/// Stored erasures can lack the mark. Such a one may have left the rows of a projection that has begun before it.
pub(super) fn is_unannounced(event: &EventRecord) -> bool {
    event.event_type == ERASURE && event.data != WITH_NOTICES
}
