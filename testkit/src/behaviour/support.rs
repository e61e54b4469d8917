use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use postrider_core::{
    Address, Binding, DeadLetter, Envelope, Exchange, Message, Publisher, PublisherOptions, Queue,
    Topology, Transport, TransportEvent, Verdict,
};

use crate::{TestContext, harness::Connection};

pub(super) fn numbers(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

pub(super) fn sort_numerically(bodies: &mut [String]) {
    bodies.sort_by_key(|body| body.parse::<usize>().unwrap_or(usize::MAX));
}

pub(super) fn message_to(queue: &str, body: impl Into<Bytes>) -> Envelope {
    Envelope::new(Address::queue(queue.to_owned()), Message::new(body))
}

/// Sends dead letters to `queue` by the default exchange.
pub(super) fn dead_letters_to(queue: &str) -> DeadLetter {
    DeadLetter::to("").with_routing_key(queue.to_owned())
}

pub(super) async fn publisher_on(transport: &Arc<dyn Transport>) -> Arc<dyn Publisher> {
    transport.publisher(PublisherOptions::default()).await.expect("a publisher")
}

pub(super) fn lost(event: &TransportEvent) -> Option<()> {
    matches!(event, TransportEvent::Lost { .. }).then_some(())
}

pub(super) fn blocked(event: &TransportEvent) -> Option<()> {
    matches!(event, TransportEvent::Blocked { .. }).then_some(())
}

pub(super) fn cancelled(event: &TransportEvent) -> Option<String> {
    match event {
        TransportEvent::ConsumerCancelled { queue, .. } => Some(queue.clone()),
        _ => None,
    }
}

pub(super) fn stale(event: &TransportEvent) -> Option<String> {
    match event {
        TransportEvent::StaleSettlement { queue } => Some(queue.clone()),
        _ => None,
    }
}

impl TestContext {
    /// The queues are not declared yet.
    pub(super) fn both_kinds(&self) -> [Queue; 2] {
        [Queue::durable(self.name("quorum")), Queue::classic(self.name("classic"))]
    }

    pub(super) async fn quorum_and_classic(&self) -> [String; 2] {
        [self.queue("quorum").await, self.classic("classic").await]
    }

    pub(super) async fn declare_bound(&self, exchange: Exchange, queue: &str, key: &str) {
        let binding = Binding::queue(exchange.name.clone(), queue.to_owned(), key.to_owned());
        self.declare(Topology::new().exchange(exchange).bind(binding)).await;
    }

    pub(super) async fn verdict_of(
        &self,
        publisher: &dyn Publisher,
        envelope: Envelope,
    ) -> Verdict {
        let confirm = self.send(publisher, envelope).await;
        self.verdict(confirm).await
    }

    pub(super) async fn reconnect(&self, connection: &Connection, epoch: u64) {
        let mut events = connection.transport.events();
        connection.cut().await;
        self.wait_for_restored(&mut events, epoch).await;
        self.wait_until_nothing_is_missing(connection).await;
    }

    /// `Restored` does not wait for what a slow broker has not restored yet.
    pub(super) async fn wait_until_nothing_is_missing(&self, connection: &Connection) {
        self.eventually("nothing is missing", async || {
            let health = connection.transport.health();
            if health.missing.is_empty() { Ok(()) } else { Err(format!("{health:?}")) }
        })
        .await;
    }

    pub(super) async fn wait_until_ready(&self, transport: &Arc<dyn Transport>) {
        self.eventually("the transport is ready", async || {
            let health = transport.health();
            if health.is_ready() { Ok(()) } else { Err(format!("{health:?}")) }
        })
        .await;
    }

    /// Checks that something with a delay happened neither early nor too late.
    #[track_caller]
    pub(super) fn assert_on_time(&self, took: Duration, delay: Duration) {
        assert!(took >= delay, "took {took:?} instead of {delay:?}");
        self.assert_at_most(took, delay + self.timing_tolerance());
    }
}
