use std::mem;

use postrider_core::{Exchange, Topology};
use tokio::time::sleep;

use super::{Executor, MEMORY_TIMEOUT};
use crate::differential::{
    client::{prefixed_topology, receive},
    outcome::{Outcome, Received},
};

impl Executor<'_> {
    /// Receives and acks all messages on both brokers.
    pub(super) async fn drain(&mut self) -> Result<(), String> {
        self.ack_unsettled().await;
        let mut names: Vec<_> = self.queues.keys().cloned().collect();
        names.sort();
        for queue in names {
            if !self.consumers.iter().any(|consumer| consumer.queue == queue) {
                let outcomes = self.consume(0, &queue, 10, false).await;
                if let Some((memory, rabbitmq)) = outcomes {
                    self.compare(&memory, &rabbitmq)?;
                }
            }
            while let Some(index) =
                self.consumers.iter().position(|consumer| consumer.queue == queue)
            {
                loop {
                    let (memory, rabbitmq) = self.receive(index, 1).await;
                    self.compare(&memory, &rabbitmq)?;
                    self.ack_unsettled().await;
                    if memory == Outcome::Deliveries(Vec::new()) {
                        break;
                    }
                }
                let mut consumer = self.consumers.remove(index);
                let (extra, _) =
                    receive(&mut consumer.rabbitmq, MEMORY_TIMEOUT, &self.prefix).await;
                let expected = if consumer.ended { Received::End(None) } else { Received::Timeout };
                if extra != expected {
                    return Err(format!("only on the broker, from '{queue}': {extra:?}"));
                }
                self.drop_consumer(consumer).await;
            }
        }
        self.compare_counts().await
    }

    async fn ack_unsettled(&mut self) {
        for delivery in mem::take(&mut self.unsettled) {
            delivery.memory.ack();
            delivery.rabbitmq.ack();
        }
        self.dropped_consumers.clear();
        sleep(self.pause).await;
    }

    pub(super) async fn clean_up(&mut self) {
        self.consumers.clear();
        self.unsettled.clear();
        let mut topology = Topology::new();
        for queue in self.queues.values() {
            topology = topology.queue(queue.clone());
        }
        for exchange in &self.exchanges {
            topology = topology.exchange(Exchange::direct(exchange.clone()));
        }
        let topology = prefixed_topology(&self.prefix, &topology);
        tokio::join!(self.memory.remove(0, &topology), self.rabbitmq.remove(0, &topology));
    }
}
