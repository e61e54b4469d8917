//! Delivery limit of quorum queues: a limit of N allows N + 1 deliveries.

use std::time::Duration;

use futures_util::future;
use postrider_core::{
    Capability::{DeadLettering, QueueCounts},
    Queue,
};

use super::{
    Behaviour, Need, all_needing, dead_letter::assert_dead_letter, support::dead_letters_to,
};
use crate::{TestContext, context::text, harness::Fault};

pub(super) fn behaviours() -> Vec<Behaviour> {
    const NEEDS: &[Need] = &[Need::Topology, Need::DeliveryLimit];
    let behaviours = vec![
        Behaviour::new(limit_allows_one_more_delivery, NEEDS).needing(&[DeadLettering]),
        Behaviour::new(limit_zero_allows_one_delivery, NEEDS).needing(&[DeadLettering]),
        Behaviour::new(drops_message_at_limit_without_dead_letter_queue, NEEDS),
        Behaviour::new(
            limit_counts_delayed_retries,
            &[Need::Topology, Need::DeliveryLimit, Need::DelayedRetry],
        )
        .needing(&[DeadLettering]),
        Behaviour::new(
            limit_does_not_count_releases,
            &[Need::Topology, Need::DeliveryLimit, Need::UncountedRelease],
        )
        .needing(&[DeadLettering]),
        Behaviour::new(redelivers_indefinitely_without_limit, NEEDS),
        Behaviour::new(
            limit_counts_deliveries_lost_with_connection,
            &[Need::Topology, Need::DeliveryLimit, Need::Fault(Fault::ConnectionLoss)],
        )
        .needing(&[DeadLettering]),
        Behaviour::new(
            lost_connection_counts_once_with_two_consumers,
            &[
                Need::Topology,
                Need::DeliveryLimit,
                Need::ExactAttempts,
                Need::Fault(Fault::ConnectionLoss),
            ],
        )
        .needing(&[DeadLettering]),
    ];
    all_needing(&[QueueCounts], behaviours)
}

async fn limited(ctx: &TestContext, limit: u32) -> (String, String) {
    let dead = ctx.classic("dead").await;
    let queue = Queue::durable(ctx.name("limited"))
        .with_delivery_limit(limit)
        .with_dead_letter(dead_letters_to(&dead));
    (ctx.declare_queue(queue).await, dead)
}

async fn deliveries_with_limit(ctx: &TestContext, limit: u32, delay: Duration) -> u32 {
    let (queue, dead) = limited(ctx, limit).await;
    ctx.publish(&queue, ["poison"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    let mut dead_letters = ctx.consume(&dead, 1).await;
    let mut deliveries = 0;
    loop {
        tokio::select! {
            delivery = reader.next() => {
                deliveries += 1;
                let info = delivery.info();
                assert_eq!((info.attempt, info.failures), (deliveries, deliveries - 1), "{info:?}");
                assert!(deliveries < 50, "the limit has no effect");
                delivery.retry(delay);
            }
            letter = dead_letters.next() => {
                assert_dead_letter(&letter, &queue, "delivery_limit");
                assert_eq!(text(&letter), "poison");
                letter.ack();
                ctx.wait_for_ready(&queue, 0).await;
                return deliveries;
            }
        }
    }
}

async fn limit_allows_one_more_delivery(ctx: TestContext) {
    assert_eq!(deliveries_with_limit(&ctx, 3, Duration::ZERO).await, 4);
}

async fn limit_zero_allows_one_delivery(ctx: TestContext) {
    assert_eq!(deliveries_with_limit(&ctx, 0, Duration::ZERO).await, 1);
}

async fn limit_counts_delayed_retries(ctx: TestContext) {
    assert_eq!(deliveries_with_limit(&ctx, 2, Duration::from_secs(1)).await, 3);
}

async fn drops_message_at_limit_without_dead_letter_queue(ctx: TestContext) {
    let queue = Queue::durable(ctx.name("dropping")).with_delivery_limit(2);
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["poison", "good"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    let mut deliveries = 0;
    loop {
        let delivery = reader.next().await;
        if text(&delivery) == "good" {
            delivery.ack();
            break;
        }
        deliveries += 1;
        assert!(deliveries <= 3);
        delivery.retry(Duration::ZERO);
    }
    // "good" may be delivered between two attempts.
    while deliveries < 3 {
        reader.next().await.retry(Duration::ZERO);
        deliveries += 1;
    }
    reader.assert_no_delivery().await;
    ctx.wait_for_ready(&queue, 0).await;
}

async fn limit_does_not_count_releases(ctx: TestContext) {
    let (queue, dead) = limited(&ctx, 2).await;
    ctx.publish(&queue, ["poison"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    for _ in 0..10 {
        let delivery = reader.next().await;
        assert_eq!(delivery.info().failures, 0);
        delivery.release();
    }
    for failures in 0..3 {
        let delivery = reader.next().await;
        assert_eq!(delivery.info().failures, failures);
        delivery.retry(Duration::ZERO);
    }
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_dead_letter(&letter, &queue, "delivery_limit");
    letter.ack();
}

async fn redelivers_indefinitely_without_limit(ctx: TestContext) {
    let queue = Queue::durable(ctx.name("endless")).without_delivery_limit();
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["stubborn"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    // More than the default limit of the broker.
    for attempt in 1..=30 {
        let delivery = reader.next().await;
        assert_eq!(delivery.info().attempt, attempt);
        delivery.retry(Duration::ZERO);
    }
    assert_eq!(reader.bodies(1).await, ["stubborn"]);
}

async fn limit_counts_deliveries_lost_with_connection(ctx: TestContext) {
    crash_loop(&ctx, 1).await;
}

/// A broker that closes a connection channel by channel delivers the message to the other consumer
/// for a moment. That is not an attempt.
async fn lost_connection_counts_once_with_two_consumers(ctx: TestContext) {
    crash_loop(&ctx, 2).await;
}

async fn crash_loop(ctx: &TestContext, consumers: usize) {
    const LIMIT: u32 = 2;
    let (queue, dead) = limited(ctx, LIMIT).await;
    ctx.publish(&queue, ["poison"]).await;
    let victim = ctx.connect().await;
    let mut readers = Vec::new();
    for _ in 0..consumers {
        readers.push(ctx.consume_on(&victim.transport, &queue, 1).await);
    }
    for attempt in 1..=LIMIT + 1 {
        let next = readers.iter_mut().map(|reader| Box::pin(reader.next()));
        let (delivery, _, _) = future::select_all(next).await;
        assert_eq!(delivery.info().attempt, attempt, "{:?}", delivery.info());
        ctx.reconnect(&victim, u64::from(attempt) + 1).await;
        // Not before the loss: dropping a delivery requeues its message.
        drop(delivery);
    }
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_dead_letter(&letter, &queue, "delivery_limit");
    letter.ack();
    ctx.wait_for_ready(&queue, 0).await;
}
