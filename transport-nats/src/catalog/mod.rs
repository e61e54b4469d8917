//! The records of queues, exchanges and consumers. Each is the last message of its subject, in one of two streams.
//!
//! The server announces each change, and a client applies it to its [`View`]. Announcements can be late or lost, so a
//! decision that needs the latest state follows a [`Catalog::refresh`].

mod unstored;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use async_nats::{HeaderMap, Message};
use futures_util::{StreamExt, future::try_join_all};
use postrider_core::{Error, ErrorKind, Result, sync::lock};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

pub(crate) use self::unstored::is_settled;
use self::unstored::{FIRST_RANK, Unstored};
use crate::{
    lease,
    link::{Inbox, Link, REQUEST_TIMEOUT, Stored, count, unavailable},
    names::token,
    record::{QueueRecord, Record},
    streams::{self, CLIENTS, StreamInfo, TOPOLOGY},
    view::View,
};

/// A connection that cannot refresh its view ends long before this.
const KEEP_DELETIONS: &str = "5m";

/// The number of concurrent requests that read a long run of records.
const READERS: u64 = 32;

/// After this time without a change, lookups rely on the announcements. They still refresh the view as often.
const QUIET_TIME: Duration = Duration::from_secs(20);

const FOUND_SILENT: &str = "another client has found this connection silent";

/// The place of a record: its stream and its subject.
#[derive(Debug, Clone)]
pub(crate) struct Key(pub(crate) &'static str, pub(crate) String);

#[derive(Debug)]
pub(crate) struct Catalog {
    link: Arc<Link>,
    view: Mutex<View>,
    /// For each stream, the sequence number up to which the view is complete. Changed only under its lock.
    applied: [AtomicU64; 2],
    pub(crate) changes: watch::Sender<()>,
    /// Whether it lacks the queue of a stream, and so perhaps bindings.
    pub(crate) is_incomplete: AtomicBool,
    /// Whether it lacks bindings that an earlier session knew.
    pub(crate) lacks_bindings: AtomicBool,
    /// Whether an exchange was created although the view had it, as after a purge. The old bindings then match nothing.
    is_suspect: AtomicBool,
    /// The latest changes: of consumers by the ID of their queue, and of the topology under the empty one.
    changed: Mutex<HashMap<String, Instant>>,
    refreshed: Mutex<Instant>,
    /// The changes of this client that wait for room, by their subjects.
    unstored: Mutex<HashMap<String, Unstored>>,
    /// Held while one of them is changed or stored.
    storing: tokio::sync::Mutex<()>,
    greeted: Notify,
}

fn parse(subject: &str, body: &[u8]) -> Result<Record> {
    serde_json::from_slice(body).map_err(|error| {
        let why = format!("the record {subject} is unreadable: {error}");
        Error::new(ErrorKind::Unsupported, "JetStream", why)
    })
}

impl Catalog {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        let (unstored, storing, greeted) = Default::default();
        Self {
            changed: Mutex::default(),
            refreshed: Mutex::new(link.env.now()),
            unstored,
            storing,
            greeted,
            link,
            view: Mutex::default(),
            applied: Default::default(),
            changes: watch::Sender::new(()),
            is_incomplete: AtomicBool::new(true),
            lacks_bindings: AtomicBool::new(false),
            is_suspect: AtomicBool::new(false),
        }
    }

    pub(crate) fn view(&self) -> MutexGuard<'_, View> {
        lock(&self.view)
    }

    fn applied(&self, table: &str) -> &AtomicU64 {
        &self.applied[usize::from(table == CLIENTS)]
    }

    pub(crate) fn key(&self, table: &'static str, kind: &str, name: &str) -> Key {
        Key(table, self.link.names.subject(format!("{table}.{kind}.{}", token(name))))
    }

    pub(crate) fn queue_key(&self, queue: &QueueRecord) -> Key {
        self.key(
            if queue.owner.is_some() { CLIENTS } else { TOPOLOGY },
            "queue",
            &queue.arguments.name,
        )
    }

    pub(crate) fn exchange_key(&self, name: &str) -> Key {
        self.key(TOPOLOGY, "exchange", name)
    }

    /// Whether `record` is another client's deletion of a record of this one.
    fn ends_own(&self, view: &View, subject: &str, record: &Record) -> bool {
        let own = &*self.link.id;
        matches!(record, Record::Deleted { by } if by != own)
            && view.records.get(subject).is_some_and(|(_, old)| old.owner() == Some(own))
    }

    /// Call this before `record` is applied.
    fn note_change(&self, view: &View, subject: &str, record: &Record) {
        let id = match view.records.get(subject).map_or(record, |it| &it.1) {
            Record::Consumer(consumer) => consumer.queue_id.clone(),
            Record::Deleted { .. } => return,
            exclusive if exclusive.owner().is_some() => return,
            _ => String::new(),
        };
        let (now, mut changed) = (self.link.env.now(), lock(&self.changed));
        if changed.len() == changed.capacity() {
            changed.retain(|_, at| now <= *at + QUIET_TIME);
        }
        changed.insert(id, now);
    }

    /// Whether a lookup of an exchange, or of the durable queue with this ID, needs no refresh. Idle services make several each second.
    pub(crate) fn is_quiet(&self, queue_id: Option<&str>) -> bool {
        let (now, changed) = (self.link.env.now(), lock(&self.changed));
        let is_old = |id| changed.get(id).is_none_or(|at| now > *at + QUIET_TIME);
        is_old("") && queue_id.is_none_or(is_old) && now < *lock(&self.refreshed) + QUIET_TIME
    }

    /// Applies a run of records at once, because a part of it may lack one that was replaced meanwhile.
    fn apply(&self, table: &str, records: impl IntoIterator<Item = (String, u64, Record)>) {
        let (mut view, applied) = (self.view(), self.applied(table));
        for (subject, sequence, record) in records {
            // The next connection restores its queues from this view.
            if sequence > applied.load(Relaxed) && self.ends_own(&view, &subject, &record) {
                self.link.loss.set(FOUND_SILENT);
            }
            if !self.link.loss.is_set() && applied.fetch_max(sequence, Relaxed) < sequence {
                if let (Record::Exchange(new), Some((_, Record::Exchange(old)))) =
                    (&record, view.records.get(&subject))
                {
                    self.is_suspect.fetch_or(new.id != old.id, Relaxed);
                }
                self.note_change(&view, &subject, &record);
                view.apply(&self.link.names, subject, sequence, record);
                self.changes.send_replace(());
            }
        }
    }

    /// Adds all changes to the view that were confirmed before this call.
    pub(crate) async fn refresh(&self) -> Result<()> {
        tokio::try_join!(self.refresh_table(TOPOLOGY), self.refresh_table(CLIENTS))?;
        *lock(&self.refreshed) = self.link.env.now();
        if self.is_suspect.load(Relaxed) {
            let (stream, has_shrunk) =
                (self.link.names.stream(TOPOLOGY), self.checkpoint(TOPOLOGY));
            if streams::find(&self.link, &stream).await?.is_none_or(|it| has_shrunk(&it)) {
                self.link.loss.set(format!("the stream {stream} was purged"));
            }
            self.is_suspect.store(false, Relaxed);
        }
        if self.link.loss.is_set() { Err(unavailable("the connection is lost")) } else { Ok(()) }
    }

    async fn refresh_table(&self, table: &str) -> Result<()> {
        let stream = self.link.names.stream(table);
        // This answer is smaller than the newest record.
        if self.link.next(&stream, self.applied(table).load(Relaxed) + 1).await?.is_none() {
            return Ok(());
        }
        let newest = self.link.last(&stream, ">").await?.map(|it| it.sequence);
        let from = self.applied(table).load(Relaxed) + 1;
        if newest.is_some_and(|newest| newest < from) {
            return Ok(());
        }
        let end = newest.unwrap_or(from);
        let step = (end - from) / READERS + 1;
        let parts = (0..READERS)
            .map(|part| self.read(&stream, from + part * step, end.min(from + (part + 1) * step)));
        let mut parts = try_join_all(parts).await?;
        // Afterwards, so that it finds the records that were replaced while the others were read.
        parts.push(self.read(&stream, end, u64::MAX).await?);
        let read = |it: Stored| {
            parse(&it.subject, &it.body).map(|record| (it.subject, it.sequence, record))
        };
        self.apply(table, parts.into_iter().flatten().map(read).collect::<Result<Vec<_>>>()?);
        Ok(())
    }

    async fn read(&self, stream: &str, mut from: u64, end: u64) -> Result<Vec<Stored>> {
        let mut found = Vec::new();
        while from < end
            && let Some(next) = self.link.next(stream, from).await?
        {
            from = next.sequence + 1;
            found.extend((from <= end).then_some(next));
        }
        Ok(found)
    }

    /// Applies the announced changes.
    pub(crate) async fn follow(&self, mut announcements: Inbox) -> Result<()> {
        while let Some(Message { subject, headers, payload, .. }) = announcements.next().await {
            let table = match subject.split('.').nth(2) {
                Some(CLIENTS) => CLIENTS,
                Some(TOPOLOGY) => TOPOLOGY,
                Some("alive") => {
                    lease::note_renewal(&self.link, &payload);
                    continue;
                }
                _ => {
                    self.receive_unstored(&payload).await?;
                    continue;
                }
            };
            let sequence =
                headers.and_then(|it| it.get("Nats-Sequence")?.as_str().parse().ok()).unwrap_or(0);
            let (next, subject) =
                (self.applied(table).load(Relaxed) + 1, subject.replacen(".changed.", ".", 1));
            if sequence == next {
                let record = parse(&subject, &payload)?;
                self.apply(table, [(subject, sequence, record)]);
            } else if sequence > next {
                self.refresh_table(table).await?;
            }
        }
        Ok(())
    }

    /// Returns a test for later information about a stream: whether it was purged, or restored from a backup.
    pub(crate) fn checkpoint(&self, table: &str) -> impl Fn(&StreamInfo) -> bool + use<> {
        let view = self.view();
        let records = view
            .records
            .values()
            .filter(|(rank, it)| *rank < FIRST_RANK && it.owner().is_some() == (table == CLIENTS))
            .count();
        let applied = self.applied(table).load(Relaxed);
        // A deletion leaves a message for minutes, so the stream never has fewer.
        move |info| {
            count(&info.0["state"]["last_seq"]) < applied
                || count(&info.0["state"]["messages"]) < records as u64
        }
    }

    /// Changes a record atomically, and returns the result. `change` must be idempotent. The view may not have the result yet.
    pub(crate) async fn update(
        &self,
        Key(table, subject): &Key,
        mut change: impl FnMut(&mut Option<Record>) + Send,
    ) -> Result<Option<Record>> {
        let (link, deadline) = (&self.link, self.link.env.deadline(REQUEST_TIMEOUT));
        while link.env.now() < deadline {
            let _storing = match self.deferred(subject) {
                Some(_) => Some(self.storing.lock().await),
                None => None,
            };
            let deferred = self.deferred(subject);
            let is_deferred = deferred.is_some();
            let found = match deferred {
                Some(found) => Some(found),
                None => self.read_one(table, subject).await?,
            };
            let base = found.as_ref().map_or(0, |it| it.0);
            let old = found.map(|it| it.1).filter(|it| !matches!(it, Record::Deleted { .. }));
            let old = if *table == CLIENTS && !is_deferred {
                self.latest(subject, base, old)
            } else {
                old
            };
            let mut new = old.clone();
            change(&mut new);
            if new == old {
                return Ok(new);
            }
            let record = new.clone().unwrap_or_else(|| Record::Deleted { by: link.id.clone() });
            if !is_deferred && !self.would_overtake(subject, &record) {
                match self.write(subject, base, &record).await {
                    Ok(true) => return Ok(new),
                    Ok(false) => continue,
                    Err(error) if *table == CLIENTS && error.kind() == ErrorKind::Rejected => {}
                    Err(error) => return Err(error),
                }
                // The announcement of `base` must not replace it, nor it a concurrent change.
                self.refresh_table(CLIENTS).await?;
                if self.deferred(subject).is_some() {
                    continue;
                }
            }
            self.defer(subject, base, old.as_ref(), record);
            return Ok(new);
        }
        Err(unavailable(format!("other clients keep changing {subject}")))
    }

    async fn read_one(&self, table: &str, subject: &str) -> Result<Option<(u64, Record)>> {
        let stored = self.link.last(&self.link.names.stream(table), subject).await?;
        stored.map(|it| Ok((it.sequence, parse(subject, &it.body)?))).transpose()
    }

    /// Returns false unless the subject still had the message `expected`.
    async fn write(&self, subject: &str, expected: u64, record: &Record) -> Result<bool> {
        let (mut headers, body) = (HeaderMap::new(), serde_json::json!(record).to_string());
        if matches!(record, Record::Deleted { .. }) {
            headers.insert("Nats-TTL", KEEP_DELETIONS);
        }
        if body.len() + 1_024 > self.link.max_payload() {
            let why = format!("the bindings of {subject} exceed the server's max_payload");
            return Err(Error::new(ErrorKind::Invalid, "declare", why));
        }
        // Its announcement can be later than the next lookup.
        self.note_change(&self.view(), subject, record);
        Ok(self.link.replace(subject, expected, headers, body.into()).await?.is_some())
    }

    /// As [`update`](Self::update), unless the queue is gone.
    pub(crate) async fn update_queue(
        &self,
        queue: &QueueRecord,
        mut change: impl FnMut(&mut QueueRecord) + Send,
    ) -> Result<Option<QueueRecord>> {
        let key = self.queue_key(queue);
        let updating = self.update(&key, |record| match record {
            Some(Record::Queue(found)) if found.id == queue.id => change(found),
            _ => {}
        });
        Ok(match updating.await? {
            Some(Record::Queue(found)) if found.id == queue.id => Some(*found),
            _ => None,
        })
    }
}
