//! The author and the cause of each event.

use std::sync::Arc;

use bytes::Bytes;
use postrider_core::{HeaderValue, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Aggregate, Recorded, Repository, recorded::Decoder};
use crate::{
    consumer::Context,
    message::headers,
    store::{EventQuery, EventRecord, Store, StoredEvent, decode, encode},
};

/// The message and the metadata with which an event was recorded.
///
/// The commands of `ServiceBuilder::decide` and the repository of `Postrider::entities` store it. [`Repository::erase`] deletes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Origin {
    /// What the sender has passed to `Postrider::with_metadata`, such as the name of a user. Otherwise null.
    pub metadata: Value,
    /// The type of the message that has caused the event, usually a command.
    pub message_type: Option<String>,
    /// The ID of that message. For a command, it is the idempotency key if the sender has set one.
    pub causation_id: Option<String>,
    /// The [conversation](Context::conversation_id) of that message.
    pub correlation_id: Option<String>,
    /// The ID of the saga, if that message is one of its steps or undos.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saga_id: Option<String>,
}

/// An event of [`Repository::history`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryEntry<E> {
    /// The event, with its version and its time.
    pub recorded: Recorded<E>,
    /// `None` if the event has neither a cause nor metadata.
    pub origin: Option<Origin>,
}

async fn events_with_origins(
    store: &dyn Store,
    stream: &str,
    after: u64,
    max: usize,
) -> Result<Vec<StoredEvent>> {
    let mut query = EventQuery::stream(stream, max).with_after(after);
    query.needs_origins = true;
    store.events(&query).await
}

impl Origin {
    /// Returns the origin of an event, for example in a projection. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn read(store: &Arc<dyn Store>, event: &EventRecord) -> Result<Option<Self>> {
        let after = event.version.saturating_sub(1);
        let stored = events_with_origins(&**store, &event.stream, after, 1).await?.pop();
        // After an erasure, another event can have this version.
        stored.filter(|stored| stored.id == event.id).map_or(Ok(None), |stored| Self::of(&stored))
    }

    pub(super) fn of(event: &EventRecord) -> Result<Option<Self>> {
        event.origin.as_deref().map(decode).transpose()
    }
}

/// What a client knows about the events that its repository saves.
#[derive(Clone)]
pub(super) struct Author {
    pub(super) cause: Option<Context>,
    metadata: Option<Arc<Value>>,
}

impl Author {
    /// Returns the encoded origin of new events, unless it is empty.
    pub(super) fn origin(&self, cause: Option<&Context>) -> Result<Option<Bytes>> {
        let mut origin = Origin::default();
        if let Some(cause) = cause {
            origin.message_type = cause.message().message_type.as_deref().map(str::to_owned);
            origin.causation_id = cause.message_id().map(str::to_owned);
            origin.correlation_id = cause.conversation_id().map(str::to_owned);
            let saga_id = cause.message().headers.get(headers::SAGA_ID);
            origin.saga_id = saga_id.and_then(HeaderValue::as_text).map(str::to_owned);
            if let Ok(command) = cause.command() {
                origin.causation_id = Some(command.id);
                origin.metadata = command.metadata;
            }
        }
        if let Some(metadata) = &self.metadata {
            origin.metadata = Value::clone(metadata);
        }
        (origin != Origin::default()).then(|| encode(&origin).map(Bytes::from)).transpose()
    }
}

impl<A: Aggregate> Repository<A> {
    /// For `Postrider::entities`: stores the [`Origin`] of each new event.
    #[doc(hidden)]
    #[must_use]
    pub fn with_origin(mut self, cause: Option<Context>, metadata: Option<Arc<Value>>) -> Self {
        self.author = Some(Author { cause, metadata });
        self
    }

    /// Returns the events of an entity after the version `after`, at most `max`, each with its origin. Pass 0 for the first
    /// events. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub async fn history(
        &self,
        id: &str,
        after: u64,
        max: usize,
    ) -> Result<Vec<HistoryEntry<A::Event>>> {
        let events = events_with_origins(&*self.store, &A::stream(id), after, max).await?;
        let mut decoder = Decoder::new(&*self.store, &self.tolerance);
        let mut entries = Vec::with_capacity(events.len());
        for mut stored in events {
            let origin = Origin::of(&stored)?;
            stored.record.origin = None;
            entries.push(HistoryEntry { recorded: decoder.recorded(stored).await?, origin });
        }
        Ok(entries)
    }
}
