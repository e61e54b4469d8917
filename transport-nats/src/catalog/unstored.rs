//! Keeps the records of connections while the storage is full, so that workers can start, stop and take over.
//!
//! A client that cannot store such a record applies it to its view, and publishes it to the other clients. It repeats that until
//! the record is stored.
//!
//! A first worker also needs a new exchange for its exclusive queue. That stays in its own view, so no lasting binding refers to it.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use postrider_core::{ErrorKind, Exchange, Result, sync::lock};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Catalog, FOUND_SILENT, Key, parse};
use crate::{
    link::{Link, unavailable},
    names::{CLIENTS, TOPOLOGY, short_hash},
    record::{ExchangeRecord, Record},
};

/// The rank of an unstored record is this plus its time in microseconds, so it follows all sequence numbers.
pub(super) const FIRST_RANK: u64 = 1 << 62;

const INTERVAL: Duration = Duration::from_millis(500);

/// All clients have received a record after this time.
const SPREAD_TIME: Duration = Duration::from_secs(2);

/// For the deletion of a record that was never stored.
const MAX_REPETITIONS: u32 = 120;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Unstored {
    subject: String,
    /// The sequence number of the message that it replaces, or zero.
    base: u64,
    rank: u64,
    record: Record,
    /// The owner of the replaced record. A deletion does not apply to the next owner of a name.
    former_owner: Option<String>,
    #[serde(skip)]
    repetitions: u32,
}

impl Unstored {
    fn table(&self) -> &'static str {
        if self.subject.split('.').nth(1) == Some(TOPOLOGY) { TOPOLOGY } else { CLIENTS }
    }

    const fn is_deletion(&self) -> bool {
        matches!(self.record, Record::Deleted { .. })
    }
}

fn new_rank(link: &Link) -> u64 {
    FIRST_RANK + link.clock.after(Duration::ZERO).timestamp_micros().unsigned_abs()
}

/// Whether the view has all records before this rank.
pub(crate) fn is_settled(link: &Link, rank: u64) -> bool {
    rank + (SPREAD_TIME.as_micros() as u64) < new_rank(link)
}

impl Catalog {
    fn publish(&self, body: Bytes) {
        self.link.control().send(self.link.names.subject("changed.unstored").into(), body);
    }

    fn share(&self, unstored: &Unstored) {
        if unstored.table() == CLIENTS {
            self.publish(serde_json::json!(unstored).to_string().into());
        }
    }

    /// Keeps a new exchange that the catalog has no room for.
    pub(crate) async fn defer_exchange(&self, wanted: &Exchange) -> Result<()> {
        let subject = self.exchange_key(&wanted.name).1;
        let base = match self.read_one(TOPOLOGY, &subject).await? {
            Some((_, Record::Exchange(_))) => return Ok(()),
            deleted => deleted.map_or(0, |it| it.0),
        };
        // Clients that do this together must agree on the ID, which their bindings have.
        let id = short_hash(&format!("{subject} {base}"));
        self.defer(&subject, base, None, Record::Exchange(ExchangeRecord::new(wanted, id)));
        Ok(())
    }

    pub(crate) fn is_stored(&self, Key(_, subject): &Key) -> bool {
        self.deferred(subject).is_none()
    }

    /// Asks the other clients for their unstored records.
    pub(crate) fn greet(&self) {
        self.publish(Bytes::new());
    }

    /// Returns the record in the message `base`, with the unstored changes of other clients.
    pub(super) fn latest(
        &self,
        subject: &str,
        base: u64,
        stored: Option<Record>,
    ) -> Option<Record> {
        match self.view().records.get(subject) {
            Some((FIRST_RANK.., record)) => Some(record.clone()),
            None if base <= self.applied(CLIENTS).load(Relaxed) => None,
            _ => stored,
        }
    }

    /// Whether storing a consumer would put it before an earlier one, which may be active.
    pub(super) fn would_overtake(&self, subject: &str, record: &Record) -> bool {
        let (Record::Consumer(consumer), view) = (record, self.view()) else { return false };
        let rank = view.records.get(subject).map_or(u64::MAX, |it| it.0);
        view.consumers(&consumer.queue_id).any(|it| (FIRST_RANK..rank).contains(it.0))
    }

    pub(super) fn defer(&self, subject: &str, base: u64, old: Option<&Record>, record: Record) {
        let former_owner = old.and_then(Record::owner).map(str::to_owned);
        let rank = self.view().records.get(subject).map_or_else(|| new_rank(&self.link), |it| it.0);
        let unstored = Unstored {
            subject: subject.to_owned(),
            base,
            rank,
            record,
            former_owner,
            repetitions: 0,
        };
        self.share(&unstored);
        self.apply_unstored(unstored.clone());
        lock(&self.unstored).insert(subject.to_owned(), unstored);
    }

    /// Returns the sequence number that a deferred record replaces, and the record.
    pub(super) fn deferred(&self, subject: &str) -> Option<(u64, Record)> {
        lock(&self.unstored).get(subject).map(|it| (it.base, it.record.clone()))
    }

    fn apply_unstored(&self, Unstored { subject, base, rank, record, .. }: Unstored) {
        let mut view = self.view();
        if view.records.get(&subject).is_some_and(|it| (base + 1..FIRST_RANK).contains(&it.0)) {
            return;
        }
        if self.ends_own(&view, &subject, &record) {
            return self.link.loss.set(FOUND_SILENT);
        }
        self.note_change(&view, &subject, &record);
        view.apply(&self.link.names, subject, rank, record);
        self.changes.send_replace(());
    }

    pub(super) async fn receive_unstored(&self, body: &[u8]) -> Result<()> {
        let Ok(unstored) = serde_json::from_slice::<Unstored>(body) else {
            self.greeted.notify_one();
            return Ok(());
        };
        let (subject, own) = (&unstored.subject, &*self.link.id);
        let is_known = match (&unstored.record, self.view().records.get(subject)) {
            (Record::Deleted { by }, known) => {
                by == own || known.is_none_or(|it| it.1.owner() != unstored.former_owner.as_deref())
            }
            (record, known) => {
                record.owner() == Some(own) || known.is_some_and(|it| it.1 == *record)
            }
        };
        if is_known {
            return Ok(());
        }
        // It may have been stored and deleted since it was published.
        let applied = self.applied(CLIENTS).load(Relaxed);
        let stored = self.link.last(&self.link.names.stream(CLIENTS), subject).await?;
        if stored.is_none_or(|it| it.sequence == unstored.base)
            && applied == self.applied(CLIENTS).load(Relaxed)
        {
            lock(&self.unstored).retain(|own, it| own != subject || !it.is_deletion());
            self.apply_unstored(unstored);
        }
        Ok(())
    }

    pub(crate) async fn store_deferred(&self) -> Result<()> {
        loop {
            let _elapsed = timeout(INTERVAL, self.greeted.notified()).await;
            let _storing = self.storing.lock().await;
            lock(&self.unstored).retain(|_, it| {
                it.repetitions = it.repetitions.saturating_add(1);
                !it.is_deletion() || it.base > 0 || it.repetitions < MAX_REPETITIONS
            });
            let mut all: Vec<_> = lock(&self.unstored).values().cloned().collect();
            all.sort_by_key(|it| it.rank);
            all.iter().for_each(|it| self.share(it));
            for unstored in all {
                match self.store(&unstored).await {
                    Ok(true) => drop(lock(&self.unstored).remove(&unstored.subject)),
                    Ok(false) => {}
                    Err(error) if error.kind() == ErrorKind::Rejected => break,
                    Err(error) => return Err(error),
                }
            }
        }
    }

    /// Returns whether it needs no further attempt.
    async fn store(&self, unstored: &Unstored) -> Result<bool> {
        let (Unstored { subject, base, record, .. }, table) = (unstored, unstored.table());
        if self.would_overtake(subject, record) {
            return Ok(false);
        }
        let stored = self.link.last(&self.link.names.stream(table), subject).await?;
        let is_done = match stored {
            Some(newer) if newer.sequence != *base => {
                if !unstored.is_deletion() && parse(subject, &newer.body)? != *record {
                    return Err(unavailable(format!("another client has taken over {subject}")));
                }
                true
            }
            stored => self.write(subject, stored.map_or(0, |it| it.sequence), record).await?,
        };
        self.refresh_table(table).await.map(|()| is_done)
    }
}
