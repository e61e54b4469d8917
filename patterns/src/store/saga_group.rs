//! Lets stores find stuck sagas without decoding them, whichever release has written them.

/// Sagas that a store can distinguish without decoding them, so that a few can be found among many.
///
/// The state of a saga is JSON, in an item of the kind `saga` or `finished_saga`. The seven bytes after its first
/// `,"status":"` decide the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SagaGroup {
    /// Running or completed: `running` or `complet`.
    Forward,
    /// Compensating or compensated: `compens`.
    Undone,
    /// Stuck or damaged: anything else.
    Stuck,
}

impl SagaGroup {
    /// Stands for the group in an index.
    #[doc(hidden)]
    #[must_use]
    pub const fn letter(self) -> &'static [u8] {
        match self {
            Self::Forward => b"f",
            Self::Undone => b"u",
            Self::Stuck => b"s",
        }
    }

    /// Returns the group of the saga with this [`data`](super::Item::data).
    #[must_use]
    pub fn of(data: &[u8]) -> Self {
        const FIELD: &[u8] = br#","status":""#;
        // The name comes first. It cannot contain the field, because JSON escapes its quotes.
        let start = data.windows(FIELD.len()).position(|window| window == FIELD);
        match start.and_then(|start| data[start + FIELD.len()..].get(..7)) {
            Some(b"running" | b"complet") => Self::Forward,
            Some(b"compens") => Self::Undone,
            _ => Self::Stuck,
        }
    }
}
