use bytes::Bytes;
use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::SagaGroup;

/// A stored item.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs)] // Stores create it.
pub struct Item {
    /// Identifies the item among those of its kind.
    pub key: String,
    /// Starts at 1, and increases with each change.
    pub version: u64,
    /// The contents.
    pub data: Bytes,
    /// When the item can be claimed, or claimed again.
    pub due: Option<DateTime<Utc>>,
    /// The owner: the last one that has claimed the item, or the one of its last change.
    pub owner: Option<Uuid>,
}

/// Selects items.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemQuery {
    /// The kind of the items.
    pub kind: String,
    /// The keys must begin with this text. Default: empty.
    pub prefix: String,
    /// The keys must sort after this one, in the order of their UTF-8 bytes. Default: empty, which selects all.
    pub after: String,
    /// The owner of the items. Default: any or none.
    pub owner: Option<Uuid>,
    /// How many of the selected items to leave out, from the first one. Default: 0.
    pub skip: usize,
    /// The maximum number of items.
    pub max: usize,
    /// Only sagas of this group are needed. A store may ignore it, but such queries then read all sagas. Default: none.
    pub saga_group: Option<SagaGroup>,
}

impl ItemQuery {
    /// Selects the first `max` items of a kind.
    pub fn new(kind: impl Into<String>, max: usize) -> Self {
        Self {
            kind: kind.into(),
            prefix: String::new(),
            after: String::new(),
            owner: None,
            skip: 0,
            max,
            saga_group: None,
        }
    }

    /// Sets [`prefix`](Self::prefix).
    #[must_use]
    pub fn with_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub fn with_after(mut self, key: impl Into<String>) -> Self {
        self.after = key.into();
        self
    }

    /// Sets [`owner`](Self::owner).
    #[must_use]
    pub const fn owned_by(mut self, owner: Uuid) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Sets [`saga_group`](Self::saga_group).
    #[must_use]
    pub const fn in_saga_group(mut self, group: SagaGroup) -> Self {
        self.saga_group = Some(group);
        self
    }

    /// Sets [`skip`](Self::skip).
    #[must_use]
    pub const fn with_skip(mut self, skip: usize) -> Self {
        self.skip = skip;
        self
    }
}
