mod drain;
mod skip;

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    time::Duration,
};

use postrider_core::{Consumer, Delivery, ErrorKind, Queue, QueueKind, Topology};
use tokio::time::sleep;

use super::{
    client::{Client, prefixed, prefixed_envelope, prefixed_topology, receive},
    compare::Comparison,
    differences::{CONSUMER_COUNT, DELETED_QUEUE},
    outcome::{MessageRecord, Outcome, QueueCounts, Received},
    program::{EXPIRY_PAUSE, Program, SHORT, Settlement, Step},
    run::Protocol,
};

const RABBITMQ_TIMEOUT: Duration = Duration::from_secs(6);

/// Short, because the in-memory broker delivers at once.
const MEMORY_TIMEOUT: Duration = Duration::from_millis(5);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct ConsumerPair {
    id: usize,
    connection: usize,
    queue: String,
    memory: Consumer,
    rabbitmq: Consumer,
    ended: bool,
}

struct DeliveryPair {
    consumer: usize,
    connection: usize,
    queue: String,
    record: MessageRecord,
    memory: Delivery,
    rabbitmq: Delivery,
}

#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) deliveries: usize,
    pub(super) ignored: Vec<&'static str>,
}

/// Runs one program on both brokers.
pub(super) struct Executor<'a> {
    memory: &'a Client,
    rabbitmq: &'a Client,
    protocol: Option<Protocol>,
    prefix: String,
    /// Pause after operations that RabbitMQ does not confirm.
    pause: Duration,
    /// Queues as last declared.
    queues: HashMap<String, Queue>,
    exchanges: BTreeSet<String>,
    /// Whether exchanges may have been deleted unnoticed.
    may_miss_exchanges: bool,
    /// Queues that existed after the last step.
    existing: BTreeSet<String>,
    consumers: Vec<ConsumerPair>,
    /// IDs and queues, while deliveries are unsettled.
    dropped_consumers: Vec<(usize, String)>,
    unsettled: Vec<DeliveryPair>,
    next_consumer: usize,
    summary: Summary,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        memory: &'a Client,
        rabbitmq: &'a Client,
        protocol: Option<Protocol>,
        pause: Duration,
    ) -> Self {
        let id = memory.env().new_id().simple().to_string();
        Self {
            memory,
            rabbitmq,
            protocol,
            // The end of a UUIDv7 is random.
            prefix: format!("diff-{}.", &id[20..]),
            pause,
            queues: HashMap::new(),
            exchanges: BTreeSet::new(),
            may_miss_exchanges: false,
            existing: BTreeSet::new(),
            consumers: Vec::new(),
            dropped_consumers: Vec::new(),
            unsettled: Vec::new(),
            next_consumer: 0,
            summary: Summary::default(),
        }
    }

    pub(super) async fn run(mut self, program: &Program) -> Result<Summary, String> {
        let outcome = self.run_steps(program).await;
        self.clean_up().await;
        outcome.map(|()| self.summary)
    }

    async fn run_steps(&mut self, program: &Program) -> Result<(), String> {
        for (number, step) in program.steps.iter().enumerate() {
            let at_step =
                |difference: String| format!("difference at step {number}, {step}:\n{difference}");
            let Some((memory, rabbitmq)) = self.run_step(step).await else { continue };
            self.compare(&memory, &rabbitmq).map_err(at_step)?;
            if program.timed {
                sleep(EXPIRY_PAUSE).await;
            }
            self.compare_counts().await.map_err(at_step)?;
        }
        self.drain()
            .await
            .map_err(|difference| format!("difference after all steps:\n{difference}"))
    }

    fn compare(&mut self, memory: &Outcome, rabbitmq: &Outcome) -> Result<(), String> {
        let comparison = Comparison {
            memory: self.memory.capabilities(),
            rabbitmq: self.rabbitmq.capabilities(),
            protocol: self.protocol,
        };
        let kind_of =
            |queue: &str| self.queues.get(queue).map_or(QueueKind::Classic, |queue| queue.kind);
        let ignored = comparison.compare(memory, rabbitmq, kind_of)?;
        self.summary.ignored.extend(ignored);
        Ok(())
    }

    /// Returns `None` for skipped steps.
    async fn run_step(&mut self, step: &Step) -> Option<(Outcome, Outcome)> {
        let prefix = self.prefix.clone();
        Some(match step {
            Step::Declare { connection, topology } => {
                if self.replaces_consumed_queue(topology) {
                    return None;
                }
                self.declare(*connection, topology).await
            }
            Step::Remove { connection, topology } => {
                self.may_miss_exchanges |= *connection != 0 && !topology.exchanges.is_empty();
                let topology = prefixed_topology(&prefix, topology);
                tokio::join!(
                    self.memory.remove(*connection, &topology),
                    self.rabbitmq.remove(*connection, &topology)
                )
            }
            Step::Publish { address, message, delay } => {
                if !delay.is_zero() && !self.can_delay(address)
                    || self.may_expire_late(address, message).await
                {
                    return None;
                }
                let envelope = || prefixed_envelope(&prefix, address, message, *delay);
                tokio::join!(self.memory.publish(envelope()), self.rabbitmq.publish(envelope()))
            }
            Step::Consume { connection, queue, prefetch, exclusive } => {
                return self.consume(*connection, queue, *prefetch, *exclusive).await;
            }
            Step::Receive { consumer, max } => {
                let consumer = consumer.checked_rem(self.consumers.len())?;
                self.receive(consumer, *max).await
            }
            Step::Settle { delivery, settlement } => {
                return self.settle(*delivery, *settlement).await;
            }
            Step::DropConsumer { consumer } => {
                let consumer = consumer.checked_rem(self.consumers.len())?;
                if !self.can_drop(&self.consumers[consumer]) {
                    return None;
                }
                let consumer = self.consumers.remove(consumer);
                self.drop_consumer(consumer).await;
                (Outcome::Done, Outcome::Done)
            }
            Step::Purge { connection, queue } => {
                let queue = prefixed(&prefix, queue);
                tokio::join!(
                    self.memory.purge(*connection, &queue),
                    self.rabbitmq.purge(*connection, &queue)
                )
            }
            Step::Inspect { connection, queue } => {
                let (memory, rabbitmq) = self.counts(*connection, queue).await;
                (Outcome::Info(self.expected_counts(queue, memory)), Outcome::Info(rabbitmq))
            }
            Step::LoseConnection { connection } => return self.lose_connection(*connection).await,
        })
    }

    async fn declare(&mut self, connection: usize, topology: &Topology) -> (Outcome, Outcome) {
        let prefixed = prefixed_topology(&self.prefix, topology);
        let outcomes = tokio::join!(
            self.memory.declare(connection, &prefixed),
            self.rabbitmq.declare(connection, &prefixed)
        );
        if outcomes == (Outcome::Done, Outcome::Done) {
            for queue in &topology.queues {
                self.queues.insert(queue.name.to_string(), queue.clone());
            }
            self.may_miss_exchanges |= topology.exchanges.iter().any(|new| new.auto_delete);
            self.exchanges.extend(topology.exchanges.iter().map(|new| new.name.to_string()));
        }
        outcomes
    }

    async fn consume(
        &mut self,
        connection: usize,
        queue: &str,
        prefetch: u16,
        exclusive: bool,
    ) -> Option<(Outcome, Outcome)> {
        let kind = self.queues.get(queue).map(|queue| queue.kind);
        // Difference `exclusive-consumers`.
        let exclusive = exclusive && kind != Some(QueueKind::Quorum);
        let single_active = self.is_single_active(queue);
        // Only on one connection is the order of consumers defined.
        let connection = if single_active { 0 } else { connection };
        let is_consumed = self.consumers.iter().any(|consumer| consumer.queue == queue);
        // Difference `competing-consumers`.
        if is_consumed && !single_active && !exclusive {
            return None;
        }
        let name = prefixed(&self.prefix, queue);
        let consumers = tokio::join!(
            self.memory.consume(connection, &name, prefetch, exclusive),
            self.rabbitmq.consume(connection, &name, prefetch, exclusive)
        );
        Some(match consumers {
            (Ok(memory), Ok(rabbitmq)) => {
                let id = self.next_consumer;
                self.next_consumer += 1;
                let queue = queue.to_owned();
                let ended = false;
                self.consumers.push(ConsumerPair {
                    id,
                    connection,
                    queue,
                    memory,
                    rabbitmq,
                    ended,
                });
                (Outcome::Done, Outcome::Done)
            }
            (memory, rabbitmq) => (Outcome::of_call(memory), Outcome::of_call(rabbitmq)),
        })
    }

    /// Receives up to `max` messages from the in-memory broker and as many from RabbitMQ.
    async fn receive(&mut self, consumer: usize, max: usize) -> (Outcome, Outcome) {
        let (mut all_memory, mut all_rabbitmq) = (Vec::new(), Vec::new());
        let consumer = &mut self.consumers[consumer];
        while !consumer.ended && all_memory.len() < max {
            let (mut memory, memory_delivery) =
                receive(&mut consumer.memory, MEMORY_TIMEOUT, &self.prefix).await;
            if memory == Received::Timeout {
                break;
            }
            let (mut rabbitmq, rabbitmq_delivery) =
                receive(&mut consumer.rabbitmq, RABBITMQ_TIMEOUT, &self.prefix).await;
            // One consumer may have prefetched more than the other.
            let deleted = Received::End(Some(ErrorKind::NotFound));
            while rabbitmq == deleted && matches!(memory, Received::Message(_)) {
                self.summary.ignored.push(DELETED_QUEUE);
                memory = receive(&mut consumer.memory, MEMORY_TIMEOUT, &self.prefix).await.0;
            }
            while memory == deleted && matches!(rabbitmq, Received::Message(_)) {
                self.summary.ignored.push(DELETED_QUEUE);
                rabbitmq = receive(&mut consumer.rabbitmq, RABBITMQ_TIMEOUT, &self.prefix).await.0;
            }
            consumer.ended = matches!(memory, Received::End(_));
            if let (Received::Message(record), Some(memory), Some(rabbitmq)) =
                (&memory, memory_delivery, rabbitmq_delivery)
            {
                self.summary.deliveries += 1;
                self.unsettled.push(DeliveryPair {
                    consumer: consumer.id,
                    connection: consumer.connection,
                    queue: consumer.queue.clone(),
                    record: (**record).clone(),
                    memory,
                    rabbitmq,
                });
            }
            let differs = match (&memory, &rabbitmq) {
                (Received::Message(memory), Received::Message(rabbitmq)) => {
                    memory.body != rabbitmq.body
                }
                (_, rabbitmq) => *rabbitmq == Received::Timeout,
            };
            all_memory.push(memory);
            all_rabbitmq.push(rabbitmq);
            if differs {
                break;
            }
        }
        (Outcome::Deliveries(all_memory), Outcome::Deliveries(all_rabbitmq))
    }

    async fn settle(
        &mut self,
        delivery: usize,
        settlement: Settlement,
    ) -> Option<(Outcome, Outcome)> {
        let index = delivery.checked_rem(self.unsettled.len())?;
        if settlement == Settlement::DelayedRetry && !self.can_delay_retry(index).await
            || settlement.requeues() && self.may_overflow(index).await
        {
            return None;
        }
        let DeliveryPair { consumer, memory, rabbitmq, .. } = self.unsettled.remove(index);
        settle(memory, settlement);
        settle(rabbitmq, settlement);
        if !self.has_unsettled(consumer) {
            self.dropped_consumers.retain(|(dropped, _)| *dropped != consumer);
        }
        sleep(self.pause).await;
        Some((Outcome::Done, Outcome::Done))
    }

    fn has_unsettled(&self, consumer: usize) -> bool {
        self.unsettled.iter().any(|delivery| delivery.consumer == consumer)
    }

    async fn drop_consumer(&mut self, consumer: ConsumerPair) {
        if self.has_unsettled(consumer.id) && !consumer.ended {
            self.dropped_consumers.push((consumer.id, consumer.queue.clone()));
        }
        drop(consumer);
        sleep(self.pause).await;
    }

    async fn lose_connection(&mut self, connection: usize) -> Option<(Outcome, Outcome)> {
        if !self.can_lose_connection(connection).await {
            return None;
        }
        let (lost, kept): (Vec<_>, _) = mem::take(&mut self.unsettled)
            .into_iter()
            .partition(|delivery| delivery.connection == connection);
        self.unsettled = kept;
        let unsettled = &self.unsettled;
        self.dropped_consumers
            .retain(|(id, _)| unsettled.iter().any(|delivery| delivery.consumer == *id));
        let outcomes = tokio::join!(
            self.memory.lose_connection(connection),
            self.rabbitmq.lose_connection(connection)
        );
        // Settling them has no effect now.
        drop(lost);
        sleep(self.pause).await;
        Some(outcomes)
    }

    async fn counts(&self, connection: usize, queue: &str) -> (QueueCounts, QueueCounts) {
        let name = prefixed(&self.prefix, queue);
        tokio::join!(self.memory.counts(connection, &name), self.rabbitmq.counts(connection, &name))
    }

    /// Waits until both brokers report the same counts for all queues.
    async fn compare_counts(&mut self) -> Result<(), String> {
        self.existing.clear();
        let names: BTreeSet<_> = self.queues.keys().cloned().collect();
        for queue in &names {
            let deadline = self.rabbitmq.env().now() + RABBITMQ_TIMEOUT;
            loop {
                let (memory, rabbitmq) = self.counts(0, queue).await;
                if rabbitmq == self.expected_counts(queue, memory) {
                    if memory == QueueCounts::Missing {
                        self.dropped_consumers.retain(|(_, other)| other != queue);
                    } else {
                        self.existing.insert(queue.clone());
                    }
                    if rabbitmq != memory {
                        self.summary.ignored.push(CONSUMER_COUNT);
                    }
                    break;
                }
                if self.rabbitmq.env().now() > deadline {
                    return Err(format!(
                        "counts of '{queue}'\nin memory: {memory:?}\non the broker: {rabbitmq:?}"
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the counts that RabbitMQ reports: difference `consumer-count`.
    fn expected_counts(&self, queue: &str, counts: QueueCounts) -> QueueCounts {
        let QueueCounts::Found { ready, mut consumers } = counts else { return counts };
        let is_quorum = self.queues.get(queue).is_some_and(|queue| queue.kind == QueueKind::Quorum);
        if is_quorum && self.protocol.is_some() || self.protocol == Some(Protocol::Amqp10) {
            if is_quorum && self.is_single_active(queue) {
                consumers = consumers.min(1);
            }
            let dropped = self.dropped_consumers.iter().filter(|(_, other)| other == queue).count();
            consumers += u32::try_from(dropped).unwrap_or(u32::MAX);
        }
        QueueCounts::Found { ready, consumers }
    }

    fn is_single_active(&self, queue: &str) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.single_active_consumer)
    }
}

fn settle(delivery: Delivery, settlement: Settlement) {
    match settlement {
        Settlement::Ack => delivery.ack(),
        Settlement::Release => delivery.release(),
        Settlement::Retry => delivery.retry(Duration::ZERO),
        Settlement::DelayedRetry => delivery.retry(SHORT),
        Settlement::Reject => delivery.reject("rejected by the program"),
        Settlement::Drop => drop(delivery),
    }
}
