use bytes::Bytes;
use chrono::{DateTime, Utc};
use uuid::Uuid;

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
    /// The page ends with the item that brings the size of its data to this many bytes. Default: no limit.
    pub max_bytes: usize,
    /// Whether the items must have any owner. Such a query sorts all items that have one. Default: false.
    pub has_owner: bool,
    /// Selects the items that are due from this time on, in the order of their due times. [`after`](Self::after) then only
    /// applies to the items that are due at this very time, and the prefix and the owner have no effect. Default: none.
    pub due_from: Option<DateTime<Utc>>,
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
            max_bytes: usize::MAX,
            has_owner: false,
            due_from: None,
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

    /// Selects all items with a due time, in the order of that time; see [`due_from`](Self::due_from).
    #[must_use]
    pub const fn by_due_time(mut self) -> Self {
        self.due_from = Some(DateTime::<Utc>::MIN_UTC);
        self
    }

    /// Whether a page has reached a limit of this query, so that more items may follow.
    pub(crate) fn is_full(&self, page: &[Item]) -> bool {
        super::pages::is_full(page.iter().map(|item| item.data.len()), self.max, self.max_bytes)
    }

    /// Sets [`skip`](Self::skip).
    #[must_use]
    pub const fn with_skip(mut self, skip: usize) -> Self {
        self.skip = skip;
        self
    }
}
