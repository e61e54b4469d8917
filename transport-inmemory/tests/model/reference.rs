//! The model: the rules of a broker, implemented as simply as possible.

use proptest::{prelude::*, sample::Index};
use proptest_state_machine::ReferenceStateMachine;

/// Each queue of the test covers a different rule.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    pub(crate) ttl: Option<u64>,
    pub(crate) max_length: Option<usize>,
    pub(crate) reject_publish: bool,
    pub(crate) delivery_limit: Option<u32>,
    /// The maximum priority of a classic queue. The other queues are quorum queues.
    pub(crate) max_priority: Option<u8>,
    pub(crate) single_active: bool,
    pub(crate) dead_letter_queue: Option<usize>,
}

const PLAIN: Spec = Spec {
    name: "",
    ttl: None,
    max_length: None,
    reject_publish: false,
    delivery_limit: Some(20),
    max_priority: None,
    single_active: false,
    dead_letter_queue: None,
};

pub(crate) const QUEUES: [Spec; 9] = [
    Spec { name: "limited", delivery_limit: Some(2), dead_letter_queue: Some(6), ..PLAIN },
    Spec { name: "ttl", ttl: Some(100), dead_letter_queue: Some(7), ..PLAIN },
    Spec { name: "short", max_length: Some(3), dead_letter_queue: Some(8), ..PLAIN },
    Spec { name: "full", max_length: Some(3), reject_publish: true, ..PLAIN },
    Spec {
        name: "priority",
        max_priority: Some(3),
        max_length: Some(4),
        delivery_limit: None,
        ..PLAIN
    },
    Spec { name: "single", single_active: true, ..PLAIN },
    Spec { name: "limited.dead", ..PLAIN },
    Spec { name: "ttl.dead", ..PLAIN },
    Spec { name: "short.dead", ..PLAIN },
];

/// The queues bound to the fanout exchange, in the order of binding.
pub(crate) const FANOUT: [usize; 3] = [0, 1, 3];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Settlement {
    Ack,
    Retry(u64),
    Reject,
    Release,
    Abandon,
}

#[derive(Clone, Debug)]
pub(crate) enum Transition {
    /// Publishes to a queue, or without one to the fanout exchange.
    Publish {
        queue: Option<usize>,
        priority: Option<u8>,
        ttl: Option<u64>,
        delay: u64,
    },
    Attach {
        connection: usize,
        queue: usize,
        prefetch: u16,
    },
    DropConsumer {
        consumer: Index,
    },
    Receive {
        consumer: Index,
    },
    Settle {
        held: Index,
        settlement: Settlement,
    },
    LoseConnection {
        connection: usize,
    },
    Advance {
        millis: u64,
    },
    Purge {
        queue: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Nothing,
    Verdict { accepted: bool },
    Delivery { id: u32, attempt: u32, failures: u32 },
    NoDelivery,
    Purged(u64),
}

#[derive(Clone, Debug)]
struct Entry {
    id: u32,
    position: u64,
    /// Set in quorum queues.
    requeued: Option<u64>,
    priority: u8,
    ttl: Option<u64>,
    requested_priority: Option<u8>,
    expires: Option<u64>,
    attempts: u32,
    failures: u32,
}

#[derive(Clone, Debug)]
struct Unsettled {
    tag: u64,
    entry: Entry,
    handed_out: bool,
}

#[derive(Clone, Debug)]
struct Subscription {
    consumer: usize,
    connection: usize,
    /// Unique among all subscriptions.
    number: u64,
    prefetch: usize,
    cancelled: bool,
    next_tag: u64,
    unsettled: Vec<Unsettled>,
}

#[derive(Clone, Debug)]
struct Delayed {
    due: u64,
    order: u64,
    entry: Entry,
    is_requeued: bool,
}

#[derive(Clone, Debug, Default)]
struct Queue {
    ready: Vec<Entry>,
    delayed: Vec<Delayed>,
    subscriptions: Vec<Subscription>,
    next_index: usize,
    next: u64,
    dead: Vec<Entry>,
}

#[derive(Clone, Debug)]
struct Held {
    queue: usize,
    subscription: u64,
    tag: u64,
}

#[derive(Clone, Debug)]
struct Consumer {
    connection: usize,
    queue: usize,
    prefetch: u16,
    id: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Model {
    now: u64,
    queues: Vec<Queue>,
    consumers: Vec<Consumer>,
    held: Vec<Held>,
    next_message: u32,
    next_consumer: usize,
    next_subscription: u64,
    pub(crate) outcome: Outcome,
}

impl Entry {
    fn new(id: u32, priority: Option<u8>, ttl: Option<u64>) -> Self {
        Self {
            id,
            position: 0,
            requeued: None,
            priority: 0,
            ttl,
            requested_priority: priority,
            expires: None,
            attempts: 0,
            failures: 0,
        }
    }
}

impl Queue {
    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// To the old position in a classic queue, behind other requeued messages in a quorum queue.
    fn requeue(&mut self, spec: &Spec, mut entry: Entry) {
        entry.requeued = spec.max_priority.is_none().then(|| self.number());
        self.ready.push(entry);
    }

    /// Quorum queues deliver requeued messages first.
    fn front(&self) -> Option<usize> {
        let order = |entry: &Entry| {
            (entry.requeued.is_none(), entry.requeued, u8::MAX - entry.priority, entry.position)
        };
        (0..self.ready.len()).min_by_key(|index| order(&self.ready[*index]))
    }

    fn admit(&mut self, spec: &Spec, mut entry: Entry, delay: u64, now: u64) -> bool {
        let full = spec.max_length.is_some_and(|max| self.ready.len() + 1 > max);
        if spec.reject_publish && full {
            return false;
        }
        entry.priority = match spec.max_priority {
            Some(highest) => entry.requested_priority.unwrap_or(0).min(highest),
            None => entry.requested_priority.unwrap_or(4).min(31),
        };
        if delay == 0 {
            self.enqueue(spec, entry, now);
        } else {
            let order = self.number();
            self.delayed.push(Delayed { due: now + delay, order, entry, is_requeued: false });
        }
        true
    }

    fn enqueue(&mut self, spec: &Spec, mut entry: Entry, now: u64) {
        entry.position = self.number();
        let ttl = entry.ttl.into_iter().chain(spec.ttl).min();
        entry.expires = ttl.map(|ttl| now + ttl);
        self.ready.push(entry);
        self.dispatch(spec, now);
        self.enforce_length(spec);
        if ttl.is_some() {
            self.expire(spec, now);
        }
    }

    fn enforce_length(&mut self, spec: &Spec) {
        while !spec.reject_publish && spec.max_length.is_some_and(|max| self.ready.len() > max) {
            let Some(front) = self.front() else { return };
            let entry = self.ready.remove(front);
            self.dead.push(entry);
        }
    }

    fn next_subscription(&self, spec: &Spec) -> Option<usize> {
        let free = |index: &usize| {
            let subscription = &self.subscriptions[*index];
            !subscription.cancelled && subscription.unsettled.len() < subscription.prefetch
        };
        if spec.single_active {
            return (!self.subscriptions.is_empty()).then_some(0).filter(free);
        }
        (self.next_index..self.subscriptions.len())
            .chain(0..self.next_index.min(self.subscriptions.len()))
            .find(free)
    }

    fn dispatch(&mut self, spec: &Spec, now: u64) {
        while let (Some(front), Some(index)) = (self.front(), self.next_subscription(spec)) {
            let mut entry = self.ready.remove(front);
            if entry.expires.is_some_and(|expires| expires < now) {
                self.dead.push(entry);
                continue;
            }
            entry.attempts += 1;
            let subscription = &mut self.subscriptions[index];
            subscription.unsettled.push(Unsettled {
                tag: subscription.next_tag,
                entry,
                handed_out: false,
            });
            subscription.next_tag += 1;
            self.next_index = index + 1;
        }
    }

    /// The messages that can expire: the first of a classic queue, and in a quorum queue the first
    /// of each priority and of the requeued messages.
    fn fronts(&self, spec: &Spec) -> Vec<usize> {
        if spec.max_priority.is_some() {
            return self.front().into_iter().collect();
        }
        let all = || 0..self.ready.len();
        let of_priority = |priority| {
            let fresh = |index: &usize| {
                self.ready[*index].requeued.is_none() && self.ready[*index].priority == priority
            };
            all().filter(fresh).min_by_key(|index| self.ready[*index].position)
        };
        let requeued = all().filter(|index| self.ready[*index].requeued.is_some());
        let requeued = requeued.min_by_key(|index| self.ready[*index].requeued);
        requeued.into_iter().chain((0..=u8::MAX).rev().filter_map(of_priority)).collect()
    }

    fn expire(&mut self, spec: &Spec, now: u64) {
        let has_expired = |entry: &Entry| entry.expires.is_some_and(|expires| expires <= now);
        while let Some(front) =
            self.fronts(spec).into_iter().find(|index| has_expired(&self.ready[*index]))
        {
            let entry = self.ready.remove(front);
            self.dead.push(entry);
        }
    }

    /// A classic queue enforces its length limit before dispatching.
    fn redispatch(&mut self, spec: &Spec, now: u64) {
        if spec.max_priority.is_some() {
            self.enforce_length(spec);
        }
        self.dispatch(spec, now);
        self.enforce_length(spec);
    }

    fn fail(&mut self, spec: &Spec, mut entry: Entry, after: u64, now: u64) {
        entry.failures += 1;
        if spec.delivery_limit.is_some_and(|limit| entry.failures > limit) {
            self.dead.push(entry);
        } else if after == 0 {
            self.requeue(spec, entry);
        } else {
            let order = self.number();
            self.delayed.push(Delayed { due: now + after, order, entry, is_requeued: true });
        }
    }

    fn settle(
        &mut self,
        spec: &Spec,
        subscription: u64,
        tag: u64,
        settlement: Settlement,
        now: u64,
    ) {
        let Some(index) = self.subscriptions.iter().position(|known| known.number == subscription)
        else {
            return;
        };
        let unsettled = &mut self.subscriptions[index].unsettled;
        let Some(at) = unsettled.iter().position(|known| known.tag == tag) else { return };
        let entry = unsettled.remove(at).entry;
        match settlement {
            Settlement::Ack => {}
            Settlement::Retry(after) => self.fail(spec, entry, after, now),
            Settlement::Reject => self.dead.push(entry),
            Settlement::Release | Settlement::Abandon => {
                self.requeue(spec, entry);
                if spec.single_active && self.subscriptions[index].cancelled {
                    for entry in &mut self.ready {
                        entry.requeued = entry.requeued.and(Some(entry.position));
                    }
                }
            }
        }
        self.remove_if_settled(index);
        self.redispatch(spec, now);
    }

    fn remove_if_settled(&mut self, index: usize) {
        let subscription = &self.subscriptions[index];
        if subscription.cancelled && subscription.unsettled.is_empty() {
            self.subscriptions.remove(index);
            if index < self.next_index {
                self.next_index -= 1;
            }
        }
    }

    fn next_event(&self, spec: &Spec) -> Option<u64> {
        let fronts = self.fronts(spec).into_iter().filter_map(|index| self.ready[index].expires);
        fronts.chain(self.delayed.iter().map(|delayed| delayed.due)).min()
    }

    fn tick(&mut self, spec: &Spec, now: u64) {
        self.delayed.sort_by_key(|delayed| (delayed.due, delayed.order));
        while self.delayed.first().is_some_and(|delayed| delayed.due <= now) {
            let Delayed { entry, is_requeued, .. } = self.delayed.remove(0);
            if is_requeued {
                self.requeue(spec, entry);
                self.redispatch(spec, now);
            } else {
                self.enqueue(spec, entry, now);
            }
        }
        self.expire(spec, now);
    }
}

impl Model {
    pub(crate) fn counts(&self, queue: usize) -> (u64, u64, u64, u32) {
        let queue = &self.queues[queue];
        let unsettled: usize =
            queue.subscriptions.iter().map(|subscription| subscription.unsettled.len()).sum();
        let live =
            queue.subscriptions.iter().filter(|subscription| !subscription.cancelled).count();
        (queue.ready.len() as u64, unsettled as u64, queue.delayed.len() as u64, live as u32)
    }

    pub(crate) fn messages(&self) -> u64 {
        let counts = (0..QUEUES.len()).map(|queue| self.counts(queue));
        counts.map(|(ready, unsettled, delayed, _)| ready + unsettled + delayed).sum()
    }

    pub(crate) fn consumer(&self, index: &Index) -> Option<usize> {
        (!self.consumers.is_empty()).then(|| index.index(self.consumers.len()))
    }

    pub(crate) fn held(&self, index: &Index) -> Option<usize> {
        (!self.held.is_empty()).then(|| index.index(self.held.len()))
    }

    fn dead_letter(&mut self, queue: usize) {
        for dead in std::mem::take(&mut self.queues[queue].dead) {
            if let Some(target) = QUEUES[queue].dead_letter_queue {
                let mut entry = Entry::new(dead.id, dead.requested_priority, None);
                entry.failures = dead.failures;
                self.queues[target].admit(&QUEUES[target], entry, 0, self.now);
            }
        }
    }

    fn advance(&mut self, until: u64) {
        loop {
            let next = (0..QUEUES.len())
                .filter_map(|queue| Some((self.queues[queue].next_event(&QUEUES[queue])?, queue)))
                .min()
                .filter(|(at, _)| *at <= until);
            let Some((at, queue)) = next else { break };
            self.now = self.now.max(at);
            self.queues[queue].tick(&QUEUES[queue], self.now);
            self.dead_letter(queue);
        }
        self.now = until;
    }

    fn attach(&mut self, consumer: &Consumer) {
        let queue = &mut self.queues[consumer.queue];
        queue.subscriptions.push(Subscription {
            consumer: consumer.id,
            connection: consumer.connection,
            number: self.next_subscription,
            prefetch: usize::from(consumer.prefetch),
            cancelled: false,
            next_tag: 0,
            unsettled: Vec::new(),
        });
        self.next_subscription += 1;
        queue.dispatch(&QUEUES[consumer.queue], self.now);
        self.dead_letter(consumer.queue);
    }

    fn publish(&mut self, queue: Option<usize>, entry: &Entry, delay: u64) {
        let targets: Vec<_> = queue.map_or(FANOUT.to_vec(), |queue| vec![queue]);
        let mut accepted = true;
        for target in targets {
            accepted &= self.queues[target].admit(&QUEUES[target], entry.clone(), delay, self.now);
            self.dead_letter(target);
        }
        self.outcome = Outcome::Verdict { accepted };
    }

    fn drop_consumer(&mut self, index: usize) {
        let Consumer { queue, id, .. } = self.consumers.remove(index);
        let (state, spec) = (&mut self.queues[queue], &QUEUES[queue]);
        let live =
            |subscription: &Subscription| subscription.consumer == id && !subscription.cancelled;
        let Some(at) = state.subscriptions.iter().position(live) else { return };
        state.subscriptions[at].cancelled = true;
        let unsettled = std::mem::take(&mut state.subscriptions[at].unsettled);
        let (kept, back): (Vec<_>, Vec<_>) =
            unsettled.into_iter().partition(|unsettled| unsettled.handed_out);
        state.subscriptions[at].unsettled = kept;
        for unsettled in back {
            state.requeue(spec, unsettled.entry);
        }
        state.remove_if_settled(at);
        state.redispatch(spec, self.now);
        self.dead_letter(queue);
    }

    fn receive(&mut self, index: usize) {
        let Consumer { queue, id, .. } = self.consumers[index];
        let subscriptions = &mut self.queues[queue].subscriptions;
        let subscription = subscriptions
            .iter_mut()
            .find(|subscription| subscription.consumer == id && !subscription.cancelled);
        self.outcome = Outcome::NoDelivery;
        let Some(subscription) = subscription else { return };
        let number = subscription.number;
        let Some(next) = subscription.unsettled.iter_mut().find(|next| !next.handed_out) else {
            return;
        };
        next.handed_out = true;
        let Entry { id, attempts, failures, .. } = next.entry;
        self.outcome = Outcome::Delivery { id, attempt: attempts, failures };
        self.held.push(Held { queue, subscription: number, tag: next.tag });
    }

    fn lose(&mut self, connection: usize) {
        let mut subscriptions: Vec<(u64, usize)> = Vec::new();
        for (index, queue) in self.queues.iter_mut().enumerate() {
            for subscription in queue
                .subscriptions
                .iter_mut()
                .filter(|subscription| subscription.connection == connection)
            {
                subscription.cancelled = true;
                subscriptions.push((subscription.number, index));
            }
        }
        subscriptions.sort_unstable();
        for (number, index) in subscriptions {
            let (queue, spec) = (&mut self.queues[index], &QUEUES[index]);
            let Some(at) =
                queue.subscriptions.iter().position(|subscription| subscription.number == number)
            else {
                continue;
            };
            for unsettled in std::mem::take(&mut queue.subscriptions[at].unsettled) {
                queue.fail(spec, unsettled.entry, 0, self.now);
            }
            queue.remove_if_settled(at);
            queue.redispatch(spec, self.now);
            self.dead_letter(index);
        }
        for consumer in self.consumers.clone() {
            if consumer.connection == connection {
                self.attach(&consumer);
            }
        }
    }
}

impl ReferenceStateMachine for Model {
    type State = Self;
    type Transition = Transition;

    fn init_state() -> BoxedStrategy<Self> {
        Just(Self {
            now: 0,
            queues: vec![Queue::default(); QUEUES.len()],
            consumers: Vec::new(),
            held: Vec::new(),
            next_message: 0,
            next_consumer: 0,
            next_subscription: 0,
            outcome: Outcome::Nothing,
        })
        .boxed()
    }

    fn transitions(_: &Self) -> BoxedStrategy<Transition> {
        let queue = || 0..QUEUES.len();
        let settlement = prop_oneof![
            3 => Just(Settlement::Ack),
            2 => prop::sample::select(vec![0, 30, 70]).prop_map(Settlement::Retry),
            1 => Just(Settlement::Reject),
            1 => Just(Settlement::Release),
            1 => Just(Settlement::Abandon),
        ];
        let priority = prop::option::of(prop::sample::select(vec![0, 1, 3, 4, 9, 40]));
        let ttl = prop::option::weighted(0.3, prop::sample::select(vec![0, 20, 50, 150]));
        let delay = prop_oneof![4 => Just(0_u64), 1 => prop::sample::select(vec![10, 40])];
        prop_oneof![
            8 => (prop::option::weighted(0.85, 0..6_usize), priority, ttl, delay).prop_map(
                |(queue, priority, ttl, delay)| Transition::Publish { queue, priority, ttl, delay }
            ),
            3 => (0..2_usize, queue(), 1..6_u16).prop_map(|(connection, queue, prefetch)| {
                Transition::Attach { connection, queue, prefetch }
            }),
            1 => any::<Index>().prop_map(|consumer| Transition::DropConsumer { consumer }),
            8 => any::<Index>().prop_map(|consumer| Transition::Receive { consumer }),
            6 => (any::<Index>(), settlement).prop_map(|(held, settlement)| Transition::Settle { held, settlement }),
            1 => (0..2_usize).prop_map(|connection| Transition::LoseConnection { connection }),
            3 => prop::sample::select(vec![5, 20, 45, 120])
                .prop_map(|millis| Transition::Advance { millis }),
            1 => queue().prop_map(|queue| Transition::Purge { queue }),
        ]
        .boxed()
    }

    fn preconditions(state: &Self, transition: &Transition) -> bool {
        match transition {
            Transition::DropConsumer { .. } | Transition::Receive { .. } => {
                !state.consumers.is_empty()
            }
            Transition::Settle { .. } => !state.held.is_empty(),
            _ => true,
        }
    }

    fn apply(mut state: Self, transition: &Transition) -> Self {
        state.outcome = Outcome::Nothing;
        match transition {
            Transition::Publish { queue, priority, ttl, delay } => {
                let entry = Entry::new(state.next_message, *priority, *ttl);
                state.next_message += 1;
                state.publish(*queue, &entry, *delay);
            }
            Transition::Attach { connection, queue, prefetch } => {
                let (connection, queue, prefetch) = (*connection, *queue, *prefetch);
                let consumer = Consumer { connection, queue, prefetch, id: state.next_consumer };
                state.next_consumer += 1;
                state.attach(&consumer);
                state.consumers.push(consumer);
            }
            Transition::DropConsumer { consumer } => {
                if let Some(index) = state.consumer(consumer) {
                    state.drop_consumer(index);
                }
            }
            Transition::Receive { consumer } => {
                if let Some(index) = state.consumer(consumer) {
                    state.receive(index);
                }
            }
            Transition::Settle { held, settlement } => {
                if let Some(index) = state.held(held) {
                    let Held { queue, subscription, tag } = state.held.remove(index);
                    let spec = &QUEUES[queue];
                    state.queues[queue].settle(spec, subscription, tag, *settlement, state.now);
                    state.dead_letter(queue);
                }
            }
            Transition::LoseConnection { connection } => state.lose(*connection),
            Transition::Advance { millis } => state.advance(state.now + millis),
            Transition::Purge { queue } => {
                let ready = std::mem::take(&mut state.queues[*queue].ready);
                state.outcome = Outcome::Purged(ready.len() as u64);
            }
        }
        // For example, a requeued message may have expired.
        state.advance(state.now);
        state
    }
}
