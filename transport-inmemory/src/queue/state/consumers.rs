//! Adding and removing the consumers of a queue, and settling their deliveries.

use std::{collections::VecDeque, sync::Arc, task::Waker, time::Duration};

use postrider_core::{Env, Error, ErrorKind, Result, Settlement, deaths::Reason};

use super::{QueueState, Settled};
use crate::queue::{
    AckCounter, ConsumerTimeout, DeadMessage, Delivered, Effects, consumer::QueueConsumer,
    ready::Entry,
};

impl QueueState {
    pub(crate) fn add_consumer(
        &mut self,
        prefetch: u16,
        exclusive: bool,
        timeout: Option<ConsumerTimeout>,
        env: &Env,
        effects: &mut Effects,
    ) -> Result<(u64, Arc<AckCounter>)> {
        let locked = |message| Err(Error::new(ErrorKind::Locked, "consume", message));
        if self.deleted {
            return Err(Error::new(ErrorKind::NotFound, "consume", "the queue was just deleted"));
        }
        let live = || self.consumers.iter().filter(|consumer| !consumer.is_cancelled());
        if exclusive && self.spec.single_active_consumer {
            return locked("a queue with a single active consumer cannot have an exclusive one");
        }
        if exclusive && live().next().is_some() {
            return locked("an exclusive consumer was requested, but the queue has a consumer");
        }
        if live().any(|consumer| consumer.exclusive) {
            return locked("the queue has an exclusive consumer");
        }
        let id = self.next_consumer_id;
        self.next_consumer_id += 1;
        self.had_consumer = true;
        self.has_timers |= timeout.is_some();
        let consumer = QueueConsumer::new(id, prefetch, exclusive, timeout);
        let acks = consumer.acks().clone();
        self.consumers.push(consumer);
        self.dispatch(env, effects);
        Ok((id, acks))
    }

    fn find(&self, consumer: u64) -> Option<usize> {
        self.consumers.binary_search_by_key(&consumer, |consumer| consumer.id).ok()
    }

    /// Returns `false` if the consumer is not attached.
    pub(crate) fn take(
        &mut self,
        consumer: u64,
        max: usize,
        into: &mut VecDeque<Delivered>,
        waker: &Waker,
        env: &Env,
        effects: &mut Effects,
    ) -> bool {
        match self.find(consumer) {
            Some(index) if !self.deleted => {
                self.refill(consumer, env, effects);
                self.consumers[index].take(max, into, waker);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn refill(&mut self, consumer: u64, env: &Env, effects: &mut Effects) {
        if let Some(index) = self.find(consumer)
            && !self.deleted
        {
            self.collect(index);
            self.dispatch(env, effects);
        }
    }

    pub(crate) fn settle(
        &mut self,
        consumer: u64,
        tag: u64,
        settlement: Settlement,
        env: &Env,
        effects: &mut Effects,
    ) -> Settled {
        if self.deleted {
            return Settled::Done;
        }
        let Some(index) = self.find(consumer) else {
            return Settled::Stale;
        };
        let Some(entry) = self.consumers[index].settle(tag) else {
            return Settled::Stale;
        };
        match settlement {
            Settlement::Ack => {
                self.release_memory(&entry);
                self.pool.add(entry.envelope);
            }
            Settlement::Retry { after } => {
                let mut entry = entry;
                entry.first_failed.get_or_insert_with(|| env.timestamp());
                self.fail(entry, after, env, effects);
            }
            Settlement::Reject { reason } => {
                self.release_memory(&entry);
                effects.dead.push(DeadMessage {
                    entry,
                    reason: Reason::Rejected,
                    text: Some(reason),
                    stored_in: Vec::new(),
                });
            }
            // RabbitMQ returns all messages of such a consumer together, at the end of its channel or link.
            _ if self.spec.single_active_consumer && self.consumers[index].is_cancelled() => {
                self.ready.requeue(entry);
                self.ready.sort_requeued();
            }
            _ => self.ready.requeue(entry),
        }
        self.drop_if_done(index, env, effects);
        self.redispatch(env, effects);
        Settled::Done
    }

    /// Requeues a failed message, or dead-letters it at the delivery limit.
    fn fail(&mut self, mut entry: Entry, after: Duration, env: &Env, effects: &mut Effects) {
        entry.failures = entry.failures.saturating_add(1);
        let own = self.spec.retry_delay.filter(|_| after.is_zero());
        let after = own.map_or(after, |delay| delay.after(entry.failures));
        if self.spec.delivery_limit.is_some_and(|limit| entry.failures > limit) {
            self.dead_letter(entry, Reason::DeliveryLimit, effects);
        } else if after.is_zero() {
            self.ready.requeue(entry);
        } else {
            self.delay(entry, env.now() + after, true);
        }
    }

    pub(crate) fn stop_assigning(&mut self, consumer: u64) {
        if let Some(index) = self.find(consumer) {
            self.consumers[index].cancel();
        }
    }

    /// Requeues the messages from tag `first_unread` on. Earlier deliveries can still be settled.
    pub(crate) fn cancel(
        &mut self,
        consumer: u64,
        first_unread: u64,
        env: &Env,
        effects: &mut Effects,
    ) {
        let Some(index) = self.find(consumer) else {
            return;
        };
        self.consumers[index].cancel();
        self.collect(index);
        effects.wakers.extend(self.consumers[index].take_waker());
        for entry in self.consumers[index].take_unsettled(first_unread) {
            self.ready.requeue(entry);
        }
        self.drop_if_done(index, env, effects);
        self.redispatch(env, effects);
    }

    /// With `failed`, each counts as a failure.
    pub(crate) fn remove_consumer(
        &mut self,
        consumer: u64,
        failed: bool,
        env: &Env,
        effects: &mut Effects,
    ) {
        let Some(index) = self.find(consumer) else {
            return;
        };
        self.consumers[index].cancel();
        self.collect(index);
        effects.wakers.extend(self.consumers[index].take_waker());
        for entry in self.consumers[index].take_unsettled(0) {
            if failed {
                self.fail(entry, Duration::ZERO, env, effects);
            } else {
                self.ready.requeue(entry);
            }
        }
        self.drop_if_done(index, env, effects);
        self.redispatch(env, effects);
    }

    fn drop_if_done(&mut self, index: usize, env: &Env, effects: &mut Effects) {
        let consumer = &self.consumers[index];
        if consumer.is_cancelled() && consumer.outstanding() == 0 {
            // The stream may have registered a new waker.
            effects.wakers.extend(self.consumers.remove(index).take_waker());
            if index < self.next_index {
                self.next_index -= 1;
            }
            self.last_used = env.now();
        }
        if self.spec.auto_delete
            && self.had_consumer
            && self.consumers.iter().all(QueueConsumer::is_cancelled)
        {
            self.close(effects);
        }
    }

    /// Counts the unsettled messages below `tag` and from `tag` on.
    pub(crate) fn unsettled_of(&mut self, consumer: u64, tag: u64) -> (usize, usize) {
        self.find(consumer).map_or((0, 0), |index| {
            self.collect(index);
            let consumer = &self.consumers[index];
            let later = consumer.unsettled_from(tag);
            (consumer.outstanding() - later, later)
        })
    }
}
