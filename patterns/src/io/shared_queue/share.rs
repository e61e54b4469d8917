//! The messages of a shared queue that wait for one feature.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::stream;
use postrider_core::{
    Address, Binding, Consumer, Delivery, DeliveryInfo, Env, Envelope, Error, Settlement,
    SettlementSink,
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::DropGuard;

use super::{InstanceQueue, MAX_WAITING};

pub(super) const MAX_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Share {
    pub(super) bindings: Vec<Binding>,
    queue: Arc<str>,
    is_addressed: bool,
    max_length: u64,
    ttl: Option<Duration>,
    env: Env,
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// Whether a message was dropped since the share was last empty.
    has_dropped: bool,
    /// Why the consumer of the queue has ended.
    error: Option<Error>,
}

#[derive(Debug, Clone)]
struct Waiting {
    envelope: Arc<Envelope>,
    expires: Option<Instant>,
}

fn size(Envelope { message, .. }: &Envelope) -> usize {
    message.body.len() + message.headers.wire_bytes()
}

impl State {
    fn pop(&mut self) -> Option<Waiting> {
        let first = self.waiting.pop_front()?;
        self.bytes -= size(&first.envelope);
        self.has_dropped &= !self.waiting.is_empty();
        Some(first)
    }
}

impl Share {
    pub(super) fn new(wanted: &InstanceQueue, bindings: Vec<Binding>) -> Arc<Self> {
        let own = wanted.topology.queues.iter().find(|it| it.name == wanted.own_name);
        Arc::new(Self {
            bindings,
            queue: wanted.own_name.as_str().into(),
            is_addressed: wanted.is_addressed,
            max_length: own.and_then(|it| it.max_length).unwrap_or(MAX_WAITING),
            ttl: own.and_then(|it| it.message_ttl),
            env: wanted.transport.env().clone(),
            state: Mutex::default(),
            arrived: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A binding without a key is one to a fanout exchange.
    pub(super) fn wants(&self, address: &Address) -> bool {
        let has_key =
            |binding: &Binding| binding.key.is_empty() || binding.key == address.routing_key();
        match address.exchange_name() {
            "" => self.is_addressed,
            exchange => self.bindings.iter().any(|it| it.exchange == exchange && has_key(it)),
        }
    }

    pub(super) fn push(&self, envelope: Arc<Envelope>) {
        let ttl = self.ttl.into_iter().chain(envelope.message.ttl).min();
        self.append(Waiting { envelope, expires: ttl.map(|ttl| self.env.deadline(ttl)) });
    }

    fn append(&self, message: Waiting) {
        let mut state = self.state();
        state.bytes += size(&message.envelope);
        state.waiting.push_back(message);
        while state.waiting.len() as u64 > self.max_length
            || (state.bytes > MAX_BYTES && state.waiting.len() > 1)
        {
            state.pop();
            if !std::mem::replace(&mut state.has_dropped, true) {
                tracing::warn!(
                    queue = &*self.queue,
                    "too many messages to all instances wait; dropping the oldest"
                );
            }
        }
        drop(state);
        self.arrived.notify_one();
    }

    pub(super) fn set_error(&self, error: Error) {
        self.state().error = Some(error);
    }

    /// The consumer ends when `reader` is closed, and keeps `guard` until then.
    pub(super) fn consumer(
        self: &Arc<Self>,
        reader: watch::Sender<Vec<Arc<Self>>>,
        guard: DropGuard,
    ) -> Consumer {
        let deliveries =
            stream::unfold((Arc::clone(self), reader, guard), |(share, reader, guard)| async {
                let next = tokio::select! {
                    biased;
                    () = reader.closed() => Err(share.state().error.take()?),
                    delivery = share.next() => Ok(delivery),
                };
                Some((next, (share, reader, guard)))
            });
        Consumer::new(stream::StreamExt::fuse(deliveries))
    }

    async fn next(self: &Arc<Self>) -> Delivery {
        loop {
            let is_valid = |it: &Waiting| it.expires.is_none_or(|end| self.env.now() < end);
            if let Some(first) = std::iter::from_fn(|| self.state().pop()).find(is_valid) {
                let (envelope, sink) =
                    (Arc::clone(&first.envelope), Arc::new(Taken(Arc::clone(self), first)));
                return Delivery::new(
                    envelope,
                    DeliveryInfo::first(Arc::clone(&self.queue)),
                    0,
                    sink,
                );
            }
            self.arrived.notified().await;
        }
    }
}

#[derive(Debug)]
struct Taken(Arc<Share>, Waiting);

impl SettlementSink for Taken {
    fn settle(&self, _tag: u64, settlement: Settlement) {
        if !matches!(settlement, Settlement::Ack | Settlement::Reject { .. }) {
            self.0.append(self.1.clone());
        }
    }
}
