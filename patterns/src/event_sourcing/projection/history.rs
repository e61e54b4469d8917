//! Records which types of events a projection has handled and skipped, to find the events that its rows lack.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use postrider_core::{ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Checkpoint, Projection, erasures, instances::Announced, unknown_projection};
use crate::{
    background::Conflicts,
    store::{
        ItemChange, Store, StoredEvent, decode, encode,
        kinds::{ERASURE, PROJECTION_HISTORY},
    },
};

/// Types can come from data. Further ones are not recorded.
const MAX_SKIPPED_TYPES: usize = 10_000;

/// It is committed with the checkpoint, and begins again with each rebuild.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    handled: BTreeSet<String>,
    /// With the position of the first event.
    skipped: BTreeMap<String, u64>,
    /// The kinds of some rows that it has written. No other projection may delete them with its own.
    pub(super) views: BTreeSet<String>,
    /// The position at which the projection was [retired](Projection::retire).
    pub(super) retired_at: Option<u64>,
    /// For a projection of entities: whether its tables may still have rows from before the first event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_uncleared: bool,
    /// For such a projection: the newest position when it has begun. It has never seen the entities that were erased by then.
    begun_at: u64,
}

impl History {
    /// That of a projection of entities before its first event.
    pub(super) fn of_entities(begun_at: u64) -> Self {
        Self { is_uncleared: true, begun_at, ..Self::default() }
    }

    /// As [`after`](Self::after), for a projection of entities. It misses only stored erasures that have no notices.
    pub(super) fn after_of_entities(&self, events: &[StoredEvent]) -> Option<Self> {
        let mut changed = Self { is_uncleared: false, ..self.clone() };
        if let Some(erasure) = events
            .iter()
            .find(|event| event.position > self.begun_at && erasures::is_unannounced(event))
        {
            changed.handled.insert(ERASURE.to_owned());
            changed.skipped.entry(ERASURE.to_owned()).or_insert(erasure.position);
        }
        (changed != *self).then_some(changed)
    }

    pub(super) async fn read(store: &dyn Store, projection: &str) -> Result<Self> {
        let item = store.item(PROJECTION_HISTORY, projection).await?;
        Ok(item.and_then(|item| decode(&item.data).ok()).unwrap_or_default())
    }

    pub(super) fn put(&self, projection: &str) -> Result<ItemChange> {
        Ok(ItemChange::put(PROJECTION_HISTORY, projection, encode(self)?))
    }

    /// Returns whether this would be the first skipped event of its type, for a handler that lacks that type.
    pub(super) fn is_first_skip(&self, event: &StoredEvent) -> bool {
        event.event_type != ERASURE
            && !self.skipped.contains_key(&event.event_type)
            && self.skipped.len() < MAX_SKIPPED_TYPES
    }

    /// Returns the history after these events, if that is another one.
    pub(super) fn after(
        &self,
        events: &[StoredEvent],
        is_handled: impl Fn(&StoredEvent) -> bool,
    ) -> Option<Self> {
        let mut changed: Option<Self> = None;
        for event in events {
            let (so_far, event_type) = (changed.as_ref().unwrap_or(self), &event.event_type);
            if is_handled(event) && !so_far.handled.contains(event_type) {
                changed.get_or_insert_with(|| self.clone()).handled.insert(event_type.clone());
            } else if !is_handled(event) && so_far.is_first_skip(event) {
                changed
                    .get_or_insert_with(|| self.clone())
                    .skipped
                    .insert(event_type.clone(), event.position);
            }
        }
        changed
    }

    /// Returns the skipped types up to `position` that another release has handled, or that one of `instances` handles.
    pub(super) fn missed(&self, position: u64, instances: &[Announced]) -> Vec<String> {
        let is_missed = |(name, first): &(&String, &u64)| {
            **first <= position
                && (self.handled.contains(*name)
                    || instances.iter().any(|instance| instance.handles(name)))
        };
        self.skipped.iter().filter(is_missed).map(|(name, _)| name.clone()).collect()
    }
}

impl Projection {
    /// Declares that the projection does not need the events that it has [missed](super::ProjectionStatus::missed), and returns
    /// their types. Its rows stay as they are. Use it after you have added or removed a type on purpose, if you want no
    /// [rebuild](Self::rebuild).
    ///
    /// Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if no projection with this name has run, and the errors of the store.
    pub async fn skip_missed(store: &Arc<dyn Store>, name: &str) -> Result<Vec<String>> {
        let mut conflicts = Conflicts::new();
        loop {
            let checkpoint = Checkpoint::read(&**store, name).await?;
            let status = Self::status(store, name).await?;
            let missed = status.ok_or_else(|| unknown_projection("skip", name))?.missed;
            if missed.is_empty() {
                return Ok(missed);
            }
            let mut history = History::read(&**store, name).await?;
            history.handled.retain(|event_type| !missed.contains(event_type));
            history.skipped.retain(|event_type, _| !missed.contains(event_type));
            // After the fence, the active instance reads the history again.
            match store.commit(checkpoint.fence(name).item(history.put(name)?)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    sleep(conflicts.next_delay(&store.env()).ok_or(error)?).await;
                }
                committed => return committed.map(|()| missed),
            }
        }
    }
}
