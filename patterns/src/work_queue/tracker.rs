//! Reports during a lost connection are missed, because they go to an exclusive queue. Handles of unfinished tasks
//! therefore end with the connection.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Envelope, Error, ErrorKind, Escaped, Publisher, Replies, ReplyAddress, ReplyOptions, Result,
    Transport, TransportEvent,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::sync::DropGuard;
use uuid::Uuid;

use super::{
    TaskState, TaskStatus, cancellation,
    report::{self, REPORT, ReceivedReport},
    unique::SAME_TIME,
};
use crate::{
    background::{self, spawn_boxed},
    codec::Limits,
    message::{Naming, well_formed},
};

#[derive(Debug)]
pub(super) struct Entry {
    state: watch::Sender<TaskState>,
    attempt: AtomicU32,
    /// Set before the status becomes [`TaskStatus::Done`].
    result: OnceLock<Arc<Envelope>>,
    is_cancelled: AtomicBool,
    /// The end of its time to live.
    expires: OnceLock<Instant>,
    /// The exchange that routes to the workers, for cancellations.
    exchange: String,
}

impl Entry {
    pub(super) fn new(exchange: String, status: TaskStatus) -> Self {
        Self {
            state: watch::Sender::new(TaskState { status, progress: None }),
            attempt: AtomicU32::new(0),
            result: OnceLock::new(),
            is_cancelled: AtomicBool::new(false),
            expires: OnceLock::new(),
            exchange,
        }
    }

    pub(super) fn watch(&self) -> watch::Receiver<TaskState> {
        self.state.subscribe()
    }

    pub(super) fn state(&self) -> TaskState {
        self.state.borrow().clone()
    }

    pub(super) fn exchange(&self) -> &str {
        &self.exchange
    }

    pub(super) fn result(&self) -> Option<&Arc<Envelope>> {
        self.result.get()
    }

    /// Returns `false` if the task was already cancelled.
    pub(super) fn set_cancelled(&self) -> bool {
        !self.is_cancelled.swap(true, Ordering::Relaxed)
    }

    pub(super) fn withdraw_cancellation(&self) {
        self.is_cancelled.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Does nothing if the current status is final.
    fn set(&self, status: TaskStatus) {
        self.state.send_if_modified(|state| {
            let changes = !state.status.is_final() && state.status != status;
            if changes {
                state.status = status;
            }
            changes
        });
    }

    fn update(&self, received: ReceivedReport, report: &Arc<Envelope>) {
        match received {
            ReceivedReport::Status(_, status) if status.is_final() => {
                if status == TaskStatus::Done {
                    let _second = self.result.set(Arc::clone(report));
                }
                self.set(status);
            }
            // Reports of an earlier delivery may arrive late.
            ReceivedReport::Status(attempt, _) | ReceivedReport::Progress(attempt, _)
                if attempt < self.attempt.fetch_max(attempt, Ordering::Relaxed) => {}
            ReceivedReport::Status(_, status) => self.set(status),
            ReceivedReport::Progress(_, progress) => {
                self.state.send_if_modified(|state| {
                    let changes = !state.status.is_final();
                    if changes {
                        state.progress = Some(progress);
                    }
                    changes
                });
            }
        }
    }

    /// A postponed task is queued, too, but its worker reports if it expires.
    pub(super) fn was_never_started(&self) -> bool {
        self.state.borrow().status == TaskStatus::Queued
            && self.attempt.load(Ordering::Relaxed) == 0
    }

    pub(super) fn set_expiry(&self, time: Instant) {
        let _second = self.expires.set(time);
    }

    /// Whether the task can stand for a duplicate. A cancellation or an expiry reaches the status much later.
    fn may_succeed(&self, now: Instant) -> bool {
        let has_expired = self.expires.get().is_some_and(|it| *it <= now)
            && !matches!(self.state.borrow().status, TaskStatus::Running { .. });
        !has_expired && !self.is_cancelled() && !self.state.borrow().status.is_final()
    }

    pub(super) fn expire_after(
        self: &Arc<Self>,
        after: Duration,
        condition: fn(&Self) -> bool,
        cause: &'static str,
    ) {
        let mut watched = self.watch();
        let entry = Arc::downgrade(self);
        spawn_boxed(async move {
            let ended = watched.wait_for(|state| state.status.is_final());
            if timeout(after, ended).await.is_err()
                && let Some(entry) = entry.upgrade()
                && condition(&entry)
            {
                entry.set(TaskStatus::Unknown(cause.to_owned()));
            }
        });
    }
}

/// How soon a task is meant to run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Urgency {
    pub(super) priority: Option<u8>,
    pub(super) due: Instant,
}

impl Urgency {
    fn exceeds(self, other: Self) -> bool {
        self.priority > other.priority || self.due + SAME_TIME < other.due
    }
}

#[derive(Debug)]
struct Table {
    max: usize,
    state: Mutex<Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    by_id: BTreeMap<String, Arc<Entry>>,
    /// The last task for each unique key.
    by_key: BTreeMap<Uuid, (String, Urgency)>,
    closed: bool,
}

impl Table {
    fn state(&self) -> MutexGuard<'_, Entries> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_unknown(&self, cause: &str) {
        let entries: Vec<_> = self.state().by_id.values().cloned().collect();
        for entry in entries {
            entry.set(TaskStatus::Unknown(cause.to_owned()));
        }
    }
}

#[derive(Debug)]
pub(super) struct Tracker {
    table: Arc<Table>,
    address: ReplyAddress,
    _receiver: DropGuard,
}

impl Tracker {
    pub(super) async fn open(
        transport: &Arc<dyn Transport>,
        publisher: &Arc<dyn Publisher>,
        naming: &Naming,
        limits: Limits,
        max: usize,
    ) -> Result<Self> {
        let id = transport.env().new_id().to_string();
        // Before the reply queue, so that no lost connection is missed.
        let events = transport.events();
        let queue = naming.reply_queue("tasks", &id);
        let options = ReplyOptions::new(queue.clone()).replaceable();
        let replies = transport.replies(options).await?;
        let address = replies.address().clone();
        let table = Arc::new(Table { max, state: Mutex::default() });
        let receiver =
            listen(replies, queue, events, Arc::clone(&table), Arc::clone(publisher), limits);
        let task = background::spawn(receiver);
        Ok(Self { table, address, _receiver: task })
    }

    pub(super) async fn address(&self) -> Result<Arc<str>> {
        self.address.get().await
    }

    pub(super) fn is_closed(&self) -> bool {
        self.table.state().closed
    }

    /// Returns `None` if a task that may still succeed has the same unique key, and is as urgent.
    pub(super) fn track(
        &self,
        id: &str,
        key: Option<Uuid>,
        urgency: Urgency,
        exchange: String,
        now: Instant,
    ) -> Result<Option<TrackedTask>> {
        let mut entries = self.table.state();
        if entries.closed {
            let why = "the reply queue was deleted; submit the task again";
            return Err(Error::new(ErrorKind::Unavailable, "submit", why));
        }
        if let Some(key) = &key
            && let Some((other, its_urgency)) = entries.by_key.get(key)
            && !urgency.exceeds(*its_urgency)
            && let Some(other) = entries.by_id.get(other)
            && other.may_succeed(now)
        {
            return Ok(None);
        }
        if entries.by_id.len() >= self.table.max {
            let why = "too many tracked tasks; drop some handles, or raise max_handles";
            return Err(Error::new(ErrorKind::Rejected, "submit", why)
                .with_context("handles", self.table.max.to_string()));
        }
        let entry = Arc::new(Entry::new(exchange, TaskStatus::Queued));
        entries.by_id.insert(id.to_owned(), Arc::clone(&entry));
        if let Some(key) = key {
            entries.by_key.insert(key, (id.to_owned(), urgency));
        }
        Ok(Some(TrackedTask { table: Arc::clone(&self.table), id: id.to_owned(), key, entry }))
    }
}

#[derive(Debug)]
pub(super) struct TrackedTask {
    table: Arc<Table>,
    id: String,
    key: Option<Uuid>,
    pub(super) entry: Arc<Entry>,
}

impl Drop for TrackedTask {
    fn drop(&mut self) {
        let mut entries = self.table.state();
        entries.by_id.remove(&self.id);
        if let Some(key) = &self.key
            && entries.by_key.get(key).is_some_and(|(id, _)| *id == self.id)
        {
            entries.by_key.remove(key);
        }
    }
}

async fn listen(
    mut replies: Replies,
    queue: String,
    mut events: BoxStream<'static, TransportEvent>,
    table: Arc<Table>,
    publisher: Arc<dyn Publisher>,
    limits: Limits,
) {
    let mut listening = true;
    let cause = loop {
        tokio::select! {
            // Received reports count even after a lost connection.
            biased;
            report = replies.recv() => match report {
                Some(Ok(delivery)) => {
                    let Some(delivery) = well_formed(delivery) else { continue };
                    receive(&table, &publisher, delivery.envelope(), limits);
                    delivery.ack();
                }
                Some(Err(error)) => break error.to_string(),
                None => break "the transport was closed".to_owned(),
            },
            event = events.next(), if listening => match event {
                Some(TransportEvent::Lost { cause }) => {
                    table.set_unknown(&format!("the connection was lost: {cause}"));
                }
                // Reports may be missing.
                Some(TransportEvent::Restored { .. } | TransportEvent::Missed { .. }) => {
                    table.set_unknown("the connection was lost while it was submitted");
                }
                Some(TransportEvent::ResourceRestored { entity }) if entity.contains(&queue) => {
                    table.set_unknown("the reply queue was missing");
                }
                Some(_) => {}
                None => listening = false,
            },
        }
    };
    tracing::debug!(cause = %Escaped(&cause), "receiver of task reports ended");
    table.state().closed = true;
    table.set_unknown(&cause);
}

fn receive(
    table: &Table,
    publisher: &Arc<dyn Publisher>,
    envelope: &Arc<Envelope>,
    limits: Limits,
) {
    let message = &envelope.message;
    if message.message_type.as_deref() != Some(REPORT) {
        return;
    }
    let Some(id) = message.correlation_id.as_deref() else { return };
    let Some(entry) = table.state().by_id.get(id).cloned() else { return };
    match report::decode(message, limits) {
        Ok(received) => {
            let is_start =
                matches!(received, ReceivedReport::Status(_, TaskStatus::Running { .. }));
            entry.update(received, envelope);
            // The worker may have started after the cancellation was sent.
            if is_start && entry.is_cancelled() {
                let cancel = cancellation::cancel(entry.exchange.clone(), id.to_owned());
                let publisher = Arc::clone(publisher);
                spawn_boxed(async move {
                    if let Err(error) = publisher.send(cancel).await.map(drop) {
                        tracing::debug!(error = %Escaped(&error), "cancellation not sent");
                    }
                });
            }
        }
        // It may have been the final one.
        Err(error) => entry
            .set(TaskStatus::Unknown(format!("a report of its worker cannot be decoded: {error}"))),
    }
}
