//! The prefetched messages of a consumer, and the way back for their settlements.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use async_nats::Subject;
use chrono::{DateTime, Utc};
use postrider_core::{
    ConsumerHealth, Error, EventSender, Result, Settlement, SettlementSink, TransportEvent,
    sync::lock, window::MAX_WAIT,
};
use tokio::{
    sync::{
        mpsc::{UnboundedSender, error::SendError},
        oneshot,
    },
    time::Instant,
};

use crate::{link::Loss, wire::Parcel};

#[derive(Debug)]
pub(crate) enum Command {
    Settle(u64, Settlement),
    Forget(u64),
    /// The buffer was stopped.
    Stop,
    /// Releases all deliveries.
    Abort,
    /// The sender is dropped when the server has the earlier settlements.
    Flush(oneshot::Sender<()>),
}

/// Waits until the earlier commands have taken effect.
pub(crate) async fn flush(commands: &UnboundedSender<Command>) {
    let (sender, done) = oneshot::channel();
    drop(commands.send(Command::Flush(sender)));
    let _dropped = done.await;
}

/// Where settlements go after the announced end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Heir {
    feed: Option<Arc<Feed>>,
    waiting: Vec<(u64, Settlement)>,
}

/// The task that fills a buffer during one connection.
#[derive(Debug)]
pub(crate) struct Feed {
    pub(crate) queue: Arc<str>,
    pub(crate) queue_id: String,
    pub(crate) commands: UnboundedSender<Command>,
    pub(crate) events: EventSender,
    pub(crate) loss: Arc<Loss>,
    /// The messages that the application has received and not settled.
    pub(crate) unsettled: AtomicUsize,
    /// The messages that the server has delivered and not got back.
    pub(crate) held: AtomicUsize,
    pub(crate) is_stopped: AtomicBool,
    /// Whether the application has settled a message in a way that a lost connection would undo.
    pub(crate) has_settled: AtomicBool,
    pub(crate) heir: Mutex<Heir>,
}

impl Feed {
    pub(crate) fn send(&self, command: Command) {
        let _ended = self.commands.send(command);
    }

    /// Reports that the server may lack the last settlements of a stopped consumer.
    pub(crate) fn doubt_settlements(&self) {
        if self.is_stopped.load(Relaxed) && self.has_settled.swap(false, Relaxed) {
            let queue = self.queue.to_string();
            self.events.send(TransportEvent::UnconfirmedSettlements { queue });
        }
    }

    /// Returns whether the heir has the settlement already.
    pub(crate) fn bequeath(&self, tag: u64, settlement: Settlement) -> bool {
        let heir = &mut *lock(&self.heir);
        match &heir.feed {
            Some(feed) => feed.settle(tag, settlement),
            None => heir.waiting.push((tag, settlement)),
        }
        heir.feed.is_some()
    }

    pub(crate) fn set_heir(&self, feed: Arc<Self>) {
        let heir = &mut *lock(&self.heir);
        heir.waiting.drain(..).for_each(|(tag, settlement)| feed.settle(tag, settlement));
        heir.feed = Some(feed);
    }

    fn settle_late(&self, tag: u64, settlement: Settlement) {
        if self.loss.notice().is_none() || !self.bequeath(tag, settlement) {
            self.events.send(TransportEvent::StaleSettlement { queue: self.queue.to_string() });
        }
    }

    fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
        self.send(Command::Stop);
    }
}

impl SettlementSink for Feed {
    fn settle(&self, tag: u64, settlement: Settlement) {
        if self.loss.is_set() {
            self.settle_late(tag, settlement);
        } else {
            match settlement {
                Settlement::Abandon => {
                    self.events.send(TransportEvent::Abandoned { queue: self.queue.to_string() });
                }
                Settlement::Release => {}
                _ => self.has_settled.store(true, Relaxed),
            }
            if let Err(SendError(Command::Settle(tag, settlement))) =
                self.commands.send(Command::Settle(tag, settlement))
                && self.loss.is_set()
            {
                self.settle_late(tag, settlement);
            }
        }
        self.unsettled.fetch_sub(1, Relaxed);
    }

    fn forget_message(&self, tag: u64) {
        self.send(Command::Forget(tag));
    }
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) tag: u64,
    pub(crate) parcel: Parcel,
    pub(crate) arrival: Instant,
    /// For a relay: the subject, and an ID of the stored message.
    pub(crate) origin: Option<(Subject, String)>,
}

/// A message, and where to settle it.
type Received = (Item, Arc<Feed>);

#[derive(Debug)]
pub(crate) struct Buffer {
    pub(crate) queue: Arc<str>,
    pub(crate) prefetch: usize,
    pub(crate) max_prefetch: usize,
    /// Whether a search for unreadable messages has begun and not finished.
    pub(crate) needs_repair: AtomicBool,
    /// When the newest message that is known to be delivered was stored, in nanoseconds.
    newest: AtomicI64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    items: VecDeque<Item>,
    feed: Option<Arc<Feed>>,
    reader: Option<Waker>,
    is_stopped: bool,
    error: Option<Error>,
}

impl Buffer {
    pub(crate) fn new(queue: &str, prefetch: u16, max_prefetch: Option<u16>) -> Arc<Self> {
        Arc::new(Self {
            queue: queue.into(),
            prefetch: prefetch.into(),
            max_prefetch: max_prefetch.unwrap_or(0).max(prefetch).into(),
            needs_repair: AtomicBool::new(false),
            newest: AtomicI64::new(0),
            state: Mutex::default(),
        })
    }

    /// Notes the time of a stored message, and returns whether it is later than all before.
    pub(crate) fn is_newest(&self, time: DateTime<Utc>) -> bool {
        let time = time.timestamp_nanos_opt().unwrap_or(0);
        self.newest.fetch_max(time, Relaxed) < time
    }

    /// A server that has forgotten a delivery can repeat it to any consumer of the queue.
    pub(crate) fn share_newest(mut buffers: Vec<Arc<Self>>) {
        buffers.sort_unstable_by(|a, b| a.queue.cmp(&b.queue));
        for peers in buffers.chunk_by(|a, b| a.queue == b.queue) {
            let newest = peers.iter().map(|it| it.newest.load(Relaxed)).max().unwrap_or(0);
            peers.iter().for_each(|it| it.newest.store(newest, Relaxed));
        }
    }

    pub(crate) fn attach(&self, feed: Arc<Feed>) {
        let mut state = lock(&self.state);
        if state.is_stopped {
            feed.stop();
        }
        state.items.clear();
        state.feed = Some(feed);
    }

    /// Whether it has lost its connection, and is still wanted.
    pub(crate) fn is_detached(&self) -> bool {
        let state = lock(&self.state);
        !state.is_stopped && state.feed.as_ref().is_some_and(|it| it.loss.is_set())
    }

    pub(crate) fn is_stopped(&self) -> bool {
        lock(&self.state).is_stopped
    }

    pub(crate) fn extend(&self, items: impl IntoIterator<Item = Item>) {
        let mut state = lock(&self.state);
        state.items.extend(items);
        let reader = if state.items.is_empty() { None } else { state.reader.take() };
        drop(state);
        reader.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn take_unread(&self) -> Vec<u64> {
        lock(&self.state).items.drain(..).map(|it| it.tag).collect()
    }

    /// Takes the unread messages after the first `kept`, if the application is late.
    pub(crate) fn take_surplus(&self, kept: usize, now: Instant) -> Vec<u64> {
        let items = &mut lock(&self.state).items;
        if items.len() <= kept || now < items[0].arrival + MAX_WAIT {
            return Vec::new();
        }
        items.drain(kept..).map(|it| it.tag).collect()
    }

    /// Ends the consumer, with an error if the broker has ended it.
    pub(crate) fn stop(&self, error: Option<Error>) {
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.is_stopped, true) {
            return;
        }
        if let Some(feed) = &state.feed {
            feed.stop();
            if let Some(error) = &error {
                feed.events.send(TransportEvent::ConsumerCancelled {
                    queue: self.queue.to_string(),
                    cause: error.to_string(),
                });
            }
        }
        state.error = error;
        state.reader.take().into_iter().for_each(Waker::wake);
    }

    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Option<Result<Received>>> {
        let state = &mut *lock(&self.state);
        if state.is_stopped {
            return Poll::Ready(state.error.take().map(Err));
        }
        if let Some(feed) = state.feed.as_ref().filter(|it| !it.loss.is_due())
            && let Some(item) = state.items.pop_front()
        {
            feed.unsettled.fetch_add(1, Relaxed);
            return Poll::Ready(Some(Ok((item, feed.clone()))));
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(crate) fn health(&self) -> Option<ConsumerHealth> {
        let state = lock(&self.state);
        let unsettled = state.feed.as_ref().filter(|_| !state.is_stopped)?.unsettled.load(Relaxed);
        Some(ConsumerHealth::new(
            self.queue.to_string(),
            state.items.len() as u64,
            unsettled as u64,
        ))
    }
}
