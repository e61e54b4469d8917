//! Steps that are skipped because of a known difference.

use std::collections::BTreeSet;

use postrider_core::{Address, Message, Overflow, Queue, QueueKind, Topology};

use super::{ConsumerPair, Executor};
use crate::differential::{program::SHORT, run::Protocol};

impl Executor<'_> {
    /// Difference `dropped-consumer`, difference `overflow-after-requeue`.
    pub(super) fn can_drop(&self, consumer: &ConsumerPair) -> bool {
        let keeps_queue =
            self.protocol == Some(Protocol::Amqp10) && self.has_unsettled(consumer.id);
        self.queues.get(&consumer.queue).is_none_or(|queue| {
            let is_deleted_when_unused = queue.auto_delete || queue.expires == Some(SHORT);
            !(queue.single_active_consumer
                || drops_messages(queue)
                || keeps_queue && is_deleted_when_unused)
        })
    }

    /// Difference `redeclared-queue`: the consumers must end first.
    pub(super) fn replaces_consumed_queue(&self, topology: &Topology) -> bool {
        topology.queues.iter().any(|queue| {
            let consumes =
                |consumer: &ConsumerPair| !consumer.ended && consumer.queue == *queue.name;
            !self.existing.contains(&*queue.name) && self.consumers.iter().any(consumes)
        })
    }

    /// Difference `delayed-publish`.
    pub(super) fn can_delay(&self, address: &Address) -> bool {
        let name = address.routing_key();
        self.existing.contains(name)
            && self.queues.get(name).is_some_and(|queue| {
                queue.overflow == Overflow::DropHead && !self.hides_redelivery(queue)
            })
    }

    /// Difference `delayed-redelivery`.
    fn hides_redelivery(&self, queue: &Queue) -> bool {
        self.protocol == Some(Protocol::Amqp10)
            && self.counts_releases()
            && queue.kind == QueueKind::Classic
    }

    /// Whether RabbitMQ is older than 4.3.
    fn counts_releases(&self) -> bool {
        !self.rabbitmq.capabilities().uncounted_release
    }

    /// Difference `late-expiry`.
    pub(super) async fn may_expire_late(&self, address: &Address, message: &Message) -> bool {
        let name = address.routing_key();
        let Some(queue) = self.queues.get(name) else { return false };
        let is_short = message.ttl.is_some_and(|ttl| ttl <= SHORT);
        let has_priority = queue.max_priority.is_some() && message.priority.is_some();
        let waits_behind_requeued = self.counts_releases() && queue.kind == QueueKind::Quorum;
        // RabbitMQ and its model expire only the head of a queue. Other brokers need not wait for that.
        let differs_behind_others = waits_behind_requeued || self.protocol.is_none();
        is_short && (has_priority || differs_behind_others && self.has_ready(name).await)
    }

    async fn has_ready(&self, queue: &str) -> bool {
        self.counts(0, queue).await.0.ready() > 0
    }

    /// Difference `overflow-after-requeue`.
    pub(super) async fn may_overflow(&self, delivery: usize) -> bool {
        let queue = &self.unsettled[delivery].queue;
        let differs = |queue: &Queue| match self.protocol {
            Some(protocol) => protocol == Protocol::Amqp10,
            // Only RabbitMQ and its model drop a returned message for which a consumer has room.
            None => queue.kind == QueueKind::Classic,
        };
        self.queues.get(queue).is_some_and(|queue| drops_messages(queue) && differs(queue))
            && self.has_ready(queue).await
    }

    /// Difference `delayed-retry`: a copy must behave like the original.
    pub(super) async fn can_delay_retry(&self, delivery: usize) -> bool {
        let delivery = &self.unsettled[delivery];
        let (name, record) = (&delivery.queue, &delivery.record);
        let unsettled = self.unsettled.iter().filter(|other| other.queue == *name).count();
        let consumers = self.consumers.iter().filter(|consumer| consumer.queue == *name).count();
        let was_published_to_queue = record.exchange.is_empty() && record.routing_key == *name;
        let never_expires = record.ttl.is_none()
            && self
                .queues
                .get(name)
                .is_some_and(|queue| queue.message_ttl.is_none() && !self.hides_redelivery(queue));
        unsettled == 1
            && consumers < 2
            && was_published_to_queue
            && never_expires
            && !record.is_dead_letter()
            && !self.has_ready(name).await
    }

    pub(super) async fn can_lose_connection(&self, connection: usize) -> bool {
        if connection == 0 && self.may_restore_deleted() {
            return false;
        }
        let loses_queues = connection == 0 && self.queues.values().any(is_temporary);
        let consumers = self
            .consumers
            .iter()
            .map(|consumer| (consumer.connection, &consumer.queue, consumer.id));
        let deliveries = self
            .unsettled
            .iter()
            .map(|delivery| (delivery.connection, &delivery.queue, delivery.consumer));
        let users: BTreeSet<_> = consumers.chain(deliveries).collect();
        for (_, name, id) in users.iter().filter(|(other, ..)| *other == connection) {
            let is_shared = users.iter().any(|(_, queue, other)| queue == name && other != id);
            // Difference `order-after-connection-loss`.
            if is_shared || self.has_ready(name).await {
                return false;
            }
            let Some(queue) = self.queues.get(*name) else { continue };
            // Difference `overflow-after-requeue`.
            let may_overflow = self.counts_releases()
                && queue.kind == QueueKind::Quorum
                && queue.max_length.is_some();
            // Difference `restored-dead-letter-queue`.
            if queue.dead_letter.is_some() && (loses_queues || may_overflow) {
                return false;
            }
        }
        true
    }

    /// Difference `restored-queue`.
    fn may_restore_deleted(&self) -> bool {
        self.may_miss_exchanges
            || self
                .queues
                .iter()
                .any(|(name, queue)| is_temporary(queue) && !self.existing.contains(name))
    }
}

fn drops_messages(queue: &Queue) -> bool {
    queue.overflow == Overflow::DropHead
        && (queue.max_length.is_some() || queue.max_length_bytes.is_some())
}

/// Whether the transport restores a queue after reconnecting.
const fn is_temporary(queue: &Queue) -> bool {
    queue.exclusive || queue.auto_delete || queue.expires.is_some()
}
