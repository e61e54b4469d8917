use std::borrow::Cow;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Error, ErrorKind, MAX_DELAY, Result};
use uuid::Uuid;

use super::{EventRecord, IndexKeys, Lane, Tenant, step_saves};
use crate::background::{CommitCount, turn::allow_effect};

/// The maximum size of a key, of a kind, and of the name of a journal. An index row of PostgreSQL has at most 2,704 bytes.
pub const MAX_KEY_BYTES: usize = 1_024;

/// The number of items that background work changes in one commit. With more, PostgreSQL takes a slower path.
pub(crate) const BATCH: usize = 200;

/// Changes that a [`Store`](super::Store) commits together, in the order of the fields.
///
/// # Example
///
/// ```
/// use postrider::store::{Changes, Expected, ItemChange};
///
/// let changes = Changes::new()
///     .append("orders/7", 1, "created")
///     .item(ItemChange::put("order", "7", "open").expect(Expected::Absent));
/// assert!(!changes.is_empty());
/// ```
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Changes {
    /// Streams of events, and the version that each must have. A stream without events has the version 0.
    pub expected_streams: Vec<(String, u64)>,
    /// Items that must have a version before the commit, which leaves them as they are.
    pub expected_items: Vec<ExpectedItem>,
    /// New events, in order.
    pub events: Vec<EventRecord>,
    /// Streams to delete with all their events. Their next event has the version 1, and the positions are not used again.
    pub erased_streams: Vec<String>,
    /// New journal entries, in order.
    pub appends: Vec<Append>,
    /// Journals to delete.
    pub deleted_journals: Vec<String>,
    /// Changes of items, in order.
    pub items: Vec<ItemChange>,
    /// New messages of the outbox, in order.
    pub messages: Vec<NewMessage>,
    /// IDs of published messages, to be deleted from the outbox.
    pub published: Vec<u64>,
}

/// An item that a commit [depends on](Changes::expect_item). Until that commit ends, the store must let nothing change it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpectedItem {
    /// The kind of the item.
    pub kind: String,
    /// The key of the item.
    pub key: String,
    /// The version that it must have.
    pub version: u64,
}

impl ExpectedItem {
    /// As [`ItemChange::check_version`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Conflict`] if the version is not the expected one.
    pub fn check_version(&self, found: Option<u64>) -> Result<()> {
        Expected::Version(self.version).check(&self.kind, &self.key, found)
    }
}

/// A new entry of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Append {
    /// The name of the journal.
    pub journal: String,
    /// The number of the entry. It must follow the last entry of the journal. The first entry has the number 1.
    pub number: u64,
    /// The contents.
    pub data: Bytes,
}

impl Append {
    /// Checks the number, for implementations of a store. `next` is the number that follows the last entry.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Conflict`] if the numbers differ.
    pub fn check_number(&self, next: u64) -> Result<()> {
        if self.number == next {
            return Ok(());
        }
        let reason = format!("the next entry of the journal is {next}, not {}", self.number);
        Err(conflict(reason).with_context("journal", &self.journal))
    }
}

/// A change of one item.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemChange {
    /// The kind of the item, for example `saga`.
    pub kind: String,
    /// Identifies the item among those of its kind.
    pub key: String,
    /// The version that the item must have.
    pub expected: Expected,
    /// The new contents. `None` deletes the item.
    pub data: Option<Bytes>,
    /// From when on [`Store::claim_in`](super::Store::claim_in) returns the item. Default: never.
    pub due: Option<DateTime<Utc>>,
    /// The owner, as if it had claimed the item. Default: none.
    pub owner: Option<Uuid>,
    /// The lane in which [`Store::claim_in`](super::Store::claim_in) finds the item. Default: the item stays in its lane.
    pub lane: Option<Lane>,
    /// The keys by which [`Store::search`](super::Store::search) finds the item. They replace all of its earlier ones. Claims and
    /// renewals keep them. Default: none.
    pub index_keys: IndexKeys,
    /// Whether a client changes an owned item, so that the owner needs a wake-up.
    pub(crate) wakes_owner: bool,
}

impl ItemChange {
    /// Writes an item.
    pub fn put(kind: impl Into<String>, key: impl Into<String>, data: impl Into<Bytes>) -> Self {
        Self { data: Some(data.into()), ..Self::delete(kind, key) }
    }

    /// Deletes an item.
    pub fn delete(kind: impl Into<String>, key: impl Into<String>) -> Self {
        let (kind, key, expected) = (kind.into(), key.into(), Expected::Any);
        let index_keys = IndexKeys::default();
        Self {
            kind,
            key,
            expected,
            data: None,
            due: None,
            owner: None,
            lane: None,
            index_keys,
            wakes_owner: false,
        }
    }

    /// Sets the [expected](Self::expected) version. Default: [`Expected::Any`].
    #[must_use]
    pub const fn expect(mut self, expected: Expected) -> Self {
        self.expected = expected;
        self
    }

    /// Checks the [expected](Self::expected) version, for implementations of a store. `found` is `None` if the item does
    /// not exist.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Conflict`] if the version is not the expected one.
    pub fn check_version(&self, found: Option<u64>) -> Result<()> {
        self.expected.check(&self.kind, &self.key, found)
    }

    /// Sets [`due`](Self::due).
    #[must_use]
    pub const fn due_at(mut self, time: DateTime<Utc>) -> Self {
        self.due = Some(time);
        self
    }

    /// Sets [`owner`](Self::owner).
    #[must_use]
    pub const fn owned_by(mut self, owner: Uuid) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Sets [`index_keys`](Self::index_keys).
    #[must_use]
    pub fn indexed_by(mut self, keys: IndexKeys) -> Self {
        self.index_keys = keys;
        self
    }

    /// Sets [`lane`](Self::lane).
    #[must_use]
    pub fn in_lane(mut self, lane: Lane) -> Self {
        self.lane = Some(lane);
        self
    }
}

/// The version that an item must have for a change to succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// The item may have any version, or not exist.
    Any,
    /// The item must not exist.
    Absent,
    /// The item must have this version. Each change increases it by 1, from 1 for a new item.
    Version(u64),
}

impl Expected {
    fn check(self, kind: &str, key: &str, found: Option<u64>) -> Result<()> {
        let is_expected = match self {
            Self::Any => true,
            Self::Absent => found.is_none(),
            Self::Version(expected) => found == Some(expected),
        };
        if is_expected {
            return Ok(());
        }
        let found = found.map_or("absent".to_owned(), |version| format!("version {version}"));
        let reason = format!("expected {self:?}, but the item is {found}");
        Err(conflict(reason).with_context("kind", kind).with_context("key", key))
    }
}

/// A message to be published after the commit.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct NewMessage {
    /// Messages with the same key are published in order.
    pub key: String,
    /// The message and its address.
    pub envelope: Envelope,
    /// The tenant that owns the message. A relay of this tenant publishes it.
    pub tenant: Tenant,
    /// Set for an event whose broker is in the database of the store. The store may then leave it out if no queue would get it.
    #[doc(hidden)]
    pub may_be_left_out: bool,
}

impl NewMessage {
    pub(super) const fn new(key: String, envelope: Envelope, tenant: Tenant) -> Self {
        Self { key, envelope, tenant, may_be_left_out: false }
    }
}

impl Changes {
    /// Creates an empty set of changes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds other changes to the end.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        let Self {
            expected_streams,
            expected_items,
            events,
            erased_streams,
            appends,
            deleted_journals,
            items,
            messages,
            published,
        } = other;
        self.expected_streams.extend(expected_streams);
        self.expected_items.extend(expected_items);
        self.events.extend(events);
        self.erased_streams.extend(erased_streams);
        self.appends.extend(appends);
        self.deleted_journals.extend(deleted_journals);
        self.items.extend(items);
        self.messages.extend(messages);
        self.published.extend(published);
        self
    }

    /// Requires that a stream of events still has this version, or is empty if it is 0, for example because a decision
    /// depends on it. Streams to which events are added need no requirement.
    #[must_use]
    pub fn expect_stream(mut self, stream: impl Into<String>, version: u64) -> Self {
        self.expected_streams.push((stream.into(), version));
        self
    }

    /// Requires that an item still has this version. It costs less than a change, and the version stays the same.
    #[must_use]
    pub fn expect_item(
        mut self,
        kind: impl Into<String>,
        key: impl Into<String>,
        version: u64,
    ) -> Self {
        self.expected_items.push(ExpectedItem { kind: kind.into(), key: key.into(), version });
        self
    }

    /// Adds an event to its stream.
    #[must_use]
    pub fn event(mut self, event: EventRecord) -> Self {
        self.events.push(event);
        self
    }

    /// Deletes a stream with all its events; see [`erased_streams`](Self::erased_streams).
    #[must_use]
    pub fn erase_stream(mut self, stream: impl Into<String>) -> Self {
        self.erased_streams.push(stream.into());
        self
    }

    /// Appends an entry to a journal.
    #[must_use]
    pub fn append(
        mut self,
        journal: impl Into<String>,
        number: u64,
        data: impl Into<Bytes>,
    ) -> Self {
        self.appends.push(Append { journal: journal.into(), number, data: data.into() });
        self
    }

    /// Deletes a journal with all its entries.
    #[must_use]
    pub fn delete_journal(mut self, journal: impl Into<String>) -> Self {
        self.deleted_journals.push(journal.into());
        self
    }

    /// Changes an item.
    #[must_use]
    pub fn item(mut self, change: ItemChange) -> Self {
        self.items.push(change);
        self
    }

    /// Adds a message to the outbox. Messages with the same key are published in order.
    ///
    /// If programs on several virtual hosts use the store, also call [`for_tenant`](Self::for_tenant).
    #[must_use]
    pub fn publish(mut self, key: impl Into<String>, envelope: Envelope) -> Self {
        self.messages.push(NewMessage::new(key.into(), envelope, Tenant::default()));
        self
    }

    /// Gives the messages that have no tenant yet to this one, so that only its relay publishes them.
    #[must_use]
    pub fn for_tenant(mut self, tenant: &Tenant) -> Self {
        for message in self.messages.iter_mut().filter(|message| message.tenant.is_none()) {
            message.tenant = tenant.clone();
        }
        self
    }

    /// Whether there is nothing to commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns what a store must write for these changes. Each commit begins with this call, in the task of its caller.
    ///
    /// In a step of a saga, it adds an item which shows to the undo that the step has saved data.
    ///
    /// # Errors
    ///
    /// Those of [`check`](Self::check). Also [`ErrorKind::Invalid`] in the undo of a step that has saved nothing.
    pub fn prepared(&self) -> Result<Cow<'_, Self>> {
        self.check()?;
        step_saves::before_commit(self)
    }

    /// As [`prepared`](Self::prepared), without a copy.
    ///
    /// # Errors
    ///
    /// As [`prepared`](Self::prepared).
    pub fn into_prepared(self) -> Result<Self> {
        Ok(match self.prepared()? {
            Cow::Owned(marked) => marked,
            Cow::Borrowed(_) => self,
        })
    }

    /// Checks the limits that all stores share.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a key, a kind, an event type, or the name of a stream or journal exceeds [`MAX_KEY_BYTES`] or contains a NUL
    /// character, or if an address, a message or a delay is invalid. Also if a saga function commits outside of its steps.
    pub fn check(&self) -> Result<()> {
        // Each commit of a store begins with this check.
        CommitCount::note_commit();
        allow_effect("commit")?;
        let streams = self.expected_streams.iter().map(|(stream, _)| stream);
        let events = self.events.iter().flat_map(|event| [&event.stream, &event.event_type]);
        let journals = self.appends.iter().map(|append| &append.journal);
        let items = self.items.iter().flat_map(|item| [&item.kind, &item.key]);
        let expected = self.expected_items.iter().flat_map(|item| [&item.kind, &item.key]);
        let keys = self.messages.iter().map(|message| &message.key);
        let lanes = self.items.iter().filter_map(|item| item.lane.as_ref());
        let lanes = lanes.flat_map(|lane| [lane.tenant.as_str(), &lane.name]);
        let tenants = self.messages.iter().map(|message| message.tenant.as_str());
        lanes.chain(tenants).try_for_each(check_key)?;
        streams
            .chain(events)
            .chain(&self.erased_streams)
            .chain(journals)
            .chain(&self.deleted_journals)
            .chain(items)
            .chain(expected)
            .chain(keys)
            .try_for_each(|key| check_key(key))?;
        self.messages.iter().try_for_each(|NewMessage { envelope, .. }| {
            envelope.address.check("commit")?;
            if envelope.delay > MAX_DELAY {
                let error = Error::new(ErrorKind::Invalid, "commit", "the delay exceeds 366 days");
                return Err(error.with_context("address", envelope.address.to_string()));
            }
            envelope.message.check("commit")
        })
    }
}

pub(super) fn conflict(reason: String) -> Error {
    Error::new(ErrorKind::Conflict, "commit", reason)
}

fn check_key(key: &str) -> Result<()> {
    let reason = if key.len() > MAX_KEY_BYTES {
        format!("a key has {} bytes; the maximum is {MAX_KEY_BYTES}", key.len())
    } else if key.contains('\0') {
        "a key contains a NUL character, which PostgreSQL cannot store".to_owned()
    } else {
        return Ok(());
    };
    let start = key.chars().take(50).collect::<String>();
    Err(Error::new(ErrorKind::Invalid, "commit", reason)
        .with_context("key", start.escape_debug().to_string()))
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, Message};

    use super::*;

    #[test]
    fn rejects_keys_and_messages_that_no_store_or_broker_accepts() {
        let long = "k".repeat(MAX_KEY_BYTES + 1);
        let publish = |key: &str, queue: &'static str| {
            Changes::new().publish(key, Envelope::new(Address::queue(queue), Message::new("")))
        };
        for invalid in [
            Changes::new().append(long.clone(), 1, ""),
            Changes::new().delete_journal("\0"),
            Changes::new().item(ItemChange::delete(long, "")),
            Changes::new().item(ItemChange::delete("", "a\0")),
            publish("\0", "q"),
            publish("", ""),
        ] {
            let error = invalid.check().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
        }
        let longest = "k".repeat(MAX_KEY_BYTES);
        publish(&longest, "q").append("", 1, "\0").check().unwrap();
    }
}
