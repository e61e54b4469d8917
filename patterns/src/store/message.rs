use bytes::Bytes;
use postrider_core::{Envelope, Result};

use super::{Tenant, envelope::decode_envelope};

/// A message that waits in the outbox.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::exhaustive_structs)] // Stores create it.
pub struct OutboxMessage {
    /// Increases with each message.
    pub id: u64,
    /// Messages with the same key are published in order.
    pub key: String,
    /// The message and its address, as [`encode_envelope`](super::encode_envelope) has encoded them.
    pub data: Bytes,
}

impl OutboxMessage {
    /// Decodes the message and its address.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](postrider_core::ErrorKind::Invalid) if the data is damaged, or uses features of a newer
    /// version.
    pub fn envelope(&self) -> Result<Envelope> {
        decode_envelope(&self.data)
    }
}

/// Selects messages of the outbox, for [`Store::outbox`](super::Store::outbox).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxQuery {
    /// The messages must belong to one of these tenants. `None` selects those of all.
    pub tenants: Option<Vec<Tenant>>,
    /// The key of the messages. Default: any.
    pub key: Option<String>,
    /// Messages with these keys are not selected. Default: none.
    pub except_keys: Vec<String>,
    /// The IDs must be above this one. Default: 0.
    pub after: u64,
    /// The maximum number of messages.
    pub max: usize,
    /// The page ends with the message that brings the size of its data to this many bytes. Default: no limit.
    pub max_bytes: usize,
}

impl OutboxQuery {
    /// Selects the first `max` messages of these tenants.
    pub fn new(tenants: impl Into<Vec<Tenant>>, max: usize) -> Self {
        Self { tenants: Some(tenants.into()), ..Self::all(max) }
    }

    /// Selects the first `max` messages of all tenants.
    #[must_use]
    pub const fn all(max: usize) -> Self {
        Self {
            tenants: None,
            key: None,
            except_keys: Vec::new(),
            after: 0,
            max,
            max_bytes: usize::MAX,
        }
    }

    /// Sets [`key`](Self::key).
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets [`except_keys`](Self::except_keys).
    #[must_use]
    pub fn except(mut self, keys: impl Into<Vec<String>>) -> Self {
        self.except_keys = keys.into();
        self
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub const fn with_after(mut self, id: u64) -> Self {
        self.after = id;
        self
    }

    /// Whether a page has reached a limit of this query, so that more messages may follow.
    pub(crate) fn is_full(&self, page: &[QueuedMessage]) -> bool {
        let sizes = page.iter().map(|queued| queued.message.data.len());
        super::pages::is_full(sizes, self.max, self.max_bytes)
    }

    pub(super) fn selects(&self, tenant: &Tenant, key: &str) -> bool {
        self.tenants.as_ref().is_none_or(|tenants| tenants.contains(tenant))
            && self.key.as_ref().is_none_or(|selected| selected == key)
            && !self.except_keys.iter().any(|except| except == key)
    }
}

/// A message with its place in the outbox.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct QueuedMessage {
    /// The message.
    pub message: OutboxMessage,
    /// The tenant that owns the message.
    pub tenant: Tenant,
    /// The ID of the message that must be published before this one, if it is still in the outbox: the last earlier one
    /// with the same key, except those of another tenant. Messages without a tenant are in order with those of all tenants.
    ///
    /// It may be one that the query does not select, for example because it was committed after a later ID was read.
    pub previous: Option<u64>,
}

impl QueuedMessage {
    /// Creates a message, for implementations of a store.
    #[must_use]
    pub const fn new(message: OutboxMessage, tenant: Tenant, previous: Option<u64>) -> Self {
        Self { message, tenant, previous }
    }
}
