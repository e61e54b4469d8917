//! Parked tasks in the store.
//!
//! The key of a task begins with that of its line, so that a line is read in order. The item of the line is only an alarm:
//! whoever parks a task overwrites it without reading it, and it is deleted when the line is empty.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Message, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{buckets::Buckets, lines::suffix_of};
use crate::{
    consumer::Received,
    store::{
        Changes, Item, ItemChange, ItemQuery, Lane, Pages, Store, decode, decode_envelope, encode,
        encode_envelope,
        kinds::{LIMIT_LINE, PARKED_TASK},
    },
    work_queue::DEFAULT_PRIORITY,
};

/// After this time, other workers also look at a line with new tasks.
const HEAD_START: Duration = Duration::from_millis(500);

/// Precedes the key of a task that a worker could not read.
pub(super) const SET_ASIDE: &str = "unreadable/";

/// The instance with the handler may be gone by then.
const RESERVATION: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Parked {
    /// Its key while it is parked.
    pub(super) key: String,
    pub(super) envelope: Bytes,
    pub(super) failures: u32,
    pub(super) first_failed: Option<DateTime<Utc>>,
    /// How often a worker has resumed it, and then stopped renewing its lease.
    pub(super) crashes: u32,
    pub(super) expires: Option<DateTime<Utc>>,
    /// Until then, workers without its handler leave it. They have sent it away once, and it would return at once again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) reserved_until: Option<DateTime<Utc>>,
}

impl Parked {
    pub(super) fn line(&self) -> &str {
        self.key.split('/').next().unwrap_or_default()
    }
}

/// Returns the message in the item of a parked or resumed task.
pub(crate) fn parked_envelope(item: &Item) -> Result<Envelope> {
    decode_envelope(&decode::<Parked>(&item.data)?.envelope)
}

/// Visits the wanted messages among the parked tasks of a queue.
pub(in crate::work_queue) async fn visit_parked(
    store: &dyn Store,
    lane: &Lane,
    pages: &mut Pages,
    is_wanted: impl Fn(&Message) -> bool + Sync,
    mut visit: impl FnMut(&Message) + Send,
) -> Result<()> {
    let (suffix, query) = (suffix_of(&lane.name), ItemQuery::new(PARKED_TASK, 0));
    // All tasks of a line have one lane, which costs a query.
    let mut last_line = (String::new(), false);
    while let Some(page) = pages.next(store, &query).await? {
        for item in page {
            let line = item.key.split('/').next().unwrap_or_default();
            let envelope = line.ends_with(&suffix).then(|| parked_envelope(&item).ok()).flatten();
            let Some(envelope) = envelope.filter(|it| is_wanted(&it.message)) else { continue };
            if last_line.0 != line {
                last_line = (line.to_owned(), store.lane(LIMIT_LINE, line).await? == *lane);
            }
            if last_line.1 {
                visit(&envelope.message);
            }
        }
    }
    Ok(())
}

type Pending = (String, ItemChange, oneshot::Sender<()>);

#[derive(Debug)]
pub(super) struct Parking {
    buckets: Arc<Buckets>,
    pub(super) lane: Lane,
    sequence: AtomicU32,
    pending: Mutex<Vec<Pending>>,
    committing: tokio::sync::Mutex<()>,
}

impl Parking {
    pub(super) fn new(buckets: &Arc<Buckets>, lane: Lane) -> Self {
        let (sequence, pending, committing) = Default::default();
        Self { buckets: Arc::clone(buckets), lane, sequence, pending, committing }
    }

    pub(super) fn record(&self, line: &str, received: &Received<'_>) -> Result<Parked> {
        let Received { envelope, info, expires, .. } = *received;
        let Buckets { env, worker, .. } = &*self.buckets;
        let rank = u8::MAX - envelope.message.priority.unwrap_or(DEFAULT_PRIORITY);
        let time = env.timestamp().timestamp_micros();
        let number = self.sequence.fetch_add(1, Ordering::Relaxed);
        let ttl = expires.map(|time| time.saturating_duration_since(env.now()));
        Ok(Parked {
            key: format!("{line}/{rank:02x}{time:016x}{number:08x}{}", worker.simple()),
            envelope: encode_envelope(envelope)?.into(),
            failures: info.failures,
            first_failed: info.first_failed,
            crashes: 0,
            reserved_until: received.was_unhandled.then(|| env.timestamp_after(RESERVATION)),
            expires: ttl.map(|ttl| env.timestamp_after(ttl)),
        })
    }

    pub(super) fn item(&self, task: &Parked) -> Result<ItemChange> {
        Ok(ItemChange::put(PARKED_TASK, &*task.key, encode(task)?).in_lane(self.lane.clone()))
    }

    /// Makes some worker look at a line after `time`.
    pub(super) fn alarm(&self, line: &str, time: Duration) -> ItemChange {
        let due = self.buckets.env.timestamp_after(time);
        ItemChange::put(LIMIT_LINE, line, "").due_at(due).in_lane(self.lane.clone())
    }

    /// Stores a task, in one commit with those that wait at the same time. It can be repeated after an error.
    pub(super) async fn park(&self, task: &Parked) -> Result<()> {
        let (line, item) = (task.line(), self.item(task)?);
        let pending = || self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let (sender, mut stored) = oneshot::channel();
        pending().push((line.to_owned(), item.clone(), sender));
        let is_stored = tokio::select! {
            biased;
            stored = &mut stored => stored.is_ok(),
            _committing = self.committing.lock() => {
                let mut group = mem::take(&mut *pending());
                group.retain(|(.., sender)| !sender.is_closed());
                let tasks = group.iter().map(|(line, item, _)| (line.as_str(), item.clone()));
                if !group.is_empty() && self.buckets.store.commit(self.changes(tasks)).await.is_ok() {
                    group.drain(..).for_each(|(.., sender)| sender.send(()).unwrap_or_default());
                }
                drop(group);
                stored.try_recv().is_ok()
            }
        };
        // Alone, because another task may have caused the failure.
        if !is_stored {
            self.buckets.store.commit(self.changes([(line, item)])).await?;
        }
        self.buckets.lines.touch(line);
        Ok(())
    }

    fn changes<'a>(&self, tasks: impl IntoIterator<Item = (&'a str, ItemChange)>) -> Changes {
        let (lines, items): (BTreeSet<_>, Vec<_>) = tasks.into_iter().unzip();
        let alarms = lines.into_iter().map(|line| self.alarm(line, HEAD_START));
        alarms.chain(items).fold(Changes::new(), Changes::item)
    }

    pub(super) async fn first(&self, line: &str, max: usize) -> Result<Vec<Item>> {
        self.buckets
            .store
            .items(&ItemQuery::new(PARKED_TASK, max).with_prefix(format!("{line}/")))
            .await
    }
}
