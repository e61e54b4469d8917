//! Failures of one queue. Other resources continue, and the transport reports the missing queue until it is restored.

use std::{sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use postrider_core::{
    Capability::{self, QueueCounts, TemporaryQueues},
    Publisher, PublisherOptions, Queue, Topology, TransportEvent, Verdict,
};
use tokio::time;

use crate::{
    TestConsumer, TestContext,
    behaviour::{
        Behaviour, Need,
        malformed_messages::NOT_UTF8,
        need::{MALFORMED_MESSAGES, NETWORK},
        support::message_to,
    },
    context::text,
    harness::{Connection, Fault},
    raw::{Property, RawMessage, field},
    wait::until_ok,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    const QUORUM: &[Need] =
        &[Need::Topology, Need::Fault(Fault::ConnectionLoss), Need::Fault(Fault::QuorumLoss)];
    const QUEUE_CRASH: &[Need] = &[Need::Topology, Need::Fault(Fault::QueueCrash)];
    const QUEUE_OUTAGE: &[Need] = &[Need::Topology, Need::Fault(Fault::QueueOutage)];
    const CLUSTER: &[Need] = &[Need::Topology, Need::Fault(Fault::NodeOutage)];
    vec![
        Behaviour::new(restores_other_resources_while_queue_is_locked, NETWORK)
            .needing(&[TemporaryQueues]),
        Behaviour::new(restores_other_resources_while_queue_has_no_quorum, QUORUM),
        Behaviour::new(consumer_continues_after_queue_crash, QUEUE_CRASH).needing(&[QueueCounts]),
        Behaviour::new(consumer_continues_after_queue_outage, QUEUE_OUTAGE).needing(&[QueueCounts]),
        Behaviour::new(restores_other_resources_while_node_is_down, CLUSTER),
        Behaviour::new(undeliverable_decimal_header_blocks_only_its_queue, MALFORMED_MESSAGES)
            .needing(&[Capability::Topology]),
        Behaviour::new(undeliverable_reply_to_blocks_only_its_queue, MALFORMED_MESSAGES)
            .needing(&[Capability::Topology]),
        Behaviour::new(dead_letters_only_the_undeliverable_message, MALFORMED_MESSAGES)
            .needing(&[Capability::Topology]),
    ]
}

/// RabbitMQ answers after 65 seconds when a queue without quorum is consumed.
const RESTORED_WITHIN: Duration = Duration::from_secs(90);

/// Shorter than the operation timeout: the report must not wait for an answer of the broker.
const REPORTED_WITHIN: Duration = Duration::from_secs(20);

pub(super) struct Neighbour {
    ctx: TestContext,
    publisher: Arc<dyn Publisher>,
    queue: String,
    reader: TestConsumer,
    sent: usize,
}

impl Neighbour {
    pub(super) async fn new(ctx: &TestContext, victim: &Connection) -> Self {
        let queue = ctx.queue("healthy").await;
        let options = PublisherOptions::default().with_timeout(Duration::from_secs(5));
        let publisher = victim.transport.publisher(options).await.expect("a publisher");
        let reader = ctx.consume_on(&victim.transport, &queue, 10).await;
        Self { ctx: ctx.clone(), publisher, queue, reader, sent: 0 }
    }

    /// Repeats until the message is accepted, and returns its body.
    pub(super) async fn publish(&mut self, when: &str) -> String {
        self.sent += 1;
        let body = self.sent.to_string();
        let envelope = message_to(&self.queue, body.clone());
        self.ctx
            .eventually(&format!("a publish is accepted {when}"), async || {
                match self.publisher.send(envelope.clone()).await {
                    Ok(confirm) => match confirm.await {
                        Verdict::Accepted => Ok(()),
                        verdict => Err(format!("{verdict:?}")),
                    },
                    Err(error) => Err(error.to_string()),
                }
            })
            .await;
        body
    }

    pub(super) async fn round_trip(&mut self, when: &str) {
        let body = self.publish(when).await;
        while self.reader.bodies(1).await != [&*body] {}
    }
}

type Events = BoxStream<'static, TransportEvent>;

fn is_missing(victim: &Connection, queue: &str) -> bool {
    victim.transport.health().missing.iter().any(|missing| missing.entity.contains(queue))
}

async fn wait_until_missing(
    ctx: &TestContext,
    victim: &Connection,
    events: &mut Events,
    queue: &str,
) {
    let not_restored = |event: &TransportEvent| match event {
        TransportEvent::NotRestored { entity, .. } => entity.contains(queue).then_some(()),
        _ => None,
    };
    ctx.wait_for_event_within(REPORTED_WITHIN, events, "NotRestored", not_restored).await;
    ctx.eventually("the health lists the queue", async || match is_missing(victim, queue) {
        true => Ok(()),
        false => Err(format!("{:?}", victim.transport.health())),
    })
    .await;
}

async fn wait_until_restored(
    ctx: &TestContext,
    victim: &Connection,
    events: &mut Events,
    queue: &str,
    reader: &mut TestConsumer,
) {
    let restored = |event: &TransportEvent| match event {
        TransportEvent::ResourceRestored { entity } => entity.contains(queue).then_some(()),
        _ => None,
    };
    ctx.wait_for_event_within(RESTORED_WITHIN, events, "ResourceRestored", restored).await;
    receives_again(ctx, queue, reader).await;
    ctx.wait_until_nothing_is_missing(victim).await;
}

async fn receives_again(ctx: &TestContext, queue: &str, reader: &mut TestConsumer) {
    ctx.publish(queue, ["after"]).await;
    reader.next_after_loss("after").await.ack();
}

/// Another connection declares the exclusive queue during the loss.
async fn restores_other_resources_while_queue_is_locked(ctx: TestContext) {
    let (proxy, victim) = ctx.connect_through_proxy(Duration::from_secs(30)).await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let queue = ctx.name("locked");
    let exclusive = Topology::new().queue(Queue::exclusive(queue.clone()));
    ctx.remove_later(exclusive.clone());
    victim.transport.declare(&exclusive).await.expect("declared");
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    let mut events = victim.transport.events();
    proxy.refuse();
    proxy.cut();
    let other = ctx.connect().await;
    ctx.eventually("another connection declares the queue", async || {
        other.transport.declare(&exclusive).await.map_err(|error| error.to_string())
    })
    .await;
    proxy.heal();
    neighbour.round_trip("while the queue is locked").await;
    wait_until_missing(&ctx, &victim, &mut events, &queue).await;
    other.transport.close(Duration::from_secs(5)).await.expect("closed");
    wait_until_restored(&ctx, &victim, &mut events, &queue, &mut reader).await;
}

async fn restores_other_resources_while_queue_has_no_quorum(ctx: TestContext) {
    let queue = ctx.queue("without-quorum").await;
    let victim = ctx.connect().await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    let mut events = victim.transport.events();
    ctx.begin_on(Fault::QuorumLoss, &queue).await;
    victim.cut().await;
    neighbour.round_trip("after the loss").await;
    wait_until_missing(&ctx, &victim, &mut events, &queue).await;
    neighbour.round_trip("while the queue is missing").await;
    ctx.end(Fault::QuorumLoss).await;
    wait_until_restored(&ctx, &victim, &mut events, &queue, &mut reader).await;
}

/// The broker restarts the queue with its messages, but cancels its consumers as if it was deleted.
async fn consumer_continues_after_queue_crash(ctx: TestContext) {
    let queue = ctx.classic("crashing").await;
    let victim = ctx.connect().await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    ctx.publish(&queue, ["unacked"]).await;
    let _unacked = reader.next().await;
    ctx.begin_on(Fault::QueueCrash, &queue).await;
    assert_eq!(reader.bodies(1).await, ["unacked"]);
    ctx.publish(&queue, ["after"]).await;
    assert_eq!(reader.bodies(1).await, ["after"]);
    neighbour.round_trip("after the crash").await;
    ctx.wait_for_consumers(&queue, 1).await;
}

/// RabbitMQ answers `NOT_FOUND`, as for a deleted queue.
async fn consumer_continues_after_queue_outage(ctx: TestContext) {
    let queue = ctx.classic("down").await;
    let victim = ctx.connect().await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    ctx.publish(&queue, ["before"]).await;
    reader.next().await.ack();
    let mut events = victim.transport.events();
    ctx.begin_on(Fault::QueueOutage, &queue).await;
    wait_until_missing(&ctx, &victim, &mut events, &queue).await;
    // Long enough for several attempts to consume the queue.
    let end = ctx.env().now() + Duration::from_secs(5);
    while ctx.env().now() < end {
        neighbour.round_trip("during the outage").await;
        reader.assert_no_delivery().await;
    }
    ctx.end(Fault::QueueOutage).await;
    wait_until_restored(&ctx, &victim, &mut events, &queue, &mut reader).await;
    ctx.wait_for_consumers(&queue, 1).await;
}

/// Stops a node of a cluster, with a classic queue and the majority of a quorum queue.
async fn restores_other_resources_while_node_is_down(ctx: TestContext) {
    let queues = [
        ctx.queue_on_other_node("classic", false).await,
        ctx.queue_on_other_node("quorum", true).await,
    ];
    let victim = ctx.connect().await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let mut readers = Vec::new();
    for queue in &queues {
        readers.push(ctx.consume_on(&victim.transport, queue, 10).await);
    }
    let mut events = victim.transport.events();
    ctx.begin(Fault::NodeOutage).await;
    wait_until_missing(&ctx, &victim, &mut events, &queues[0]).await;
    neighbour.round_trip("while the node is down").await;
    victim.cut().await;
    neighbour.round_trip("after the loss").await;
    let deadline = ctx.env().now() + REPORTED_WITHIN;
    while !queues.iter().all(|queue| is_missing(&victim, queue)) {
        let health = victim.transport.health();
        assert!(ctx.env().now() < deadline, "both queues must be missing: {health:?}");
        neighbour.round_trip("while queues are missing").await;
        time::sleep(TestContext::QUIET_PERIOD).await;
    }
    ctx.end(Fault::NodeOutage).await;
    for (queue, reader) in queues.iter().zip(&mut readers) {
        until_ok(RESTORED_WITHIN, async || match is_missing(&victim, queue) {
            true => Err(format!("'{queue}' is still missing")),
            false => Ok(()),
        })
        .await;
        receives_again(&ctx, queue, reader).await;
    }
}

fn with_decimal_header() -> RawMessage {
    let price = field("price", b'D', [2, 0, 0, 0x04, 0xd2]);
    RawMessage::new("undeliverable").with_headers(price)
}

async fn undeliverable_decimal_header_blocks_only_its_queue(ctx: TestContext) {
    undeliverable_message_blocks_only_its_queue(ctx, &with_decimal_header(), false).await;
}

async fn undeliverable_reply_to_blocks_only_its_queue(ctx: TestContext) {
    let message = RawMessage::new("undeliverable").with_text(Property::ReplyTo, NOT_UTF8);
    undeliverable_message_blocks_only_its_queue(ctx, &message, true).await;
}

/// A quorum queue dead-letters the message after it has ended as many connections as its delivery
/// limit allows. The other messages must be delivered.
async fn dead_letters_only_the_undeliverable_message(ctx: TestContext) {
    const VALID: [&str; 5] = ["1", "2", "3", "4", "5"];
    let queue = Queue::durable(ctx.name("limited")).with_delivery_limit(5);
    let queue = ctx.declare_queue(queue).await;
    let mut raw = ctx.raw_amqp091().await;
    raw.publish(&queue, &with_decimal_header()).await.expect("stored");
    ctx.publish(&queue, VALID).await;
    let victim = ctx.connect().await;
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    neighbour.round_trip("during the deliveries").await;
    let mut missing = VALID.to_vec();
    while !missing.is_empty() {
        let delivery = reader.next().await;
        missing.retain(|body| *body != text(&delivery));
        delivery.ack();
    }
    neighbour.round_trip("after the deliveries").await;
}

/// RabbitMQ cannot convert some messages from AMQP 0.9.1 to AMQP 1.0, and ends the consumer's session or connection
/// each time.
async fn undeliverable_message_blocks_only_its_queue(
    ctx: TestContext,
    message: &RawMessage,
    is_malformed: bool,
) {
    let queue = ctx.classic("blocked").await;
    let victim = ctx.connect().await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let mut reader = ctx.consume_on(&victim.transport, &queue, 10).await;
    ctx.raw_amqp091().await.publish(&queue, message).await.expect("stored");
    let is_delivered = ctx
        .eventually("the message is delivered, or its queue is missing", async || {
            let recv = reader.consumer().recv();
            if let Ok(received) = time::timeout(Duration::from_millis(100), recv).await {
                let delivery = received.expect("not ended").expect("a delivery");
                assert_eq!(delivery.info().malformed.is_some(), is_malformed, "{delivery:?}");
                delivery.ack();
                return Ok(true);
            }
            match is_missing(&victim, &queue) {
                true => Ok(false),
                false => Err(format!("{:?}", victim.transport.health())),
            }
        })
        .await;
    for _ in 0..20 {
        neighbour.round_trip("while the queue is blocked").await;
        time::sleep(Duration::from_millis(100)).await;
    }
    if !is_delivered {
        // Fails while the broker tries to deliver the message.
        ctx.eventually("the message is purged", async || {
            match ctx.transport().purge(&queue).await {
                Ok(1) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
    receives_again(&ctx, &queue, &mut reader).await;
}
