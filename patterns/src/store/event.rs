use std::ops::Deref;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::Result;
use uuid::Uuid;

use super::{changes::conflict, pages};

/// Returns the category of a stream: its name up to and including the first slash. It is empty if there is no slash.
#[must_use]
pub fn category_of(stream: &str) -> &str {
    stream.find('/').map_or("", |slash| &stream[..=slash])
}

/// An event of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs)] // Patterns and stores create it.
pub struct EventRecord {
    /// The name of the stream, for example `user/7`.
    pub stream: String,
    /// The number of the event in its stream. It must follow the last event. The first event has the version 1.
    pub version: u64,
    /// Identifies the event.
    pub id: Uuid,
    /// The type, for example `user.registered`.
    pub event_type: String,
    /// The version of the type, as [`Event::VERSION`](crate::Event::VERSION).
    pub type_version: u32,
    /// When the event was recorded. Stores keep microseconds.
    pub time: DateTime<Utc>,
    /// The contents.
    pub data: Bytes,
    /// The encoded [origin](crate::event_sourcing::Origin). A query returns it only [on request](EventQuery::needs_origins).
    pub origin: Option<Bytes>,
}

impl EventRecord {
    /// Returns the ID of the entity: the name of the stream without the type. It is `7` for the stream `user/7`.
    #[must_use]
    pub fn aggregate_id(&self) -> &str {
        self.stream.split_once('/').map_or(&*self.stream, |(_, id)| id)
    }

    /// Checks the version, for implementations of a store. `last` is the version of the last event of the stream, or 0.
    ///
    /// # Errors
    ///
    /// [`Conflict`](postrider_core::ErrorKind::Conflict) if the version does not follow the last one.
    pub fn check_version(&self, last: u64) -> Result<()> {
        check_stream(&self.stream, self.version.checked_sub(1), last)
    }
}

/// For the crate `postrider`: checks that an entity of this type can have this ID.
///
/// # Errors
///
/// [`Invalid`](postrider_core::ErrorKind::Invalid) if it cannot.
pub fn check_entity_id(entity_type: &str, id: &str) -> Result<()> {
    let why = if id.is_empty() {
        "the ID of the entity is empty"
    } else if entity_type.len() + id.len() >= super::MAX_KEY_BYTES || id.contains('\0') {
        "the ID of the entity is too long, or contains NUL"
    } else {
        return Ok(());
    };
    Err(postrider_core::Error::new(postrider_core::ErrorKind::Invalid, "check", why)
        .with_outage_mark(false))
}

/// Checks the version of a stream, for implementations of a store.
///
/// # Errors
///
/// [`Conflict`](postrider_core::ErrorKind::Conflict) if `actual` is not the expected version.
pub fn check_stream(stream: &str, expected: Option<u64>, actual: u64) -> Result<()> {
    if expected == Some(actual) {
        return Ok(());
    }
    let expected = expected.map_or("no version".to_owned(), |version| format!("version {version}"));
    let reason = format!("expected {expected}, but the stream is at version {actual}");
    Err(conflict(reason).with_context("stream", stream))
}

/// An event with its position in the log of all events.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs)] // Stores create it.
pub struct StoredEvent {
    /// Increases with each event of the store, in the order of commits. Some positions may be missing.
    pub position: u64,
    /// The event.
    pub record: EventRecord,
}

impl Deref for StoredEvent {
    type Target = EventRecord;

    fn deref(&self) -> &EventRecord {
        &self.record
    }
}

/// Selects events.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventQuery {
    /// The stream. `None` selects all events, in the order of their positions.
    pub stream: Option<String>,
    /// Events up to this one are not selected. It is a version of the stream, or a position if there is no stream.
    /// Default: 0.
    pub after: u64,
    /// Whether the last events are returned first. Default: false.
    pub newest_first: bool,
    /// The maximum number of events.
    pub max: usize,
    /// The page ends with the event that brings the size of its data to this many bytes. Default: no limit.
    pub max_bytes: usize,
    /// For a query without a stream: the different [categories](category_of) of the events. Its time must not depend on the number
    /// of other events. Default: empty, which selects all.
    pub categories: Vec<String>,
    /// Whether the events need their [origins](EventRecord::origin). Default: false.
    pub needs_origins: bool,
}

impl EventQuery {
    /// Selects the first `max` events of the store.
    #[must_use]
    pub const fn all(max: usize) -> Self {
        Self {
            stream: None,
            after: 0,
            newest_first: false,
            max,
            max_bytes: usize::MAX,
            categories: Vec::new(),
            needs_origins: false,
        }
    }

    /// Selects the first `max` events of a stream.
    pub fn stream(name: impl Into<String>, max: usize) -> Self {
        Self { stream: Some(name.into()), ..Self::all(max) }
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub const fn with_after(mut self, after: u64) -> Self {
        self.after = after;
        self
    }

    /// Sets [`categories`](Self::categories).
    #[must_use]
    pub fn in_categories(mut self, categories: impl Into<Vec<String>>) -> Self {
        self.categories = categories.into();
        self
    }

    /// Limits the page to about 4 MiB; see [`max_bytes`](Self::max_bytes).
    #[must_use]
    pub const fn limited(mut self) -> Self {
        self.max_bytes = pages::PAGE_BYTES;
        self
    }

    /// Whether a page has reached a limit of this query, so that more events may follow.
    #[must_use]
    pub fn is_full(&self, page: &[StoredEvent]) -> bool {
        pages::is_full(page.iter().map(|event| event.data.len()), self.max, self.max_bytes)
    }

    /// Sets [`newest_first`](Self::newest_first).
    #[must_use]
    pub const fn newest_first(mut self) -> Self {
        self.newest_first = true;
        self
    }
}
