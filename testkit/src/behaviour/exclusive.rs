use std::time::Duration;

use postrider_core::{
    Capability::{
        DeadLettering, LengthLimits, QueueCounts, SingleActiveConsumers, TemporaryQueues,
    },
    ConsumerOptions, ErrorKind, PublisherExt, Queue, Topology,
};

use super::{
    Behaviour, Need, all_needing,
    need::TOPOLOGY,
    support::{dead_letters_to, message_to, publisher_on},
};
use crate::{TestContext, context::expect_error};

pub(super) fn behaviours() -> Vec<Behaviour> {
    const CONSUMERS: &[Need] = &[Need::Topology, Need::ExclusiveConsumers];
    let behaviours = vec![
        Behaviour::new(locks_exclusive_queue_to_its_connection, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(exclusive_queue_accepts_publishes_of_other_connections, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(deletes_exclusive_queue_with_its_connection, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(rejects_consumers_beside_exclusive_consumer, CONSUMERS),
        Behaviour::new(rejects_exclusive_consumer_on_queue_in_use, CONSUMERS),
        Behaviour::new(rejects_exclusive_consumer_on_single_active_consumer_queue, CONSUMERS)
            .needing(&[SingleActiveConsumers]),
        Behaviour::new(deletes_auto_delete_queue_with_its_last_consumer, TOPOLOGY)
            .needing(&[TemporaryQueues]),
        Behaviour::new(auto_delete_drops_requeued_messages, TOPOLOGY).needing(&[
            TemporaryQueues,
            DeadLettering,
            LengthLimits,
        ]),
        Behaviour::new(keeps_auto_delete_queue_until_first_consumer, TOPOLOGY)
            .needing(&[TemporaryQueues]),
    ];
    all_needing(&[QueueCounts], behaviours)
}

async fn locks_exclusive_queue_to_its_connection(ctx: TestContext) {
    let queue = Queue::exclusive(ctx.name("locked"));
    let topology = Topology::new().queue(queue.clone());
    let queue = ctx.declare_queue(queue).await;
    let other = ctx.connect().await.transport;
    let locked = &[ErrorKind::Locked];
    expect_error(other.declare(&topology).await, locked, "declaring");
    expect_error(other.remove(&topology).await, locked, "deleting");
    expect_error(other.queue_info(&queue).await, locked, "reading queue information");
    expect_error(other.purge(&queue).await, locked, "purging");
    expect_error(other.consumer(&queue, ConsumerOptions::default()).await, locked, "consuming");
    ctx.transport().declare(&topology).await.expect("the owner can declare it again");
    ctx.publish(&queue, ["x"]).await;
    assert_eq!(ctx.consume(&queue, 1).await.bodies(1).await, ["x"]);
}

async fn exclusive_queue_accepts_publishes_of_other_connections(ctx: TestContext) {
    let queue = ctx.declare_queue(Queue::exclusive(ctx.name("replies"))).await;
    let other = ctx.connect().await.transport;
    let publisher = publisher_on(&other).await;
    publisher.publish(message_to(&queue, "reply")).await.expect("published");
    ctx.assert_messages(&queue, &["reply"]).await;
}

async fn deletes_exclusive_queue_with_its_connection(ctx: TestContext) {
    let owner = ctx.connect().await.transport;
    let queue = ctx.name("exclusive");
    let topology = Topology::new().queue(Queue::exclusive(queue.clone()));
    owner.declare(&topology).await.expect("declared");
    owner.close(Duration::from_secs(5)).await.expect("closed");
    ctx.wait_for_deletion(&queue).await;
    ctx.declare(topology).await;
}

async fn rejects_consumers_beside_exclusive_consumer(ctx: TestContext) {
    // Quorum queues have no exclusive consumers.
    let queue = ctx.classic("exclusive").await;
    let other = ctx.connect().await.transport;
    let exclusive = ConsumerOptions::default().exclusive();
    let first = ctx.transport().consumer(&queue, exclusive.clone()).await;
    let first = first.expect("a consumer");
    for options in [ConsumerOptions::default(), exclusive] {
        for transport in [&other, ctx.transport()] {
            let second = transport.consumer(&queue, options.clone()).await;
            expect_error(second, &[ErrorKind::Locked], "a second consumer");
        }
    }
    drop(first);
    ctx.eventually("others can consume again", async || {
        let consumer = other.consumer(&queue, ConsumerOptions::default()).await;
        consumer.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

async fn rejects_exclusive_consumer_on_queue_in_use(ctx: TestContext) {
    let queue = ctx.classic("used").await;
    let _first = ctx.consume(&queue, 1).await;
    let second = ctx.transport().consumer(&queue, ConsumerOptions::default().exclusive()).await;
    expect_error(second, &[ErrorKind::Locked], "an exclusive consumer");
}

async fn rejects_exclusive_consumer_on_single_active_consumer_queue(ctx: TestContext) {
    let queue = Queue::classic(ctx.name("one")).single_active_consumer();
    let queue = ctx.declare_queue(queue).await;
    let consumer = ctx.transport().consumer(&queue, ConsumerOptions::default().exclusive()).await;
    expect_error(consumer, &[ErrorKind::Locked], "an exclusive consumer");
}

async fn auto_delete_drops_requeued_messages(ctx: TestContext) {
    let dead = ctx.queue("dead").await;
    let queue = Queue::classic(ctx.name("auto"))
        .auto_delete()
        .with_max_length(1)
        .with_dead_letter(dead_letters_to(&dead));
    let queue = ctx.declare_queue(queue).await;
    let reader = ctx.consume(&queue, 1).await;
    ctx.publish(&queue, ["unread", "ready"]).await;
    drop(reader);
    ctx.wait_for_deletion(&queue).await;
    ctx.wait_for_ready(&dead, 0).await;
}

async fn deletes_auto_delete_queue_with_its_last_consumer(ctx: TestContext) {
    let queue = ctx.declare_queue(Queue::classic(ctx.name("auto")).auto_delete()).await;
    let other = ctx.connect().await.transport;
    let first = ctx.consume(&queue, 1).await;
    let second = ctx.consume_on(&other, &queue, 1).await;
    drop(first);
    ctx.wait_for_consumers(&queue, 1).await;
    ctx.publish(&queue, ["x"]).await;
    drop(second);
    ctx.wait_for_deletion(&queue).await;
}

async fn keeps_auto_delete_queue_until_first_consumer(ctx: TestContext) {
    let queue = ctx.declare_queue(Queue::classic(ctx.name("unused")).auto_delete()).await;
    ctx.publish(&queue, ["waiting"]).await;
    ctx.wait_for_ready(&queue, 1).await;
    let mut reader = ctx.consume(&queue, 1).await;
    assert_eq!(reader.bodies(1).await, ["waiting"]);
    drop(reader);
    ctx.wait_for_deletion(&queue).await;
}
