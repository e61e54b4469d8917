use std::fmt;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use crate::{
    error::{HandlerError, codes, truncate},
    store::{ItemChange, Store, StoredEvent, decode, encode, kinds::PROJECTION_FAILURE},
};

const MAX_ERROR_BYTES: usize = 2_000;

/// The event on which a projection fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProjectionFailure {
    /// The position of the event.
    pub position: u64,
    /// The stream of the event.
    pub stream: String,
    /// The version of the event in its stream.
    pub version: u64,
    /// The type of the event.
    pub event_type: String,
    /// The last error, with its code, shortened to 2,000 bytes.
    pub error: String,
    /// The number of failed attempts with this event alone.
    pub attempts: u64,
    /// When the first of them failed.
    pub since: DateTime<Utc>,
    /// When the last of them failed.
    pub last_at: DateTime<Utc>,
    /// Whether `SqlProjection::clear` fails, before that event. The event then cannot be skipped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clearing: bool,
}

impl ProjectionFailure {
    /// Adds a failure to the `earlier` ones of this event.
    pub(super) fn after(
        earlier: Option<&Self>,
        event: &StoredEvent,
        error: &HandlerError,
        now: DateTime<Utc>,
    ) -> Self {
        Self {
            position: event.position,
            stream: event.stream.clone(),
            version: event.version,
            event_type: event.event_type.clone(),
            error: truncate(&error.to_string(), MAX_ERROR_BYTES).into_owned(),
            attempts: earlier.map_or(1, |earlier| earlier.attempts + 1),
            since: earlier.map_or(now, |earlier| earlier.since),
            last_at: now,
            is_clearing: error.code() == codes::NOT_CLEARED,
        }
    }

    /// Returns the stored failure. It may be outdated, because it is deleted only after the commit that passes its event.
    pub(super) async fn read(store: &dyn Store, projection: &str) -> Result<Option<Self>> {
        let item = store.item(PROJECTION_FAILURE, projection).await?;
        Ok(item.and_then(|item| decode(&item.data).ok()))
    }

    pub(super) fn is_about(&self, event: &StoredEvent) -> bool {
        (self.position, &self.stream) == (event.position, &event.stream)
    }

    pub(super) fn put(&self, projection: &str) -> Result<ItemChange> {
        Ok(ItemChange::put(PROJECTION_FAILURE, projection, encode(self)?))
    }

    pub(super) fn delete(projection: &str) -> ItemChange {
        ItemChange::delete(PROJECTION_FAILURE, projection)
    }
}

impl fmt::Display for ProjectionFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, stream, version, attempts, error, .. } = self;
        let plural = if *attempts == 1 { "" } else { "s" };
        if self.is_clearing {
            return write!(f, "fails in its function `clear`, {attempts} attempt{plural}: {error}");
        }
        write!(
            f,
            "fails on the event at position {position} ({stream}, version {version}), {attempts} attempt{plural}: {error}"
        )
    }
}
