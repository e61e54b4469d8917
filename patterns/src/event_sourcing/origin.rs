//! The author and the cause of each event.
//!
//! The record of an event has no field for this, so each event has an item beside it.

use std::{borrow::Cow, sync::Arc};

use futures_util::future::try_join_all;
use postrider_core::{ErrorKind, HeaderValue, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{Aggregate, Recorded, Repository, recorded::decode as decode_event};
use crate::{
    consumer::Context,
    message::{derived_id, headers},
    store::{
        Changes, EventQuery, EventRecord, Expected, Item, ItemChange, ItemQuery, Store, decode,
        encode, kinds::EVENT_ORIGIN, visit_items,
    },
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

#[derive(Serialize, Deserialize)]
struct Record<'a> {
    /// An origin can outlast the erasure of its event for a moment, and the version may then be that of another event.
    event_id: Uuid,
    origin: Cow<'a, Origin>,
}

fn key_prefix(stream: &str) -> String {
    format!("{}/", derived_id([stream.as_bytes()]).simple())
}

fn key(event: &EventRecord) -> String {
    format!("{}{}", key_prefix(&event.stream), event.version)
}

impl Origin {
    /// Returns the origin of an event, for example in a projection. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn read(store: &Arc<dyn Store>, event: &EventRecord) -> Result<Option<Self>> {
        let Some(item) = store.item(EVENT_ORIGIN, &key(event)).await? else { return Ok(None) };
        let record: Record<'_> = decode(&item.data)?;
        Ok((record.event_id == event.id).then(|| record.origin.into_owned()))
    }

    /// Returns those of a stream.
    pub(super) async fn deletions(store: &dyn Store, stream: &str) -> Result<Vec<Deletion>> {
        let mut deletions = Vec::new();
        let query = ItemQuery::new(EVENT_ORIGIN, 0).with_prefix(key_prefix(stream));
        visit_items(store, query, |item| deletions.push(Deletion::of(item))).await?;
        Ok(deletions)
    }

    /// Deletes those that a writer has added just before the erasure of a stream.
    pub(super) async fn delete_rest(store: &dyn Store, stream: &str) -> Result<()> {
        for rest in Self::deletions(store, stream).await? {
            let version: u64 =
                rest.key.rsplit('/').next().and_then(|it| it.parse().ok()).unwrap_or(1);
            let query = EventQuery::stream(stream, 1).with_after(version.saturating_sub(1));
            // The ID of the entity may be in use again.
            if store.events(&query).await?.pop().is_none_or(|event| Some(event.id) != rest.event_id)
            {
                rest.commit(store).await?;
            }
        }
        Ok(())
    }
}

/// A stored origin, without its contents.
pub(super) struct Deletion {
    key: String,
    version: u64,
    event_id: Option<Uuid>,
}

impl Deletion {
    fn of(item: Item) -> Self {
        let event_id = decode::<Record<'_>>(&item.data).ok().map(|record| record.event_id);
        Self { key: item.key, version: item.version, event_id }
    }

    async fn commit(self, store: &dyn Store) -> Result<()> {
        let unchanged = Expected::Version(self.version);
        match store.commit(Changes::new().item(ItemChange::from(self).expect(unchanged))).await {
            // It is that of a new event now.
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(()),
            deleted => deleted,
        }
    }
}

impl From<Deletion> for ItemChange {
    fn from(deletion: Deletion) -> Self {
        Self::delete(EVENT_ORIGIN, deletion.key)
    }
}

/// What a client knows about the events that its repository saves.
#[derive(Clone)]
pub(super) struct Author {
    pub(super) cause: Option<Context>,
    metadata: Option<Arc<Value>>,
}

impl Author {
    pub(super) fn origins(
        &self,
        events: &[EventRecord],
        cause: Option<&Context>,
    ) -> Result<Changes> {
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
        if origin == Origin::default() {
            return Ok(Changes::new());
        }
        events.iter().try_fold(Changes::new(), |changes, event| {
            let record = Record { event_id: event.id, origin: Cow::Borrowed(&origin) };
            Ok(changes.item(ItemChange::put(EVENT_ORIGIN, key(event), encode(&record)?)))
        })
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
        let events =
            self.store.events(&EventQuery::stream(A::stream(id), max).with_after(after)).await?;
        let origins =
            try_join_all(events.iter().map(|event| Origin::read(&self.store, event))).await?;
        let entries = events.into_iter().zip(origins).map(|(stored, origin)| {
            let event = decode_event(&stored, &self.tolerance)?;
            Ok(HistoryEntry { recorded: Recorded { event, stored }, origin })
        });
        entries.collect()
    }
}
