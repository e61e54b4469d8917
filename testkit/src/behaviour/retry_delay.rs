//! The retry delay of a queue, which applies to retries without an explicit delay.

use std::time::Duration;

use postrider_core::{
    Capability::{DeadLettering, QueueCounts},
    Delivery, Queue,
};

use super::{
    Behaviour, Need, all_needing, dead_letter::assert_dead_letter, support::dead_letters_to,
};
use crate::{TestConsumer, TestContext, context::text};

pub(super) fn behaviours() -> Vec<Behaviour> {
    const NEEDS: &[Need] = &[Need::Topology, Need::DeliveryLimit, Need::DelayedRetry];
    let behaviours = vec![
        Behaviour::new(retry_delay_grows_with_failures, NEEDS),
        Behaviour::new(retry_delay_applies_only_to_failed_messages, NEEDS),
        Behaviour::new(explicit_retry_delay_overrides_delay_of_queue, NEEDS),
        Behaviour::new(dead_letters_last_failure_without_delay, NEEDS).needing(&[DeadLettering]),
    ];
    all_needing(&[QueueCounts], behaviours)
}

async fn declare(ctx: &TestContext, min: Duration, max: Duration) -> String {
    let queue = Queue::durable(ctx.name("delayed")).with_retry_delay(min, max);
    ctx.declare_queue(queue).await
}

async fn redelivery(
    ctx: &TestContext,
    reader: &mut TestConsumer,
    delivery: Delivery,
    explicit: Duration,
    expected: Duration,
) -> Delivery {
    let (body, attempt) = (text(&delivery), delivery.info().attempt);
    let began = ctx.env().now();
    delivery.retry(explicit);
    let redelivered = reader.next().await;
    ctx.assert_on_time(ctx.env().now() - began, expected);
    assert_eq!((text(&redelivered), redelivered.info().attempt), (body, attempt + 1));
    redelivered
}

async fn retry_delay_grows_with_failures(ctx: TestContext) {
    let (min, max) = (Duration::from_millis(400), Duration::from_secs(1));
    let queue = declare(&ctx, min, max).await;
    ctx.publish(&queue, ["x"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    let mut delivery = reader.next().await;
    for failures in 1..=4 {
        let expected = (min * failures).min(max);
        delivery = redelivery(&ctx, &mut reader, delivery, Duration::ZERO, expected).await;
        assert_eq!(delivery.info().failures, failures);
    }
    delivery.ack();
    ctx.wait_for_ready(&queue, 0).await;
}

async fn retry_delay_applies_only_to_failed_messages(ctx: TestContext) {
    let delay = Duration::from_secs(2);
    let queue = declare(&ctx, delay, delay).await;
    ctx.publish(&queue, ["failed", "released"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    reader.next().await.retry(Duration::ZERO);
    let released = reader.next().await;
    assert_eq!(text(&released), "released");
    released.release();
    assert_eq!(reader.bodies(2).await, ["released", "failed"]);
    ctx.wait_for_ready(&queue, 0).await;
}

async fn explicit_retry_delay_overrides_delay_of_queue(ctx: TestContext) {
    let (explicit, long) = (Duration::from_millis(400), Duration::from_secs(60));
    let queue = declare(&ctx, long, long).await;
    ctx.publish(&queue, ["x"]).await;
    let mut reader = ctx.consume(&queue, 1).await;
    let delivery = reader.next().await;
    redelivery(&ctx, &mut reader, delivery, explicit, explicit).await.ack();
    ctx.wait_for_ready(&queue, 0).await;
}

async fn dead_letters_last_failure_without_delay(ctx: TestContext) {
    let long = Duration::from_secs(60);
    let dead = ctx.classic("dead").await;
    let queue = Queue::durable(ctx.name("delayed"))
        .with_delivery_limit(0)
        .with_retry_delay(long, long)
        .with_dead_letter(dead_letters_to(&dead));
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["x"]).await;
    ctx.consume(&queue, 1).await.next().await.retry(Duration::ZERO);
    let letter = ctx.consume(&dead, 1).await.next().await;
    assert_dead_letter(&letter, &queue, "delivery_limit");
    letter.ack();
    ctx.wait_for_ready(&queue, 0).await;
}
