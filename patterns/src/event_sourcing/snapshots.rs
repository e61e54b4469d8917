use std::error::Error;

use bytes::Bytes;
use postrider_core::{Env, Escaped, Result, clamp_setting};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{Aggregate, Entity, Repository};
use crate::{
    codec::{Codec, exact::skipped_fields, keeping_plain, lost_fields::is_reordering},
    store::{Changes, ItemChange, kinds::SNAPSHOT},
};

/// Returns `None` if the snapshot is outdated, unreadable, or of another type.
pub(super) type DecodeSnapshot<A> = fn(&[u8]) -> Option<Snapshot<A>>;

#[derive(Serialize, Deserialize)]
pub(super) struct Snapshot<S> {
    snapshot_version: u32,
    version: u64,
    state: S,
    /// The ID of the event with this version.
    event_id: Option<Uuid>,
    /// The fields of the state that its encoding leaves out. Otherwise a new one would look like an empty one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<String>,
    /// The size of the state in memory, which shows most new fields with `#[serde(skip)]`. Snapshots of format 6 lack it, and so
    /// are unreadable. They may have lost such a field.
    state_bytes: usize,
}

impl<A: Aggregate> Snapshot<A> {
    pub(super) fn into_entity(self, id: &str, env: &Env) -> Entity<A> {
        let mut entity = Entity::restore(id.to_owned(), self.state, self.version, env.clone());
        entity.last_event = self.event_id;
        entity
    }
}

impl<A: Aggregate + PartialEq + Serialize + DeserializeOwned> Repository<A> {
    /// Stores the state after each `every` events, at least 1, so that only later events must be loaded. Useful for
    /// entities with more than some hundred events.
    ///
    /// Snapshots are a cache. One with other fields than those of the aggregate is ignored, and replaced at the next save. After
    /// any other change of the aggregate, increase [`Aggregate::SNAPSHOT_VERSION`] for the same effect.
    ///
    /// If a snapshot would not restore an equal state, as with `#[serde(skip)]`, a warning is logged, and the events are saved
    /// without it.
    #[must_use]
    pub fn with_snapshots(mut self, every: u64) -> Self {
        let every = clamp_setting("Repository::with_snapshots", every, 1..=u64::MAX);
        self.decode_snapshot = Some(decode);
        self.with_item_effect(SNAPSHOT, move |new| {
            let entity = new.entity;
            let is_due = entity.has_outdated_snapshot
                || entity.version() / every != entity.saved_version() / every;
            if !is_due || entity.is_guessed {
                return Ok(Changes::new());
            }
            let stream = A::stream(entity.id());
            Ok(match encode(entity) {
                Ok(data) => Changes::new().item(ItemChange::put(SNAPSHOT, stream, data)),
                Err(error) => {
                    tracing::warn!(stream, error = %Escaped(&error), "snapshot not stored");
                    Changes::new()
                }
            })
        })
    }
}

fn encode<A: Aggregate + PartialEq + Serialize + DeserializeOwned>(
    entity: &Entity<A>,
) -> Result<Bytes, Box<dyn Error>> {
    let snapshot = Snapshot {
        snapshot_version: A::SNAPSHOT_VERSION,
        version: entity.version(),
        state: entity.state(),
        event_id: entity.uncommitted_ids().last(),
        skipped: skipped_fields(entity.state())?.into_iter().map(str::to_owned).collect(),
        state_bytes: size_of::<A>(),
    };
    let data = keeping_plain(|| Codec::MessagePack.encode(&snapshot))?;
    let restored: Snapshot<A> = Codec::MessagePack.parse(&data)?;
    if restored.state != *entity.state() {
        return Err(
            "the decoded state differs, for example in a field with `#[serde(skip)]`".into()
        );
    }
    Ok(data)
}

fn decode<A: Aggregate + Serialize + DeserializeOwned>(data: &[u8]) -> Option<Snapshot<A>> {
    let snapshot: Snapshot<A> = Codec::MessagePack.parse(data).ok()?;
    let is_usable = snapshot.snapshot_version == A::SNAPSHOT_VERSION
        && snapshot.state_bytes == size_of::<A>()
        && keeping_plain(|| Codec::MessagePack.encode(&snapshot))
            .is_ok_and(|again| is_reordering(data, &again))
        && skipped_fields(&snapshot.state)
            .is_ok_and(|skipped| skipped.into_iter().eq(&snapshot.skipped));
    is_usable.then_some(snapshot)
}
