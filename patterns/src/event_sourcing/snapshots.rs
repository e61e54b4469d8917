use std::error::Error;

use bytes::Bytes;
use postrider_core::{Escaped, Result, clamp_setting};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{Aggregate, Entity, Repository};
use crate::{
    codec::{
        Codec,
        exact::{have_same_contents, skipped_fields},
    },
    store::{Changes, EventRecord, ItemChange, kinds::SNAPSHOT},
};

/// Returns `None` if the snapshot is outdated or unreadable.
pub(super) type DecodeSnapshot<A> = fn(&[u8]) -> Option<Snapshot<A>>;

#[derive(Serialize, Deserialize)]
pub(super) struct Snapshot<S> {
    snapshot_version: u32,
    pub(super) version: u64,
    pub(super) state: S,
    /// The ID of the event with this version. Stored snapshots can lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    event_id: Option<Uuid>,
    /// The fields of the state that its encoding leaves out. Otherwise a new one would look like an empty one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<String>,
    /// Whether the state has lost or gained fields when it was decoded.
    #[serde(skip)]
    pub(super) has_other_type: bool,
}

impl<S> Snapshot<S> {
    /// Whether this is the state after the event. After an erasure, the version may belong to another one.
    pub(super) fn follows(&self, event: &EventRecord) -> bool {
        event.version == self.version && self.event_id.is_none_or(|id| id == event.id)
    }
}

impl<A: Aggregate + Serialize + DeserializeOwned> Repository<A> {
    /// Stores the state after each `every` events, at least 1, so that only later events must be loaded. Useful for
    /// entities with more than some hundred events.
    ///
    /// Snapshots are a cache. One with other fields than those of the aggregate is ignored, and replaced at the next save. After
    /// any other change of the aggregate, increase [`Aggregate::SNAPSHOT_VERSION`] for the same effect.
    ///
    /// If a snapshot would not restore the same state, a warning is logged, and the events are saved without it. This
    /// check cannot see fields that `Serialize` leaves out: they have their default value after a snapshot.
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

fn encode<A: Aggregate + Serialize + DeserializeOwned>(
    entity: &Entity<A>,
) -> Result<Bytes, Box<dyn Error>> {
    let data = Codec::MessagePack.encode(&Snapshot {
        snapshot_version: A::SNAPSHOT_VERSION,
        version: entity.version(),
        state: entity.state(),
        event_id: entity.uncommitted_ids().last(),
        skipped: skipped_fields(entity.state())?.into_iter().map(str::to_owned).collect(),
        has_other_type: false,
    })?;
    let restored: Snapshot<A> = Codec::MessagePack.parse(&data)?;
    if !have_same_contents(entity.state(), &restored.state)? {
        let reason = "the decoded state differs, for example because `Some(None)` becomes `None`";
        return Err(reason.into());
    }
    Ok(data)
}

fn decode<A: Aggregate + Serialize + DeserializeOwned>(data: &[u8]) -> Option<Snapshot<A>> {
    let snapshot: Snapshot<A> = Codec::MessagePack.parse(data).ok()?;
    if snapshot.snapshot_version != A::SNAPSHOT_VERSION {
        return None;
    }
    let is_same =
        Codec::MessagePack.encode(&snapshot).is_ok_and(|again| is_reordering(data, &again))
            && skipped_fields(&snapshot.state)
                .is_ok_and(|skipped| skipped.into_iter().eq(&snapshot.skipped));
    Some(Snapshot { has_other_type: !is_same, ..snapshot })
}

/// Hash maps and sets have another order each time, which changes only the order of the bytes.
fn is_reordering(one: &[u8], other: &[u8]) -> bool {
    let count = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        counts
    };
    one == other || count(one) == count(other)
}
