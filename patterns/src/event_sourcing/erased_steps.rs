//! Keeps the undo of a saga from changing a new entity that has the ID of an erased one.
//!
//! An erasure marks each step that the entity has seen. The mark names the first event of that entity, so it has no effect until the
//! events are gone. It never expires, because a saga can last for any time.

use postrider_core::Result;
use uuid::Uuid;

use super::{Origin, repository::PAGE};
use crate::{
    idempotency::erasure::step_mark,
    message::derived_id,
    store::{Changes, EventQuery, ItemChange, Store, kinds::ERASED_STEP},
};

/// One life of an entity, by the ID of its first event.
#[derive(Clone, Copy)]
pub(super) struct Life<'a> {
    stream: &'a str,
    first_event: Uuid,
}

impl<'a> Life<'a> {
    pub(super) async fn of(store: &dyn Store, stream: &'a str) -> Result<Self> {
        let first = store.events(&EventQuery::stream(stream, 1)).await?.pop();
        Ok(Self { stream, first_event: first.map(|event| event.id).unwrap_or_default() })
    }

    pub(super) fn mark(self, step: &str) -> ItemChange {
        ItemChange::put(ERASED_STEP, key(step, self.stream), self.first_event.as_bytes().to_vec())
    }

    /// Marks the steps that have recorded events. Their replies may have expired. Not cancellation safe, but idempotent.
    pub(super) async fn mark_steps(self, store: &dyn Store) -> Result<()> {
        let mut query = EventQuery::stream(self.stream, 10 * PAGE).limited();
        query.needs_origins = true;
        loop {
            let events = store.events(&query).await?;
            // An entity that cannot be decoded can still be erased.
            let origins = events.iter().filter_map(|event| Origin::of(event).ok()?);
            let mut steps: Vec<_> =
                origins.filter_map(|it| it.saga_id.and(it.causation_id)).collect();
            steps.dedup();
            if !steps.is_empty() {
                let marks = steps.iter().map(|id| self.mark(&step_mark(id)));
                store.commit(marks.fold(Changes::new(), Changes::item)).await?;
            }
            match events.last().filter(|_| query.is_full(&events)) {
                Some(last) => query = query.with_after(last.version),
                None => return Ok(()),
            }
        }
    }
}

/// Whether the step of the undo with this command ID was one of an earlier entity in the stream.
pub(super) async fn is_of_earlier_life(
    store: &dyn Store,
    stream: &str,
    undo: &str,
) -> Result<bool> {
    let Some(mark) = store.item(ERASED_STEP, &key(&step_mark(undo), stream)).await? else {
        return Ok(false);
    };
    Ok(*mark.data != *Life::of(store, stream).await?.first_event.as_bytes())
}

/// With the stream, because one step can record events of several entities.
fn key(step: &str, stream: &str) -> String {
    derived_id([step, stream].map(str::as_bytes)).to_string()
}
