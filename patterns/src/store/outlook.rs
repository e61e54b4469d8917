//! The question and the answer of [`Store::outlook`](super::Store::outlook).

/// Selects the items of a kind, or the messages if the kind is `outbox`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutlookQuery {
    /// The kind.
    pub kind: String,
    /// Whether the answer needs [`versions`](Outlook::versions). Only kinds with few items ask for it. Default: false.
    pub sums_versions: bool,
}

impl OutlookQuery {
    /// Selects a kind.
    pub fn new(kind: impl Into<String>) -> Self {
        Self { kind: kind.into(), sums_versions: false }
    }

    /// Sets [`sums_versions`](Self::sums_versions).
    #[must_use]
    pub const fn with_versions(mut self) -> Self {
        self.sums_versions = true;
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
    /// The sum of the versions of all items, which shows a change. `None` if it was not asked for, or is unknown.
    pub versions: Option<u64>,
}

impl Outlook {
    /// Lets each caller look for itself.
    pub const UNKNOWN: Self = Self::new(true, true, None);

    /// Creates an answer, for implementations of a store.
    #[must_use]
    pub const fn new(exists: bool, is_due: bool, versions: Option<u64>) -> Self {
        Self { exists, is_due, versions }
    }
}
