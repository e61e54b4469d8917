//! The events that a projection reads. One of entities reads only their category and the erasures, so its checkpoint stays
//! behind the events of others.

use std::{iter::once, sync::Arc};

use postrider_core::Result;

use super::{Checkpoint, Definition};
use crate::store::{
    Board, EventQuery, Known, OutlookQuery, Store, StoredEvent, Topics, category_of, decode,
    kinds::{ERASURE, PROJECTION, PROJECTION_DEFINITION},
    known,
};

#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    /// Empty: all events.
    categories: Vec<String>,
}

impl Scope {
    pub(super) fn of(definition: Option<&Definition>) -> Self {
        match definition.map(|definition| category_of(&definition.streams)) {
            None | Some("") => Self::default(),
            Some(own) => Self { categories: vec![own.to_owned(), format!("{ERASURE}/")] },
        }
    }

    /// Also returns the mark of the stored definition.
    async fn read_with_mark(store: &dyn Store, projection: &str) -> Result<(Self, Known)> {
        let item = store.item(PROJECTION_DEFINITION, projection).await?;
        let definition = item.as_ref().map(|item| decode(&item.data)).transpose()?;
        Ok((Self::of(definition.as_ref()), known(item.as_ref())))
    }

    pub(super) async fn read(store: &dyn Store, projection: &str) -> Result<Self> {
        Ok(Self::read_with_mark(store, projection).await?.0)
    }

    pub(super) fn events_after(&self, position: u64, max: usize) -> EventQuery {
        EventQuery::all(max).with_after(position).in_categories(&*self.categories).limited()
    }

    pub(super) async fn next(
        &self,
        store: &dyn Store,
        position: u64,
    ) -> Result<Option<StoredEvent>> {
        Ok(store.events(&self.events_after(position, 1)).await?.pop())
    }

    /// Returns the position of the last event, if that is after `position`.
    pub(super) async fn end(&self, store: &dyn Store, position: u64) -> Result<Option<u64>> {
        let last = store.events(&self.events_after(position, 1).newest_first()).await?.pop();
        Ok(last.map(|event| event.position))
    }

    pub(super) fn topics(&self) -> Topics {
        let own = self.categories.iter().map(|category| Topics::events(category));
        own.reduce(|all, topic| all | topic).unwrap_or(Topics::EVENTS)
    }

    /// Returns the marks at which an idle projection looks: its checkpoint, and then the last event of each category.
    pub(super) fn marks(&self, projection: &str) -> Vec<OutlookQuery> {
        let all = self.categories.is_empty().then_some("");
        let categories = self.categories.iter().map(String::as_str).chain(all);
        let newest = categories.map(OutlookQuery::newest_event);
        once(OutlookQuery::item(PROJECTION, projection)).chain(newest).collect()
    }

    /// Returns the values of those [marks](Self::marks) that leave a projection with this checkpoint idle.
    pub(super) fn idle_marks(&self, checkpoint: Checkpoint) -> Vec<Known> {
        let handled = vec![0..=checkpoint.position; self.categories.len().max(1)];
        [vec![checkpoint.mark()], handled].concat()
    }
}

/// Returns `None` if a projection has handled all of its events up to `position`, and otherwise the marks of its checkpoint and
/// its definition.
async fn shortfall(store: &dyn Store, name: &str, position: u64) -> Result<Option<[Known; 2]>> {
    let checkpoint = Checkpoint::read(store, name).await?;
    if checkpoint.position >= position {
        return Ok(None);
    }
    let (scope, definition) = Scope::read_with_mark(store, name).await?;
    let is_behind = scope.categories.is_empty()
        || checkpoint.is_rebuilding
        || scope.next(store, checkpoint.position).await?.is_some_and(|it| it.position <= position);
    Ok(is_behind.then(|| [checkpoint.mark(), definition]))
}

/// Whether a projection has handled all of its events up to `position`.
pub(crate) async fn has_passed(store: &dyn Store, name: &str, position: u64) -> Result<bool> {
    Ok(shortfall(store, name, position).await?.is_none())
}

/// Waits until a projection [has passed](has_passed) a position. Cancellation safe.
pub(crate) async fn until_passed(store: &Arc<dyn Store>, name: &str, position: u64) -> Result<()> {
    let watch = Board::of(store).watch_items(&[(PROJECTION, name), (PROJECTION_DEFINITION, name)]);
    while let Some(marks) = shortfall(&**store, name, position).await? {
        watch.changed(marks).await;
    }
    Ok(())
}
