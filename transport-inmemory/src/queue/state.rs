//! The state of a queue, and the rules by which the in-memory broker changes it.

mod consumers;

use std::{sync::Arc, time::Duration};

use postrider_core::{
    Env, Envelope, HeaderValue, Overflow, QueueInfo, QueueKind,
    deaths::{DeathHistory, Reason},
};
use tokio::time::Instant;

use super::{
    DeadMessage, Effects,
    consumer::QueueConsumer,
    delayed::DelayedMessages,
    envelope_pool::EnvelopePool,
    kept::KeptDeadLetters,
    ready::{Entry, Key, ReadyMessages},
};

/// The approximate overhead of a message in memory.
const ENTRY_BYTES: usize = 640;

/// Queues update the memory counter of the broker in these steps, to reduce contention.
const MEMORY_STEP: isize = 64 * 1024;

/// For messages without a priority, as in AMQP 1.0.
const QUORUM_DEFAULT_PRIORITY: u8 = 4;

/// As in RabbitMQ 4.3.
const QUORUM_MAX_PRIORITY: u8 = 31;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Stored,
    /// The queue is full.
    Refused,
    Deleted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settled {
    Done,
    /// The consumer is gone, and the message was requeued.
    Stale,
}

#[derive(Debug)]
pub(crate) struct QueueState {
    spec: postrider_core::Queue,
    ready: ReadyMessages,
    delayed: DelayedMessages,
    kept: KeptDeadLetters,
    /// Sorted by ID.
    consumers: Vec<QueueConsumer>,
    /// The next consumer in round-robin order.
    next_index: usize,
    next_position: u64,
    next_consumer_id: u64,
    had_consumer: bool,
    deleted: bool,
    /// When the queue last had a consumer or was declared.
    last_used: Instant,
    has_timers: bool,
    next_tick: Option<Instant>,
    /// Bytes not yet reported to the broker.
    unreported: isize,
    pool: EnvelopePool,
}

impl QueueState {
    pub(super) fn new(spec: postrider_core::Queue, now: Instant) -> Self {
        Self {
            has_timers: spec.expires.is_some(),
            ready: ReadyMessages::new(spec.kind),
            spec,
            delayed: DelayedMessages::default(),
            kept: KeptDeadLetters::default(),
            consumers: Vec::new(),
            next_index: 0,
            next_position: 0,
            next_consumer_id: 0,
            had_consumer: false,
            deleted: false,
            last_used: now,
            next_tick: None,
            unreported: 0,
            pool: EnvelopePool::default(),
        }
    }

    pub(crate) fn admit(
        &mut self,
        envelope: Arc<Envelope>,
        delay: Duration,
        deaths: Option<Box<DeathHistory>>,
        env: &Env,
        effects: &mut Effects,
    ) -> Admission {
        if self.deleted {
            return Admission::Deleted;
        }
        if self.spec.overflow == Overflow::RejectPublish && self.would_overflow(&envelope) {
            return Admission::Refused;
        }
        let weight = weight(&envelope);
        self.unreported += weight as isize;
        let entry = Entry {
            weight,
            priority: self.priority(&envelope),
            position: 0,
            expires: None,
            attempts: 0,
            failures: deaths.as_ref().map_or(0, |deaths| deaths.failures),
            first_failed: None,
            deaths,
            envelope,
        };
        if delay.is_zero() {
            self.enqueue(entry, env, effects);
        } else {
            self.delay(entry, env.now() + delay, false);
        }
        Admission::Stored
    }

    pub(crate) fn take_pool(&mut self, into: &mut Vec<Arc<Envelope>>) {
        *into = self.pool.take();
    }

    fn priority(&self, envelope: &Envelope) -> u8 {
        let requested = envelope.message.priority;
        match (self.spec.kind, self.spec.max_priority) {
            (QueueKind::Quorum, _) => {
                requested.unwrap_or(QUORUM_DEFAULT_PRIORITY).min(QUORUM_MAX_PRIORITY)
            }
            (_, Some(highest)) => requested.unwrap_or(0).min(highest),
            _ => 0,
        }
    }

    fn would_overflow(&self, envelope: &Envelope) -> bool {
        let messages = self.ready.len() + self.kept.len() + 1;
        let bytes = self.ready.bytes() + self.kept.bytes();
        self.exceeds(messages, bytes + envelope.message.body.len())
    }

    fn exceeds(&self, messages: usize, bytes: usize) -> bool {
        self.spec.max_length.is_some_and(|max| messages as u64 > max)
            || self.spec.max_length_bytes.is_some_and(|max| bytes as u64 > max)
    }

    fn enqueue(&mut self, mut entry: Entry, env: &Env, effects: &mut Effects) {
        entry.position = self.next_position;
        self.next_position += 1;
        let own = entry.envelope.message.ttl;
        let ttl = match (own, self.spec.message_ttl) {
            (Some(own), Some(queue)) => Some(own.min(queue)),
            (own, queue) => own.or(queue),
        };
        let now = ttl.map(|ttl| {
            let now = env.now();
            entry.expires = now.checked_add(ttl);
            self.has_timers = true;
            now
        });
        self.ready.push(entry);
        // As in RabbitMQ, a waiting consumer gets messages with a zero TTL.
        self.dispatch_at(now, env, effects);
        // A message with a zero TTL can push out another one before it expires.
        self.enforce_length(effects);
        if let Some(now) = now {
            self.expire(now, effects);
        }
    }

    fn enforce_length(&mut self, effects: &mut Effects) {
        while self.spec.overflow == Overflow::DropHead
            && self.exceeds(self.ready.len(), self.ready.bytes())
        {
            let Some(entry) = self.ready.pop() else {
                return;
            };
            self.dead_letter(entry, Reason::MaxLength, effects);
        }
    }

    fn dispatch(&mut self, env: &Env, effects: &mut Effects) {
        self.dispatch_at(None, env, effects);
    }

    fn dispatch_at(&mut self, now: Option<Instant>, env: &Env, effects: &mut Effects) {
        while self.ready.len() > 0 {
            let Some(index) = self.choose_consumer().or_else(|| self.next_after_collecting())
            else {
                return;
            };
            let Some(mut entry) = self.ready.pop() else { return };
            if entry.expires.is_some_and(|expires| expires < now.unwrap_or_else(|| env.now())) {
                self.dead_letter(entry, Reason::Expired, effects);
                continue;
            }
            entry.attempts = entry.attempts.saturating_add(1);
            effects.wakers.extend(self.consumers[index].assign(entry, env));
            self.next_index = index + 1;
        }
    }

    /// A classic queue enforces its length limit before dispatching requeued messages, a quorum
    /// queue after.
    fn redispatch(&mut self, env: &Env, effects: &mut Effects) {
        if self.deleted {
            // The last consumer of an auto-delete queue is gone.
            return;
        }
        if self.spec.kind == QueueKind::Classic {
            self.enforce_length(effects);
        }
        self.dispatch(env, effects);
        self.enforce_length(effects);
    }

    /// Collects acknowledgements to free credit. Without any, requests a refill from each consumer.
    fn next_after_collecting(&mut self) -> Option<usize> {
        loop {
            for index in 0..self.consumers.len() {
                self.collect(index);
            }
            let next = self.choose_consumer();
            if next.is_some() || self.consumers.iter().all(QueueConsumer::request_refill) {
                return next;
            }
        }
    }

    fn collect(&mut self, index: usize) {
        let Self { consumers, pool, unreported, .. } = self;
        consumers[index].collect_acks(|entry| {
            *unreported -= entry.weight as isize;
            pool.add(entry.envelope);
        });
    }

    fn choose_consumer(&self) -> Option<usize> {
        if self.spec.single_active_consumer {
            // A cancelled consumer stays active until its deliveries are settled, to keep the
            // order.
            return self.consumers.first().filter(|first| first.has_credit()).map(|_| 0);
        }
        let count = self.consumers.len();
        (self.next_index..count)
            .chain(0..self.next_index.min(count))
            .find(|index| self.consumers[*index].has_credit())
    }

    fn delay(&mut self, entry: Entry, due: Instant, is_requeued: bool) {
        self.has_timers = true;
        self.delayed.add(entry, due, is_requeued);
    }

    pub(crate) fn tick(&mut self, env: &Env, effects: &mut Effects) {
        if self.deleted {
            return;
        }
        self.next_tick = None;
        let now = env.now();
        while let Some(delayed) = self.delayed.pop_due(now) {
            if delayed.is_requeued {
                self.ready.requeue(delayed.entry);
                self.redispatch(env, effects);
            } else {
                self.enqueue(delayed.entry, env, effects);
            }
        }
        if self.kept.next_attempt().is_some_and(|at| at <= now) {
            effects.dead.extend(self.take_kept());
        }
        self.revoke_overdue(now, env, effects);
        self.expire(now, effects);
        if self.expiry().is_some_and(|expiry| expiry <= now) {
            self.close(effects);
        }
    }

    /// Removes the consumers that have exceeded their timeout. As in RabbitMQ 4.3, this counts no failures.
    fn revoke_overdue(&mut self, now: Instant, env: &Env, effects: &mut Effects) {
        let mut overdue = Vec::new();
        for index in 0..self.consumers.len() {
            if self.consumers[index].timeout.is_some() {
                self.collect(index);
            }
            let consumer = &mut self.consumers[index];
            if consumer.deadline().is_some_and(|deadline| deadline <= now)
                && let Some(timeout) = &consumer.timeout
            {
                // Under the lock, so that it precedes the redeliveries.
                timeout.revoke(&self.spec.name);
                consumer.cancel();
                overdue.push(consumer.id);
            }
        }
        for consumer in overdue {
            self.remove_consumer(consumer, false, env, effects);
        }
    }

    fn close(&mut self, effects: &mut Effects) {
        self.deleted = true;
        effects.delete = true;
    }

    fn expire(&mut self, now: Instant, effects: &mut Effects) {
        while let Some(entry) = self.ready.pop_expired(now) {
            self.dead_letter(entry, Reason::Expired, effects);
        }
    }

    /// When the queue expires if unused.
    fn expiry(&self) -> Option<Instant> {
        self.spec
            .expires
            .filter(|_| self.consumers.is_empty())
            .map(|unused| self.last_used + unused)
    }

    pub(crate) fn touch(&mut self, now: Instant) {
        self.last_used = now;
    }

    /// Must be called after each change.
    pub(crate) fn report(&mut self, effects: &mut Effects) {
        if self.has_timers && !self.deleted {
            let timeout = self.consumers.iter_mut().filter_map(QueueConsumer::deadline).min();
            let next = [
                self.ready.next_expiry(),
                timeout,
                self.delayed.next_due(),
                self.kept.next_attempt(),
                self.expiry(),
            ];
            if let Some(next) = next.into_iter().flatten().min()
                && self.next_tick.is_none_or(|next_tick| next < next_tick)
            {
                self.next_tick = Some(next);
                effects.timer = Some(next);
            }
        }
        if self.unreported.abs() >= MEMORY_STEP {
            effects.memory = std::mem::take(&mut self.unreported);
        }
    }

    fn release_memory(&mut self, entry: &Entry) {
        self.unreported -= entry.weight as isize;
    }

    fn dead_letter(&mut self, entry: Entry, reason: Reason, effects: &mut Effects) {
        self.release_memory(&entry);
        effects.dead.push(DeadMessage { entry, reason, text: None, stored_in: Vec::new() });
    }

    /// Keeps a dead letter for another attempt.
    pub(crate) fn keep(&mut self, dead: DeadMessage, now: Instant) {
        if !self.deleted {
            self.has_timers = true;
            self.unreported += dead.entry.weight as isize;
            self.kept.add(dead, now);
        }
    }

    fn take_kept(&mut self) -> Vec<DeadMessage> {
        let kept = self.kept.take();
        for dead in &kept {
            self.release_memory(&dead.entry);
        }
        kept
    }

    /// Returns the number of dropped messages.
    pub(crate) fn purge(&mut self) -> u64 {
        self.drop_unless(|_| false) + self.take_kept().len() as u64
    }

    pub(crate) const fn ready(&self) -> &ReadyMessages {
        &self.ready
    }

    /// Returns whether the message was there.
    pub(crate) fn drop_ready(&mut self, key: Key) -> bool {
        self.ready.remove(key).inspect(|entry| self.release_memory(entry)).is_some()
    }

    pub(crate) fn restart(&mut self) {
        if self.spec.kind == QueueKind::Classic {
            self.drop_unless(|entry| entry.envelope.message.durable);
            self.drop_delayed_unless(|entry| entry.envelope.message.durable);
        }
    }

    fn drop_delayed_unless(&mut self, keep: impl Fn(&Entry) -> bool) {
        for entry in self.delayed.drop_unless(keep) {
            self.release_memory(&entry);
        }
    }

    fn drop_unless(&mut self, keep: impl Fn(&Entry) -> bool) -> u64 {
        let (messages, weight) = self.ready.retain(keep);
        self.unreported -= weight as isize;
        messages as u64
    }

    pub(crate) fn delete(&mut self, effects: &mut Effects) {
        self.deleted = true;
        for consumer in &mut self.consumers {
            consumer.cancel();
            effects.wakers.extend(consumer.take_waker());
            for entry in consumer.take_unsettled(0) {
                self.unreported -= entry.weight as isize;
            }
        }
        self.purge();
        self.pool = EnvelopePool::default();
        self.drop_delayed_unless(|_| false);
        effects.memory = std::mem::take(&mut self.unreported);
    }

    pub(crate) fn unreported(&mut self) -> isize {
        for index in 0..self.consumers.len() {
            self.collect(index);
        }
        self.unreported
    }

    pub(crate) const fn is_deleted(&self) -> bool {
        self.deleted
    }

    pub(crate) fn info(&mut self, env: &Env, effects: &mut Effects) -> QueueInfo {
        for index in 0..self.consumers.len() {
            self.collect(index);
        }
        self.dispatch(env, effects);
        let live = self.consumers.iter().filter(|consumer| !consumer.is_cancelled()).count();
        let unsettled: usize = self.consumers.iter().map(QueueConsumer::outstanding).sum();
        let mut info =
            QueueInfo::new(self.ready.len() as u64, u32::try_from(live).unwrap_or(u32::MAX));
        info.unsettled = Some(unsettled as u64);
        info.delayed = Some(self.delayed.len() as u64);
        info
    }
}

fn weight(envelope: &Envelope) -> usize {
    let message = &envelope.message;
    let headers: usize =
        message.headers.iter().map(|(name, value)| name.len() + weight_of(value)).sum();
    ENTRY_BYTES + message.body.len() + headers
}

fn weight_of(value: &HeaderValue) -> usize {
    match value {
        HeaderValue::Text(text) => text.len(),
        HeaderValue::Bytes(bytes) => bytes.len(),
        HeaderValue::List(items) => items.iter().map(weight_of).sum(),
        HeaderValue::Map(headers) => {
            headers.iter().map(|(name, value)| name.len() + weight_of(value)).sum()
        }
        _ => size_of::<HeaderValue>(),
    }
}
