//! The records of queues, exchanges and consumers. Each is the last message of its subject, in one of two streams.
//!
//! The server announces each change, and a client applies it to its [`View`]. Announcements can be late or lost, so a
//! decision that needs the latest state follows a [`Catalog::refresh`].

use std::sync::{
    Arc, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use async_nats::{HeaderMap, Message, Subscriber};
use futures_util::{StreamExt, future::try_join_all};
use postrider_core::{Error, ErrorKind, Result};
use tokio::sync::watch;

use crate::{
    link::{Link, REQUEST_TIMEOUT, Stored, count, unavailable},
    lock::lock,
    names::token,
    record::{QueueRecord, Record},
    streams::{self, CLIENTS, StreamInfo, TOPOLOGY},
    view::View,
};

/// A connection that cannot refresh its view ends long before this.
const KEEP_DELETIONS: &str = "5m";

/// The number of concurrent requests that read a long run of records.
const READERS: u64 = 32;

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
}

fn parse(subject: &str, body: &[u8]) -> Result<Record> {
    serde_json::from_slice(body).map_err(|error| {
        let why = format!("the record {subject} is unreadable: {error}");
        Error::new(ErrorKind::Unsupported, "JetStream", why)
    })
}

impl Catalog {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        Self {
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

    /// Applies a run of records at once, because a part of it may lack one that was replaced meanwhile.
    fn apply(&self, table: &str, records: impl IntoIterator<Item = (String, u64, Record)>) {
        let (mut view, applied, own) = (self.view(), self.applied(table), &*self.link.id);
        for (subject, sequence, record) in records {
            // The next connection restores its queues from this view.
            if matches!(&record, Record::Deleted { by } if by != own)
                && sequence > applied.load(Relaxed)
                && view.records.get(&subject).is_some_and(|(_, old)| old.owner() == Some(own))
            {
                self.link.loss.set("another client has found this connection silent");
            }
            if !self.link.loss.is_set() && applied.fetch_max(sequence, Relaxed) < sequence {
                if let (Record::Exchange(new), Some((_, Record::Exchange(old)))) =
                    (&record, view.records.get(&subject))
                {
                    self.is_suspect.fetch_or(new.id != old.id, Relaxed);
                }
                view.apply(&self.link.names, subject, sequence, record);
                self.changes.send_replace(());
            }
        }
    }

    /// Adds all changes to the view that were confirmed before this call.
    pub(crate) async fn refresh(&self) -> Result<()> {
        tokio::try_join!(self.refresh_table(TOPOLOGY), self.refresh_table(CLIENTS))?;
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
    pub(crate) async fn follow(&self, mut announcements: Subscriber) -> Result<()> {
        while let Some(Message { subject, headers, payload, .. }) = announcements.next().await {
            let table = if subject.split('.').nth(2) == Some(CLIENTS) { CLIENTS } else { TOPOLOGY };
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
            .filter(|(_, it)| it.owner().is_some() == (table == CLIENTS))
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
            let stored = link.last(&link.names.stream(table), subject).await?;
            let old = stored.as_ref().map(|it| parse(subject, &it.body)).transpose()?;
            let old = old.filter(|it| !matches!(it, Record::Deleted { .. }));
            let (mut new, mut headers) = (old.clone(), HeaderMap::new());
            change(&mut new);
            if new == old {
                return Ok(new);
            }
            let written = new.clone().unwrap_or_else(|| {
                headers.insert("Nats-TTL", KEEP_DELETIONS);
                Record::Deleted { by: link.id.clone() }
            });
            let (expected, body) =
                (stored.map_or(0, |it| it.sequence), serde_json::json!(written).to_string());
            if body.len() + 1_024 > link.max_payload() {
                let why = format!("the bindings of {subject} exceed the server's max_payload");
                return Err(Error::new(ErrorKind::Invalid, "declare", why));
            }
            if link.replace(subject, expected, headers, body.into()).await?.is_some() {
                return Ok(new);
            }
        }
        Err(unavailable(format!("other clients keep changing {subject}")))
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
