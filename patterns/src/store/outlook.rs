//! The question and the answer of [`Store::outlook`](super::Store::outlook).

/// Selects the items of a kind, or the messages if the kind is `outbox`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct OutlookQuery {
    /// The kind, or the category for [`Mark::NewestEvent`].
    pub kind: String,
    /// The number that the answer needs. Default: none.
    pub mark: Option<Mark>,
}

/// A number that shows a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::exhaustive_enums, reason = "each store must implement each")]
pub enum Mark {
    /// The sum of the versions of all items. Only kinds with few items ask for it.
    Versions,
    /// The version of the item with this key, or 0 if it does not exist. The rest of the answer does not matter.
    Item(String),
    /// The position of the last event in the [category](super::category_of), or in all if that is empty. It is 0 without events.
    /// The rest of the answer does not matter.
    NewestEvent,
}

impl OutlookQuery {
    /// Selects a kind.
    pub fn new(kind: impl Into<String>) -> Self {
        Self { kind: kind.into(), mark: None }
    }

    /// Asks for [`Mark::Item`].
    pub fn item(kind: impl Into<String>, key: impl Into<String>) -> Self {
        Self { kind: kind.into(), mark: Some(Mark::Item(key.into())) }
    }

    /// Asks for [`Mark::NewestEvent`].
    pub fn newest_event(category: impl Into<String>) -> Self {
        Self { kind: category.into(), mark: Some(Mark::NewestEvent) }
    }

    /// Asks for [`Mark::Versions`].
    #[must_use]
    pub fn with_versions(mut self) -> Self {
        self.mark = Some(Mark::Versions);
        self
    }
}

/// Whether a kind has work, in any lane. If in doubt, a store answers `true`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outlook {
    /// Whether there is any item or message.
    pub exists: bool,
    /// Whether an item is due. A message always is.
    pub is_due: bool,
    /// The [mark](OutlookQuery::mark). `None` if it was not asked for, or is unknown.
    pub mark: Option<u64>,
}

impl Outlook {
    /// Lets each caller look for itself.
    pub const UNKNOWN: Self = Self::new(true, true, None);

    /// Creates an answer, for implementations of a store.
    #[must_use]
    pub const fn new(exists: bool, is_due: bool, mark: Option<u64>) -> Self {
        Self { exists, is_due, mark }
    }
}
