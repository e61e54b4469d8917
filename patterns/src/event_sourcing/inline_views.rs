//! Rows that are written in the commit of the events.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use postrider_core::{ErrorKind, Result};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::sleep;

use super::{
    Aggregate, Entity, Repository, View,
    aggregate::stream_prefix,
    projection::{mark_rebuild, newest_position},
    repository::PAGE,
};
use crate::{
    background::Conflicts,
    store::{Changes, EventQuery, ItemChange},
};

/// The entities that are loaded at once. Their commits share a transaction.
const CONCURRENCY: usize = 32;

/// Returns the change of the row of an entity.
type Row<A> = Arc<dyn Fn(&Entity<A>) -> Result<ItemChange> + Send + Sync>;

pub(super) struct InlineView<A: Aggregate> {
    pub(super) kind: String,
    row: Row<A>,
}

impl<A: Aggregate> Clone for InlineView<A> {
    fn clone(&self) -> Self {
        Self { kind: self.kind.clone(), row: Arc::clone(&self.row) }
    }
}

impl<A: Aggregate> Repository<A> {
    /// Writes the row of an entity in a view together with its new events. `row` receives the ID and the new state, and
    /// returns `None` to delete the row.
    ///
    /// Entities without new events keep their row, or have none, until [`rebuild_views`](Self::rebuild_views). Prefer a
    /// [`ViewRow`](super::ViewRow), which fills itself.
    ///
    /// Call this in `Aggregate::configure_repository`, with a view on the store of the repository, and read the rows from that
    /// view.
    #[must_use]
    pub fn with_view<R: Serialize + DeserializeOwned + 'static>(
        mut self,
        view: &View<R>,
        row: impl Fn(&str, &A) -> Option<R> + Send + Sync + 'static,
    ) -> Self {
        let kind = view.kind();
        let view = view.clone();
        let row: Row<A> = Arc::new(move |entity| match row(entity.id(), entity) {
            Some(row) => view.put(entity.id(), &row),
            None => Ok(view.delete(entity.id())),
        });
        self.views.retain(|earlier| earlier.kind != kind);
        self.views.push(InlineView { kind: kind.clone(), row: Arc::clone(&row) });
        self.with_item_effect(&kind, move |new| Ok(Changes::new().item(row(new.entity)?)))
    }

    /// Computes the rows of [`with_view`](Self::with_view) again for all entities, and returns the number of entities.
    ///
    /// Call it after you have added or changed a view, once the last old instance has stopped. Commands and queries can go on:
    /// each row is replaced, and never by an outdated one. Rows without an entity stay. It reads all events of the store.
    ///
    /// Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// The errors of the store. If an entity cannot be loaded, or its row cannot be encoded, it finishes the other entities and
    /// then returns that error.
    pub async fn rebuild_views(&self) -> Result<u64> {
        let prefix = stream_prefix::<A>()?;
        let end = newest_position(&*self.store).await?;
        let mut position = 0;
        let mut result = Ok(0);
        while position < end {
            let page =
                self.store.events(&EventQuery::all(PAGE).with_after(position).limited()).await?;
            position = page.last().map_or(end, |event| event.position);
            let first_events = page.into_iter().filter(|event| event.version == 1);
            let ids: Vec<_> = first_events
                .filter_map(|event| event.stream.strip_prefix(&prefix).map(str::to_owned))
                .collect();
            let mut written =
                stream::iter(ids).map(|id| self.write_rows(id)).buffer_unordered(CONCURRENCY);
            while let Some(written) = written.next().await {
                match written {
                    Ok(()) => result = result.map(|entities| entities + 1),
                    Err(error) if error.kind() == ErrorKind::Invalid => {
                        result = result.and(Err(error));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        self.store.commit(Changes::new().item(mark_rebuild(&*self.store))).await?;
        result
    }

    async fn write_rows(&self, id: String) -> Result<()> {
        let _turn = self.take_turn(&id).await;
        let mut conflicts = Conflicts::new();
        loop {
            let entity = self.load(&id).await?;
            // It was erased in between.
            if entity.version() == 0 {
                return Ok(());
            }
            let mut changes = self.changes(&entity)?;
            for view in &self.views {
                changes = changes.item((view.row)(&entity)?);
            }
            match self.store.commit(changes).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    sleep(conflicts.next_delay(&self.env).ok_or(error)?).await;
                }
                committed => return committed,
            }
        }
    }
}
