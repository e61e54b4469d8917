//! The question of [`Store::search`](super::Store::search), and the rules by which all stores answer it.
//!
//! Indexes read the status and the time from the bytes of a record.
//! The SQL of each store repeats the functions at the end of this file.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Item, SagaGroup,
    kinds::{SAGA, TASK},
};

/// Selects stored tasks or sagas by their contents, or items by their due time. Only the stores of this project can read it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemSearch {
    /// The kind of the items.
    pub kind: &'static str,
    /// The maximum number of items.
    pub max: usize,
    #[doc(hidden)]
    pub selection: Selection,
    #[doc(hidden)]
    pub after: Option<Position>,
    /// Whether the first [`HEAD_BYTES`](Self::HEAD_BYTES) of the data are enough.
    #[doc(hidden)]
    pub is_for_counting: bool,
}

/// Which items a search finds, and their order. Keys decide between equal times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "hidden, and each store must implement each")]
pub enum Selection {
    /// Tasks with a [status](ItemSearch::status) other than queued and done, by key.
    Status(&'static [u8]),
    /// The same, or sagas with any status, by descending time.
    Newest(&'static [u8]),
    /// Tasks that are queued or have an owner, by key.
    Open {
        /// Whether the highest key is first.
        is_descending: bool,
    },
    /// The tasks of an owner that have no due time, by key.
    Undated(Uuid),
    /// Items with a due time, by that time.
    Due {
        /// Only for tasks.
        owner: Option<Uuid>,
        /// Whether the latest time is first.
        is_descending: bool,
    },
}

/// A place in the order of a search. It has only the fields that this order uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Position {
    /// The time in the data, as it is written there.
    pub time: Bytes,
    /// The due time.
    pub due: Option<DateTime<Utc>>,
    /// The key.
    pub key: String,
}

impl Selection {
    /// Whether the highest position is first.
    #[must_use]
    pub const fn is_descending(self) -> bool {
        match self {
            Self::Newest(_) => true,
            Self::Open { is_descending } | Self::Due { is_descending, .. } => is_descending,
            Self::Status(_) | Self::Undated(_) => false,
        }
    }
}

#[doc(hidden)]
impl ItemSearch {
    /// They contain the status of a task.
    pub const HEAD_BYTES: usize = 16;

    #[must_use]
    pub const fn new(kind: &'static str, selection: Selection, max: usize) -> Self {
        Self { kind, max, selection, after: None, is_for_counting: false }
    }

    /// Returns the first four letters of the status of a task, or the [letter](SagaGroup::letter) of the group of a saga.
    #[must_use]
    pub fn status<'a>(kind: &str, data: &'a [u8]) -> &'a [u8] {
        if kind == TASK { behind(data, b"status", 7, 4) } else { SagaGroup::of(data).letter() }
    }

    #[must_use]
    pub fn position(&self, item: &Item) -> Position {
        let key = Position { key: item.key.clone(), ..Position::default() };
        match self.selection {
            Selection::Newest(_) => {
                Position { time: Bytes::copy_from_slice(time(self.kind, &item.data)), ..key }
            }
            Selection::Due { .. } => Position { due: item.due, ..key },
            _ => key,
        }
    }

    /// Whether the item is selected, and comes after [`after`](Self::after).
    #[must_use]
    pub fn finds(&self, item: &Item) -> bool {
        let has = |status: &[u8]| Self::status(self.kind, &item.data) == status;
        let is_selected = match self.selection {
            Selection::Status(status) | Selection::Newest(status) => has(status),
            Selection::Open { .. } => item.owner.is_some() || has(b"queu"),
            Selection::Undated(owner) => item.owner == Some(owner) && item.due.is_none(),
            Selection::Due { owner, .. } => {
                item.due.is_some() && (owner.is_none() || item.owner == owner)
            }
        };
        let follows = |after: &Position| match self.selection.is_descending() {
            true => self.position(item) < *after,
            false => self.position(item) > *after,
        };
        is_selected && self.after.as_ref().is_none_or(follows)
    }

    /// Sorts found items, and keeps the first ones.
    pub fn arrange(&self, items: &mut Vec<Item>) {
        items.sort_by_cached_key(|item| self.position(item));
        items.dedup_by(|a, b| a.key == b.key);
        if self.selection.is_descending() {
            items.reverse();
        }
        items.truncate(self.max);
    }
}

/// Returns when a task has last changed, as text up to the seconds. For a saga, returns its start or end in milliseconds.
fn time<'a>(kind: &str, data: &'a [u8]) -> &'a [u8] {
    match kind {
        // `Z` ends the time in the field before, so that the name of a queue does not match.
        TASK => behind(data, b"Z\xaaupdated_at", 13, 19),
        SAGA => behind(data, br#","started_at":"#, 14, 13),
        _ => behind(data, br#","ended_at":"#, 12, 13),
    }
}

/// As `substr(data, instr(data, field) + offset, length)` in SQL, also if the field is missing.
fn behind<'a>(data: &'a [u8], field: &[u8], offset: usize, length: usize) -> &'a [u8] {
    let found = data.windows(field.len()).position(|window| window == field);
    let rest = data.get(found.map_or(offset - 1, |at| at + offset)..).unwrap_or_default();
    &rest[..rest.len().min(length)]
}
