//! The state and the loop of a subscription.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use async_nats::Subject;
use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{FuturesOrdered, FuturesUnordered},
};
use postrider_core::{
    Result, Settlement,
    window::{Window, allows_growth},
};
use serde_json::Value;
use tokio::{
    sync::{mpsc::UnboundedReceiver, oneshot},
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use super::{
    Source,
    acks::RecentAcks,
    admission::Order,
    held::{Held, Return},
    pulls::{Pulled, Pulls},
    under_way::UnderWay,
};
use crate::{
    buffer::{Buffer, Command, Feed},
    catalog::{Key, is_settled},
    record::Record,
    session::{Session, deleted},
    streams::ACK_WAIT,
};

const TICK: Duration = Duration::from_millis(250);

/// Requests for messages may fail for this time before that is reported. An election takes less.
const PATIENCE: Duration = Duration::from_secs(10);

/// Between the checks of a consumer that had no backlog at the last one.
const IDLE_CHECK: Duration = Duration::from_secs(120);

/// The result of a request to the server.
pub(super) enum Done {
    Counted(Vec<u64>, Vec<Option<Return>>),
    /// The sequence number of the next message in the stream.
    Found(u64),
    Confirmed,
    /// The state of the consumer, which is null without an answer. `None` if the stream is gone.
    Checked(Option<Value>),
    /// The same, for a single active consumer that takes over.
    Activated(Option<Value>),
    /// The same, for the latest acknowledgements.
    Leader {
        state: Value,
        is_last: bool,
    },
    /// The same, for the messages on a slow link.
    Delivered(Option<Value>),
    Repaired,
    Nothing,
}

pub(super) struct Subscription {
    pub(super) session: Arc<Session>,
    pub(super) source: Source,
    pub(super) buffer: Arc<Buffer>,
    pub(super) feed: Arc<Feed>,
    pub(super) commands: UnboundedReceiver<Command>,
    pub(super) pulls: Pulls,
    pub(super) window: Window,
    /// Its record, and the first sequence number of that.
    record: (Key, u64),
    /// By their sequence numbers, which are also the tags of the deliveries.
    pub(super) held: BTreeMap<u64, Held>,
    /// The held messages before their admission.
    pub(super) waiting: VecDeque<u64>,
    pub(super) order: Option<Order>,
    /// Each yields a message and what to tell the server.
    pub(super) settling: FuturesOrdered<BoxFuture<'static, (u64, Bytes)>>,
    /// The messages to return. A stopped consumer keeps them until it can no longer receive them again.
    pub(super) returning: Vec<(u64, Bytes)>,
    pub(super) requests: FuturesUnordered<BoxFuture<'static, Result<Done>>>,
    /// The number of requests that wait until the server has some settlements.
    pub(super) unconfirmed: usize,
    /// The acknowledgements to send, with their sequence numbers.
    pub(super) acks: Vec<(u64, Subject)>,
    pub(super) last_ack: Option<Subject>,
    pub(super) recent_acks: RecentAcks,
    pub(super) under_way: UnderWay,
    flushes: Vec<oneshot::Sender<()>>,
    failing_since: Option<Instant>,
    /// The time of the last message or check, and the number of the consumer's deliveries if messages were waiting then.
    idle: (Instant, Option<u64>),
    pub(super) is_counting: bool,
    pub(super) is_repairing: bool,
    pub(super) is_stopped: bool,
    is_checking: bool,
    is_active: bool,
    is_gone: bool,
}

impl Subscription {
    pub(super) fn new(
        session: Arc<Session>,
        source: Source,
        (buffer, feed): (Arc<Buffer>, Arc<Feed>),
        commands: UnboundedReceiver<Command>,
        pulls: Pulls,
        key: Key,
        state: &Value,
    ) -> Self {
        let rank = session.catalog.view().records.get(&key.1).map_or(0, |it| it.0);
        let max = if allows_growth(&source.queue) { buffer.max_prefetch } else { buffer.prefetch };
        Self {
            order: source.queue.single_active_consumer.then(Order::default),
            window: Window::new(buffer.prefetch, max, session.link.env.now()),
            idle: (session.link.env.now(), None),
            recent_acks: RecentAcks::new(&session.link, state),
            under_way: UnderWay::default(),
            commands,
            session,
            source,
            buffer,
            feed,
            pulls,
            record: (key, rank),
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
            settling: FuturesOrdered::new(),
            returning: Vec::new(),
            requests: FuturesUnordered::new(),
            unconfirmed: 0,
            acks: Vec::new(),
            last_ack: None,
            flushes: Vec::new(),
            failing_since: None,
            is_counting: false,
            is_repairing: false,
            is_stopped: false,
            is_checking: false,
            is_active: false,
            is_gone: false,
        }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        let (mut changes, mut ticks, mut batch) =
            (self.session.catalog.changes.subscribe(), interval(TICK), Vec::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.read_view();
        while self.advance() {
            tokio::select! {
                biased;
                _ = ticks.tick() => self.tick(),
                _ = changes.changed() => self.read_view(),
                Some(done) = self.requests.next() => {
                    self.complete(done.inspect_err(|_| self.feed.doubt_settlements())?);
                }
                Some(first) = self.settling.next() => self.settled(first),
                _ = self.commands.recv_many(&mut batch, 1_024) => for command in batch.drain(..) {
                    self.obey(command).await;
                },
                first = self.pulls.next() => self.pulled(first),
            }
        }
        self.held.clear();
        self.feed.has_settled.store(false, Relaxed);
        self.session.catalog.update(&self.record.0, |it| *it = None).await.map(drop)
    }

    /// Does all that needs no waiting. Returns whether the subscription goes on.
    fn advance(&mut self) -> bool {
        if self.is_gone {
            self.buffer.stop(Some(deleted(&self.buffer.queue)));
            return false;
        }
        let now = self.session.link.env.now();
        self.admit(now);
        self.send_acks();
        self.send_returns();
        self.feed.held.store(self.held.len(), Relaxed);
        // A request could overtake a return, and fetch a later message first.
        if self.is_active
            && !self.is_repairing
            && self.unconfirmed == 0
            && !self.buffer.is_stopped()
        {
            let room = self.room(now);
            self.pulls.request(room, now);
        }
        let is_closing = self.is_stopped && !(self.pulls.is_closed() && self.waiting.is_empty());
        let is_finished = self.is_stopped && self.held.is_empty();
        if is_closing
            || !self.settling.is_empty()
            || self.unconfirmed > 0
            || (!is_finished && self.flushes.is_empty())
        {
            return true;
        }
        match self.last_ack.take() {
            Some(subject) => {
                let flushes =
                    if is_finished { Vec::new() } else { std::mem::take(&mut self.flushes) };
                self.confirm(subject, "+ACK".into(), flushes);
            }
            None if is_finished => return self.review_last_acks(),
            None => self.flushes.clear(),
        }
        true
    }

    fn read_view(&mut self) {
        let (view, Source { outlet, queue, is_relay, .. }) =
            (self.session.catalog.view(), &self.source);
        self.is_gone |= !is_relay && !view.has_queue(&queue.name, &outlet.id);
        // It changes when an unstored record is stored.
        self.record.1 = view.records.get(&self.record.0.1).map_or(self.record.1, |it| it.0);
        let is_first = view.consumers(&outlet.id).next().is_some_and(|it| *it.0 == self.record.1);
        let is_active = self.order.is_none()
            || (is_first && (self.is_active || is_settled(&self.session.link, self.record.1)));
        drop(view);
        if self.is_active && !is_active && !self.is_stopped {
            self.session
                .link
                .loss
                .set("another consumer has become active while the storage was full");
        }
        if !std::mem::replace(&mut self.is_active, is_active) && is_active && self.order.is_some() {
            self.unconfirmed += 1;
            self.look_up(Done::Activated);
        }
    }

    /// Reads the state of the consumer, and restores one that an operator has deleted.
    pub(super) fn look_up(&self, done: fn(Option<Value>) -> Done) {
        let (link, outlet) = (self.session.link.clone(), self.source.outlet.clone());
        self.requests.push(Box::pin(async move {
            Ok(done(outlet.ensure(&link).await.unwrap_or(Some(Value::Null))))
        }));
    }

    fn tick(&mut self) {
        let (socket, now) = (self.session.link.control(), self.session.link.env.now());
        if !self.is_active {
            self.read_view();
        }
        self.review_acks(now);
        self.look_for_under_way(now);
        self.pulls.fill_gap();
        for held in self.held.values_mut().filter(|it| now >= it.renewed + ACK_WAIT / 4) {
            socket.send(held.reply.clone(), "+WPI".into());
            held.renewed = now;
        }
        if self.window.min < self.window.max {
            let kept = self.window.size(now).saturating_sub(self.feed.unsettled.load(Relaxed));
            self.buffer.take_surplus(kept, now).into_iter().for_each(|tag| self.return_unread(tag));
        }
        if self.pulls.expire() {
            self.failed("its consumer does not answer");
        } else if self.is_repairing && now > self.idle.0 + PATIENCE {
            self.report("it is being searched for unreadable headers");
        } else if self.pulls.requested > 0 && now > self.idle.0 + PATIENCE {
            self.idle.0 = now;
            self.check();
        }
    }

    fn pulled(&mut self, first: Pulled) {
        let (mut next, now) = (Some(first), self.session.link.env.now());
        let (mut messages, mut bytes, sent) = (0, 0, self.session.link.caught_up());
        while let Some(pulled) = next {
            match pulled {
                Pulled::Refused(why) => self.failed(&why),
                // A lookup makes the server drop the open requests. They would put the first returned message last.
                Pulled::Closed => {
                    self.unconfirmed += 1;
                    self.look_up(|_| Done::Confirmed);
                }
                Pulled::Nothing => self.failing_since = None,
                Pulled::Message(message) => {
                    (self.failing_since, self.idle) = (None, (now, None));
                    (messages, bytes) = (messages + 1, bytes + message.length);
                    if let Some(held) = Held::new(message, &self.source, sent) {
                        self.under_way.arrived = held.sequence;
                        self.receive(held);
                    }
                }
            }
            next = self.pulls.next().now_or_never();
        }
        if messages > 0 {
            self.pulls.note_message(now);
            self.window.note_claimed(messages, bytes);
        }
    }

    fn failed(&mut self, why: &str) {
        let now = self.session.link.env.now();
        if now > *self.failing_since.get_or_insert(now) + PATIENCE {
            self.report(why);
        }
        self.check();
    }

    fn report(&self, why: &str) {
        self.session.reports.add_obstacle(format!(
            "the stream {} delivers nothing: {why}",
            self.source.outlet.stream
        ));
    }

    fn check(&mut self) {
        if !std::mem::replace(&mut self.is_checking, true) {
            self.look_up(Done::Checked);
        }
    }

    fn checked(&mut self, state: &Value) {
        let has_backlog = self.failing_since.is_none() && state["num_pending"].as_u64() > Some(0);
        let deliveries = state["delivered"]["consumer_seq"].as_u64().filter(|_| has_backlog);
        if std::mem::replace(&mut self.idle.1, deliveries) == deliveries && has_backlog {
            self.report("its consumer is paused, or has reached max_ack_pending");
        }
        if state["num_pending"] == 0 && state["paused"] != true && !self.is_repairing {
            self.idle.0 = self.session.link.env.deadline(IDLE_CHECK - PATIENCE);
        }
        self.pulls.follow(&self.source.outlet);
        self.is_checking = false;
    }

    fn complete(&mut self, done: Done) {
        match done {
            Done::Counted(sequences, returns) => self.counted(&sequences, returns),
            Done::Found(next) => self.found(next),
            Done::Confirmed => self.unconfirmed -= 1,
            Done::Checked(None) | Done::Activated(None) => self.is_gone = true,
            Done::Checked(Some(state)) => self.checked(&state),
            Done::Activated(Some(state)) => {
                self.unconfirmed -= 1;
                self.recall(&state);
            }
            Done::Leader { state, is_last } => self.found_leader(&state, is_last),
            Done::Delivered(state) => self.renew_under_way(&state.unwrap_or_default()),
            Done::Repaired => self.is_repairing = false,
            Done::Nothing => {}
        }
    }

    async fn obey(&mut self, command: Command) {
        match command {
            Command::Settle(tag, settlement) => self.settle(tag, settlement),
            Command::Forget(tag) => self.forget(tag),
            Command::Flush(sender) => self.flushes.push(sender),
            Command::Stop => self.stop().await,
            Command::Abort => {
                self.stop().await;
                for tag in self.held.keys().copied().collect::<Vec<_>>() {
                    self.settle(tag, Settlement::Release);
                }
            }
        }
    }

    async fn stop(&mut self) {
        if std::mem::replace(&mut self.is_stopped, true) {
            return;
        }
        self.buffer.stop(None);
        self.send_acks();
        let (session, outlet, (key, rank)) =
            (self.session.clone(), self.source.outlet.clone(), self.record.clone());
        // Lets the messages arrive that are between two servers.
        if session.link.is_cluster && self.pulls.requested > 0 {
            let _any = timeout(TICK, outlet.ensure(&session.link)).await;
        }
        self.pulls.close();
        for tag in self.buffer.take_unread() {
            self.settle(tag, Settlement::Release);
        }
        if self.feed.unsettled.load(Relaxed) > 0 {
            self.requests.push(Box::pin(async move {
                let stopping = session.catalog.update(&key, |record| {
                    if let Some(Record::Consumer(consumer)) = record {
                        consumer.stopped = Some(rank);
                    }
                });
                stopping.await.map(|_| Done::Nothing)
            }));
        }
    }
}
