use bytes::Bytes;
use postrider_core::{Envelope, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use crate::store::{
    Changes, Expected, Item, ItemChange, ItemQuery, Lane, OutboxMessage, QueuedMessage, Store,
    Tenant, decode, decode_envelope, encode, kinds::UNPUBLISHED_MESSAGE,
};

/// The number of messages that are read at once.
const PAGE: usize = 100;

/// A message that the [`OutboxRelay`](super::OutboxRelay) could not publish. It waits in the store for an operator.
/// In a shell, use `postrider messages`.
///
/// # Example: publish all messages again
///
/// ```
/// use postrider::{Result, outbox::UnpublishedMessage, store::{InMemoryStore, Store}};
///
/// async fn publish_again(store: &dyn Store) -> Result<()> {
///     for message in UnpublishedMessage::list(store, 0, 1_000).await? {
///         println!("{}: {}", message.id, message.reason);
///         message.publish(store).await?;
///     }
///     Ok(())
/// }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<()> { publish_again(&InMemoryStore::default()).await }
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnpublishedMessage {
    /// The ID that the message had in the outbox.
    #[serde(skip)]
    pub id: u64,
    /// The error of the last attempt.
    pub reason: String,
    /// The key of the message in the outbox.
    pub key: String,
    data: Bytes,
    /// The version of the item.
    #[serde(skip)]
    version: u64,
}

impl UnpublishedMessage {
    /// Returns the changes that store a message.
    pub(super) fn store(queued: QueuedMessage, error: &Error) -> Result<Changes> {
        let OutboxMessage { id, key, data } = queued.message;
        let data = encode(&Self { id, reason: error.to_string(), key, data, version: 0 })?;
        let item = ItemChange::put(UNPUBLISHED_MESSAGE, item_key(id), data);
        Ok(Changes::new().item(item.in_lane(Lane::new(queued.tenant, ""))))
    }

    fn read(item: &Item) -> Self {
        let (id, version) = (item.key.parse().unwrap_or_default(), item.version);
        let stored = decode(&item.data).unwrap_or_else(|error| {
            let reason = error.to_string();
            Self { id, reason, key: String::new(), data: Bytes::new(), version }
        });
        Self { id, version, ..stored }
    }

    /// Returns the unpublished messages with an ID above `after`, in the order of their IDs, at most `max`. One that cannot
    /// be read has that as its reason, and can only be discarded.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn list(store: &dyn Store, after: u64, max: usize) -> Result<Vec<Self>> {
        let query = ItemQuery::new(UNPUBLISHED_MESSAGE, max).with_after(item_key(after));
        Ok(store.items(&query).await?.iter().map(Self::read).collect())
    }

    /// Returns the unpublished message with this ID. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn find(store: &dyn Store, id: u64) -> Result<Option<Self>> {
        Ok(store.item(UNPUBLISHED_MESSAGE, &item_key(id)).await?.as_ref().map(Self::read))
    }

    /// Returns the IDs of all unpublished messages. Read them before you publish the first: a message that fails again gets
    /// a new ID, and would be published without end. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn ids(store: &dyn Store) -> Result<Vec<u64>> {
        let mut ids = Vec::new();
        loop {
            let page = Self::list(store, ids.last().copied().unwrap_or_default(), PAGE).await?;
            ids.extend(page.iter().map(|message| message.id));
            if page.len() < PAGE {
                return Ok(ids);
            }
        }
    }

    /// [Publishes](Self::publish) the messages with these IDs in order, and returns their number. If the future is dropped,
    /// only some are published.
    ///
    /// # Errors
    ///
    /// The last error, with the number of published messages. It continues after an error that concerns only one message,
    /// such as [`ErrorKind::NotFound`] for an unknown ID.
    pub async fn publish_all(store: &dyn Store, ids: &[u64]) -> Result<u64> {
        Repair::Publish.apply(store, ids).await
    }

    /// As [`publish_all`](Self::publish_all), but [discards](Self::discard) the messages.
    ///
    /// # Errors
    ///
    /// As [`publish_all`](Self::publish_all).
    pub async fn discard_all(store: &dyn Store, ids: &[u64]) -> Result<u64> {
        Repair::Discard.apply(store, ids).await
    }

    /// Decodes the message and its address.
    ///
    /// # Errors
    ///
    /// As [`OutboxMessage::envelope`].
    pub fn envelope(&self) -> Result<Envelope> {
        decode_envelope(&self.data)
    }

    /// Returns the message to the end of the outbox. Cancellation safe: the message is either unpublished or in the outbox.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](postrider_core::ErrorKind::Conflict) if the message was published or discarded since it was listed
    /// - the errors of [`envelope`](Self::envelope) and of the store. The message is then still unpublished
    pub async fn publish(&self, store: &dyn Store) -> Result<()> {
        let changes = self.deletion().publish(&self.key, self.envelope()?);
        let lane = store.lane(UNPUBLISHED_MESSAGE, &item_key(self.id)).await?;
        store.commit(changes.for_tenant(&lane.tenant)).await
    }

    /// Deletes the message. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Conflict`](postrider_core::ErrorKind::Conflict) if the message was published or discarded since it was listed, and
    /// the errors of the store.
    pub async fn discard(&self, store: &dyn Store) -> Result<()> {
        store.commit(self.deletion()).await
    }

    /// Returns those of `ids` that belong to a tenant. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn of_tenant(store: &dyn Store, ids: Vec<u64>, tenant: &Tenant) -> Result<Vec<u64>> {
        let mut own = Vec::new();
        for id in ids {
            let lane = store.lane(UNPUBLISHED_MESSAGE, &item_key(id)).await?;
            own.extend((lane.tenant == *tenant).then_some(id));
        }
        Ok(own)
    }

    fn deletion(&self) -> Changes {
        let item = ItemChange::delete(UNPUBLISHED_MESSAGE, item_key(self.id));
        Changes::new().item(item.expect(Expected::Version(self.version)))
    }
}

#[derive(Clone, Copy)]
enum Repair {
    Publish,
    Discard,
}

impl Repair {
    async fn apply(self, store: &dyn Store, ids: &[u64]) -> Result<u64> {
        let (mut count, mut failed) = (0, None);
        for id in ids {
            let Err(error) = self.apply_to(store, *id).await else {
                count += 1;
                continue;
            };
            let is_unavailable = error.is_retryable() && error.kind() != ErrorKind::Conflict;
            failed = Some((id, error));
            if is_unavailable {
                break;
            }
        }
        let Some((id, error)) = failed else { return Ok(count) };
        let (operation, done) = match self {
            Self::Publish => ("publish", "returned to the outbox"),
            Self::Discard => ("discard", "discarded"),
        };
        let reason = format!("{count} of {} {done}; message {id}: {error}", ids.len());
        Err(Error::new(error.kind(), operation, reason))
    }

    async fn apply_to(self, store: &dyn Store, id: u64) -> Result<()> {
        let message = UnpublishedMessage::find(store, id).await?.ok_or_else(|| {
            let reason = "no unpublished message has this ID; see `postrider messages list`";
            Error::new(ErrorKind::NotFound, "find", reason)
        })?;
        match self {
            Self::Publish => message.publish(store).await,
            Self::Discard => message.discard(store).await,
        }
    }
}

fn item_key(id: u64) -> String {
    format!("{id:020}")
}
