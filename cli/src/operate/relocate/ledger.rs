//! Records in the new store which messages the broker has confirmed, because the file must stay as it is.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use postrider::{
    Changes, Store,
    core::{Env, QueueInfo},
    store::{ItemChange, ItemQuery},
};
use serde::{Deserialize, Serialize};

use super::{digest, inspection::fingerprint, reader::Found};
use crate::Result;

/// A hash of the name of a queue is the key of its [`Record`]. With a `/` and a number, it is that of a batch of entries.
const KIND: &str = "postrider.move_queue";

/// After a failure, at most one batch is published again.
pub(super) const BATCH: usize = 500;

const ENTRY_BYTES: usize = 40;
const PAGE: usize = 100;

/// A delayed message is in its queue at most this long after its time, in milliseconds.
const MAX_LATENESS: i64 = 60_000;

/// A message that expires within this time may be gone from a count, in milliseconds.
const COUNTING_TIME: i64 = 5_000;

/// In milliseconds since 1970.
pub(super) fn now() -> i64 {
    Env::system().timestamp().timestamp_millis()
}

/// Returns the number of messages that a broker reports.
pub(super) fn held(info: &QueueInfo) -> u64 {
    info.ready + info.unsettled.unwrap_or(0) + info.delayed.unwrap_or(0)
}

/// A confirmed message. Its times are in milliseconds since 1970.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    /// Zero without a delay.
    pub(super) due: i64,
    pub(super) expires: i64,
    pub(super) fingerprint: u64,
    /// Whether the user has said that the broker need not have it. It is not stored.
    pub(super) is_skipped: bool,
}

impl Entry {
    pub(super) fn of(Found { queue, envelope, .. }: &Found<'_>) -> Self {
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let start = now().saturating_add(millis(envelope.delay));
        let ttl = envelope.message.ttl.into_iter().chain(queue.message_ttl).min();
        Self {
            due: if envelope.delay.is_zero() { 0 } else { start },
            expires: ttl.map_or(i64::MAX, |ttl| start.saturating_add(millis(ttl))),
            fingerprint: fingerprint(&envelope.message),
            is_skipped: false,
        }
    }

    const fn must_exist(&self, now: i64) -> bool {
        !self.is_skipped && self.expires > now + COUNTING_TIME
    }

    const fn is_in_count(&self, info: &QueueInfo, now: i64) -> bool {
        info.delayed.is_some() || self.due < now - MAX_LATENESS
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) queue: String,
    /// Its URL, without the password.
    pub(super) broker: String,
    /// Whether the queue had other messages before the first copy.
    pub(super) was_used: bool,
    /// The messages that the queue had beyond the entries, such as repeated ones. They would hide missing ones in a count.
    pub(super) surplus: u64,
    /// The messages that were published, even without a confirm.
    pub(super) sent: u64,
}

/// The copies in one queue.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) record: Record,
    pub(super) entries: HashMap<u128, Entry>,
    /// Whether a consumer was seen, so that a count shows nothing.
    pub(super) is_consumed: bool,
    batches: usize,
}

/// By the names of their queues.
pub(super) type Ledgers = BTreeMap<String, Ledger>;

impl Ledger {
    pub(super) fn new(queue: &str, broker: &str) -> Self {
        let record =
            Record { queue: queue.to_owned(), broker: broker.to_owned(), ..Record::default() };
        Self { record, ..Self::default() }
    }

    pub(super) async fn read_all(store: &dyn Store) -> Result<Ledgers> {
        let mut all: Vec<Self> = Vec::new();
        let mut query = ItemQuery::new(KIND, PAGE);
        loop {
            let page = store.items(&query).await?;
            for item in &page {
                match all.last_mut().filter(|_| item.key.contains('/')) {
                    Some(ledger) => ledger.decode_batch(&item.data)?,
                    None => all.push(Self {
                        record: serde_json::from_slice(&item.data)?,
                        ..Self::default()
                    }),
                }
            }
            let Some(last) = page.get(PAGE - 1) else {
                return Ok(all.into_iter().map(|it| (it.record.queue.clone(), it)).collect());
            };
            query.after.clone_from(&last.key);
        }
    }

    fn decode_batch(&mut self, data: &[u8]) -> Result<()> {
        for bytes in data.as_chunks::<ENTRY_BYTES>().0 {
            let due = i64::from_le_bytes(bytes[16..24].try_into()?);
            let expires = i64::from_le_bytes(bytes[24..32].try_into()?);
            let fingerprint = u64::from_le_bytes(bytes[32..].try_into()?);
            let id = u128::from_le_bytes(bytes[..16].try_into()?);
            self.entries.insert(id, Entry { due, expires, fingerprint, is_skipped: false });
        }
        self.batches += 1;
        Ok(())
    }

    fn key(&self) -> String {
        format!("{:032x}", digest(blake3::Hasher::new().update(self.record.queue.as_bytes())))
    }

    fn batch_key(&self, number: usize) -> String {
        format!("{}/{number}", self.key())
    }

    fn put_record(&self) -> Result<ItemChange> {
        Ok(ItemChange::put(KIND, self.key(), serde_json::to_vec(&self.record)?))
    }

    fn put_batch(&mut self, entries: &[(u128, Entry)]) -> ItemChange {
        let mut data = Vec::with_capacity(entries.len() * ENTRY_BYTES);
        for (id, Entry { due, expires, fingerprint, .. }) in entries {
            data.extend(id.to_le_bytes());
            data.extend(due.to_le_bytes());
            data.extend(expires.to_le_bytes());
            data.extend(fingerprint.to_le_bytes());
        }
        self.batches += 1;
        ItemChange::put(KIND, self.batch_key(self.batches - 1), data)
    }

    /// Call it before the messages are published.
    pub(super) async fn announce(&mut self, store: &dyn Store, messages: usize) -> Result<()> {
        self.record.sent += messages as u64;
        Ok(store.commit(Changes::new().item(self.put_record()?)).await?)
    }

    pub(super) async fn add(&mut self, store: &dyn Store, entries: &[(u128, Entry)]) -> Result<()> {
        self.entries.extend(entries.iter().copied());
        Ok(store.commit(Changes::new().item(self.put_batch(entries))).await?)
    }

    /// Replaces all that is stored about the queue.
    pub(super) async fn rewrite(&mut self, store: &dyn Store) -> Result<()> {
        let old_batches = std::mem::take(&mut self.batches);
        let entries: Vec<_> = self.entries.iter().map(|(id, entry)| (*id, *entry)).collect();
        let mut changes = Changes::new().item(self.put_record()?);
        for batch in entries.chunks(BATCH) {
            changes = changes.item(self.put_batch(batch));
        }
        for number in self.batches..old_batches {
            changes = changes.item(ItemChange::delete(KIND, self.batch_key(number)));
        }
        Ok(store.commit(changes).await?)
    }

    /// Returns how many copies `info` must count.
    pub(super) fn countable(&self, info: &QueueInfo) -> u64 {
        let now = now();
        self.entries.values().filter(|it| it.must_exist(now) && it.is_in_count(info, now)).count()
            as u64
    }

    /// Returns the number of delayed copies that this broker does not count.
    pub(super) fn uncountable(&self, info: &QueueInfo) -> u64 {
        let now = now();
        self.entries.values().filter(|it| it.must_exist(now) && !it.is_in_count(info, now)).count()
            as u64
    }

    /// Returns how many messages the queue lacks at least.
    pub(super) fn shortage(&self, info: &QueueInfo) -> u64 {
        let countable = self.countable(info);
        (countable + self.record.surplus).saturating_sub(held(info)).min(countable)
    }
}
