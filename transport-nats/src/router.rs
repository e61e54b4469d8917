//! Finds the queues of published messages.
//!
//! A message for an exchange waits for a refresh of the catalog that began after it. It therefore reaches each queue that
//! was bound before, and many messages share one refresh.

use std::{
    collections::{HashMap, HashSet},
    iter::once,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use postrider_core::{Queue, Verdict, sync::lock};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{
    catalog::Catalog,
    letter::Letter,
    link::Link,
    names::is_inbox,
    outbox::{Destination, Outbox},
    slots::{self, slot_of},
    streams::large_limit,
    view::KnownQueue,
    wire::Parcel,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps the order of one publisher: each of its waiting messages has a clone.
pub(crate) type Sequence = Arc<()>;

#[derive(Debug)]
pub(crate) struct Router {
    link: Arc<Link>,
    catalog: Arc<Catalog>,
    pub(crate) outbox: Arc<Outbox>,
    waiting: Mutex<Vec<Waiting>>,
    arrived: Notify,
    /// Each waiting message has a clone.
    unrouted: Arc<()>,
    /// When a message that this client has sent to a queue may expire.
    pub(crate) expiries: Mutex<HashMap<String, Instant>>,
    /// The queues with a [large limit](large_limit) to which it has sent a message.
    pub(crate) grown: Mutex<HashSet<String>>,
    /// Whether a new delayed message could push out another.
    pub(crate) are_delays_limited: AtomicBool,
    /// Without schedules, a delayed message goes to the relay at once, which returns it until it is due.
    pub(crate) has_schedules: AtomicBool,
    /// Whether it has delayed a message since the last inspection.
    pub(crate) has_delayed: AtomicBool,
}

type Waiting = (Letter, Option<Sequence>, Arc<()>);

pub(crate) fn time_to_live(queue: &Queue, parcel: &Parcel) -> Option<Duration> {
    queue.message_ttl.into_iter().chain(parcel.envelope.message.ttl).min()
}

fn only_queue(letter: &Letter) -> Option<&str> {
    let address = &letter.parcel.envelope.address;
    letter
        .queue
        .as_deref()
        .or_else(|| address.exchange_name().is_empty().then(|| address.routing_key()))
}

impl Router {
    pub(crate) fn new(link: Arc<Link>, catalog: Arc<Catalog>, has_schedules: bool) -> Self {
        let (waiting, arrived, unrouted, expiries, grown, are_delays_limited) = Default::default();
        Self {
            outbox: Arc::new(Outbox::new(link.clone())),
            link,
            catalog,
            waiting,
            arrived,
            unrouted,
            expiries,
            grown,
            are_delays_limited,
            has_schedules: has_schedules.into(),
            has_delayed: false.into(),
        }
    }

    pub(crate) fn post(&self, letter: Letter, sequence: Option<&Sequence>) {
        let is_next = sequence.is_none_or(|it| Arc::strong_count(it) == 1);
        // If such a queue was deleted, the server reports that.
        match only_queue(&letter)
            .filter(|_| is_next)
            .and_then(|name| self.catalog.view().queue(name))
        {
            Some(queue) => self.send_to_queue(letter, queue),
            None => {
                let mut waiting = lock(&self.waiting);
                if !self.link.loss.is_set() {
                    waiting.push((letter, sequence.cloned(), self.unrouted.clone()));
                    self.arrived.notify_one();
                }
            }
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        Arc::strong_count(&self.unrouted) == 1 && self.outbox.is_empty()
    }

    /// Call this after the loss of the connection.
    pub(crate) fn clear(&self) {
        lock(&self.waiting).clear();
        self.outbox.clear();
    }

    pub(crate) async fn run(&self) {
        loop {
            self.arrived.notified().await;
            let mut batch = std::mem::take(&mut *lock(&self.waiting));
            let mut refreshing = pin!(self.catalog.refresh());
            while !batch.is_empty() {
                match timeout(CHECK_INTERVAL, &mut refreshing).await {
                    Ok(Ok(())) => batch
                        .drain(..)
                        .for_each(|(letter, _sequence, _unrouted)| self.route(letter)),
                    Ok(Err(error)) => batch.drain(..).for_each(|it| {
                        it.0.add_verdict(Verdict::Rejected(error.to_string().into()));
                    }),
                    Err(_) => {
                        self.expire(&mut batch);
                        self.expire(&mut lock(&self.waiting));
                    }
                }
            }
        }
    }

    fn expire(&self, waiting: &mut Vec<Waiting>) {
        let now = self.link.env.now();
        for (letter, ..) in waiting.extract_if(.., |it| now >= it.0.deadline) {
            letter.add_verdict(Verdict::Rejected(
                "NATS has not returned the bindings in time".into(),
            ));
        }
    }

    fn route(&self, letter: Letter) {
        if let Some(name) = only_queue(&letter).map(str::to_owned) {
            let queue = self.catalog.view().queue(&name);
            return match queue {
                Some(queue) => self.send_to_queue(letter, queue),
                None if is_inbox(&name, &self.link.url.inbox_prefix) && letter.delay.is_zero() => {
                    self.outbox.push(letter, once(Destination::Inbox(name.into())));
                }
                None => letter.add_verdict(Verdict::Unroutable),
            };
        }
        let envelope = letter.parcel.envelope.clone();
        let exchange = envelope.address.exchange_name();
        let is_internal = self.catalog.view().exchanges.get(exchange).map(|it| it.internal);
        if is_internal != Some(false) && letter.origin.is_none() {
            let why = if is_internal.is_some() { "is internal" } else { "does not exist" };
            return letter
                .add_verdict(Verdict::Rejected(format!("the exchange '{exchange}' {why}").into()));
        }
        if !letter.delay.is_zero() {
            return self.delay(letter, "exchange", exchange);
        }
        // Transient messages go on, because the reports of this very problem are among them.
        if envelope.message.durable && self.catalog.is_incomplete.load(Relaxed) {
            return letter.add_verdict(Verdict::Rejected(
                "a queue has lost its bindings, and could miss the message; the health names it"
                    .into(),
            ));
        }
        let mut queues = self.catalog.view().route(&envelope);
        queues.retain(|queue| self.admits(&letter, queue));
        self.outbox.push(letter, queues.into_iter().map(Destination::Queue));
    }

    fn send_to_queue(&self, letter: Letter, known: Arc<KnownQueue>) {
        if !letter.delay.is_zero() {
            self.delay(letter, "queue", &known.queue.name);
        } else if self.admits(&letter, &known) {
            self.outbox.push(letter, once(Destination::Queue(known)));
        } else {
            letter.add_verdict(Verdict::Unroutable);
        }
    }

    /// Also notes what the upkeep must look at.
    fn admits(&self, letter: &Letter, KnownQueue { queue, .. }: &KnownQueue) -> bool {
        if let Some(ttl) = time_to_live(queue, &letter.parcel).filter(|_| !queue.exclusive) {
            self.expires_in(&queue.name, ttl + CHECK_INTERVAL);
        }
        if large_limit(queue).is_some() {
            lock(&self.grown).insert(queue.name.to_string());
        }
        !letter.avoids.iter().any(|it| *it == queue.name)
    }

    pub(crate) fn expires_in(&self, queue: &str, time: Duration) {
        let (at, mut expiries) = (self.link.env.deadline(time), lock(&self.expiries));
        match expiries.get_mut(queue) {
            Some(first) => *first = at.min(*first),
            None => _ = expiries.insert(queue.to_owned(), at),
        }
    }

    fn delay(&self, letter: Letter, kind: &str, name: &str) {
        if self.are_delays_limited.load(Relaxed) {
            return letter.add_verdict(Verdict::Rejected(
                "the stream of delayed messages has a limit; remove it".into(),
            ));
        }
        let (start, at) =
            (self.link.names.delayed(kind, name), self.link.clock.after(letter.delay));
        let due = format!("{start}.due");
        let (subject, target) = if self.has_schedules.load(Relaxed) {
            // A second schedule with the same subject would replace the first.
            let id = self.link.env.new_id().simple();
            (format!("{start}.{}.{id}", slots::tokens(slot_of(at))), Some(due))
        } else {
            (due, None)
        };
        self.has_delayed.store(true, Relaxed);
        self.outbox
            .push(letter, once(Destination::Delayed { subject: subject.into(), target, at }));
    }
}
