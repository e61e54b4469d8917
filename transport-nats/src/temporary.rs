//! An exclusive queue: a plain subscription that buffers its messages in this process.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_nats::Message;
use futures_util::StreamExt;
use postrider_core::{Address, Overflow, Queue, QueueInfo, Settlement, sync::lock};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    buffer::{Buffer, Command, Item},
    dead_letter::{self, Reason},
    link::{Inbox, Link},
    reports::Reports,
    router::{Router, time_to_live},
    wire::Parcel,
};

/// The limits of a queue that has none of its own.
const MAX_MESSAGES: u64 = 250_000;
const MAX_BYTES: u64 = 256 << 20;

const FULL: &str = r#"{"error":{"description":"maximum length reached"}}"#;

#[derive(Debug)]
pub(crate) struct Temporary {
    pub(crate) id: String,
    pub(crate) queue: Queue,
    pub(crate) link: Arc<Link>,
    pub(crate) router: Arc<Router>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) commands: UnboundedSender<Command>,
    pub(crate) ended: CancellationToken,
    pub(crate) state: Mutex<State>,
}

#[derive(Debug)]
struct Entry {
    parcel: Parcel,
    expires: Option<Instant>,
}

impl Entry {
    fn bytes(&self) -> u64 {
        self.parcel.envelope.message.body.len() as u64
    }
}

#[derive(Debug, Default)]
pub(crate) struct State {
    last: u64,
    ready: BTreeMap<u64, Entry>,
    bytes: u64,
    delayed: BTreeMap<(Instant, u64), Entry>,
    unsettled: HashMap<u64, (Entry, Arc<()>)>,
    /// The next one first. Each unsettled message of a consumer has a clone of its counter.
    consumers: VecDeque<(Arc<Buffer>, Arc<()>)>,
    pub(crate) was_consumed: bool,
    unused_since: Option<Instant>,
}

impl State {
    fn push(&mut self, tag: u64, entry: Entry) {
        self.bytes += entry.bytes();
        self.ready.insert(tag, entry);
    }

    fn pop(&mut self) -> Option<(u64, Entry)> {
        self.ready.pop_first().inspect(|(_, entry)| self.bytes -= entry.bytes())
    }

    fn first_expiry(&self) -> Option<Instant> {
        self.ready.first_key_value()?.1.expires
    }
}

impl Temporary {
    pub(crate) fn attach(&self, buffer: Arc<Buffer>) {
        let mut state = lock(&self.state);
        state.consumers.push_back((buffer, Arc::default()));
        state.was_consumed = true;
        self.deliver(&mut state, self.link.env.now());
    }

    pub(crate) fn consumers(&self) -> Vec<Arc<Buffer>> {
        lock(&self.state).consumers.iter().map(|it| it.0.clone()).collect()
    }

    pub(crate) fn info(&self) -> QueueInfo {
        let state = lock(&self.state);
        let mut info = QueueInfo::new(state.ready.len() as u64, state.consumers.len() as u32);
        info.unsettled = Some(state.unsettled.len() as u64);
        info
    }

    pub(crate) fn purge(&self) -> u64 {
        let mut state = lock(&self.state);
        std::iter::from_fn(|| state.pop()).count() as u64
    }

    /// Runs until the queue is deleted or unused.
    pub(crate) async fn run(&self, mut messages: Inbox, mut commands: UnboundedReceiver<Command>) {
        loop {
            let next = self.advance();
            tokio::select! {
                biased;
                () = self.ended.cancelled() => return,
                Some(command) = commands.recv() => self.obey(command),
                Some(message) = messages.next() => self.receive(message),
                Some(()) = async { sleep_until(next?).await; Some(()) } => {}
            }
        }
    }

    /// Returns when something is due next.
    fn advance(&self) -> Option<Instant> {
        let (now, state) = (self.link.env.now(), &mut *lock(&self.state));
        while let Some(first) = state.delayed.first_entry().filter(|it| it.key().0 <= now) {
            let ((_, tag), entry) = first.remove_entry();
            state.push(tag, entry);
        }
        state.unused_since = state.consumers.is_empty().then(|| state.unused_since.unwrap_or(now));
        let patience = if self.queue.auto_delete && state.was_consumed {
            Some(Duration::ZERO)
        } else {
            self.queue.expires
        };
        let end = state.unused_since.zip(patience).map(|(since, patience)| since + patience);
        if end.is_some_and(|end| end <= now) {
            self.ended.cancel();
            return None;
        }
        self.deliver(state, now);
        [end, state.first_expiry(), state.delayed.keys().next().map(|it| it.0)]
            .into_iter()
            .flatten()
            .min()
    }

    fn is_over_limit(&self, messages: usize, bytes: u64) -> bool {
        messages as u64 > self.queue.max_length.unwrap_or(MAX_MESSAGES)
            || bytes > self.queue.max_length_bytes.unwrap_or(MAX_BYTES)
    }

    fn receive(&self, Message { reply, headers, payload, .. }: Message) {
        let parcel =
            Parcel::decode(Address::queue(self.queue.name.clone()), headers.as_ref(), payload);
        let (now, state) = (self.link.env.now(), &mut *lock(&self.state));
        let entry =
            Entry { expires: time_to_live(&self.queue, &parcel).map(|ttl| now + ttl), parcel };
        let rejects = self.queue.overflow == Overflow::RejectPublish;
        let is_rejected =
            rejects && self.is_over_limit(state.ready.len() + 1, state.bytes + entry.bytes());
        if let Some(reply) = reply.filter(|_| rejects) {
            self.link.send(reply, if is_rejected { FULL } else { "{}" }.into());
        }
        if is_rejected {
            return;
        }
        state.last += 1;
        state.push(state.last, entry);
        self.deliver(state, now);
        while self.is_over_limit(state.ready.len(), state.bytes)
            && let Some(oldest) = state.pop()
        {
            if self.queue.max_length.or(self.queue.max_length_bytes).is_none() {
                self.reports.add_obstacle(format!(
                    "the exclusive queue '{}' is full, and drops messages",
                    self.queue.name
                ));
            }
            self.dead_letter(oldest, Reason::MaxLength);
        }
    }

    fn deliver(&self, state: &mut State, now: Instant) {
        let active = if self.queue.single_active_consumer { 1 } else { usize::MAX };
        loop {
            while state.first_expiry().is_some_and(|it| it < now)
                && let Some(expired) = state.pop()
            {
                self.dead_letter(expired, Reason::Expired);
            }
            let has_room = |(buffer, held): &(Arc<Buffer>, Arc<()>)| {
                Arc::strong_count(held) <= buffer.prefetch
            };
            let Some(index) = state.consumers.iter().take(active).position(has_room) else {
                return;
            };
            let Some((tag, entry)) = state.pop() else { return };
            let (buffer, held) = &state.consumers[index];
            buffer.extend([Item { tag, parcel: entry.parcel.clone(), arrival: now, origin: None }]);
            state.unsettled.insert(tag, (entry, held.clone()));
            if active > 1 {
                state.consumers.rotate_left(index + 1);
            }
        }
    }

    fn obey(&self, command: Command) {
        let state = &mut *lock(&self.state);
        match command {
            Command::Settle(tag, settlement) => self.settle(state, tag, settlement),
            Command::Stop => {
                let stopped: VecDeque<_>;
                (stopped, state.consumers) =
                    state.consumers.drain(..).partition(|it| it.0.is_stopped());
                for tag in stopped.iter().flat_map(|it| it.0.take_unread()) {
                    self.settle(state, tag, Settlement::Release);
                }
            }
            Command::Forget(_) | Command::Abort | Command::Flush(_) => {}
        }
    }

    fn settle(&self, state: &mut State, tag: u64, settlement: Settlement) {
        let Some((mut entry, _)) = state.unsettled.remove(&tag) else { return };
        let (env, history) = (&self.link.env, &mut entry.parcel.history);
        *history = history.delivered();
        match settlement {
            Settlement::Ack => {}
            Settlement::Reject { reason } => {
                self.dead_letter((tag, entry), Reason::Rejected(&reason));
            }
            Settlement::Retry { after } => {
                *history = history.failed(env.timestamp());
                state.delayed.insert((env.deadline(after), tag), entry);
            }
            _ => state.push(tag, entry),
        }
    }

    /// At most once, as from a classic queue of RabbitMQ.
    fn dead_letter(&self, (tag, entry): (u64, Entry), reason: Reason<'_>) {
        let message = (entry.parcel, format!("{}-{tag}", self.id));
        drop(dead_letter::send((&self.router, &self.link.env), &self.queue, message, reason));
    }
}
