use std::time::Duration;

use postrider_core::{
    Capability::{QueueCounts, SingleActiveConsumers},
    Queue, Topology,
};

use super::{Behaviour, all_needing, need::TOPOLOGY, support::numbers};
use crate::{TestContext, context::text};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(delivers_to_one_consumer_only, TOPOLOGY),
        Behaviour::new(next_consumer_continues_in_order, TOPOLOGY).needing(&[QueueCounts]),
        Behaviour::new(next_connection_continues_with_unacked_messages, TOPOLOGY),
    ];
    all_needing(&[SingleActiveConsumers], behaviours)
}

fn queues(ctx: &TestContext) -> [Queue; 2] {
    ctx.both_kinds().map(Queue::single_active_consumer)
}

async fn delivers_to_one_consumer_only(ctx: TestContext) {
    for queue in queues(&ctx) {
        let queue = ctx.declare_queue(queue).await;
        let mut active = ctx.consume(&queue, 10).await;
        let mut waiting = ctx.consume(&queue, 10).await;
        ctx.publish(&queue, numbers(0..50)).await;
        assert_eq!(active.bodies(50).await, numbers(0..50));
        waiting.assert_no_delivery().await;
        active.assert_no_delivery().await;
    }
}

async fn next_consumer_continues_in_order(ctx: TestContext) {
    for queue in queues(&ctx) {
        let queue = ctx.declare_queue(queue).await;
        ctx.publish(&queue, numbers(0..30)).await;
        let mut first = ctx.consume(&queue, 5).await;
        let mut second = ctx.consume(&queue, 5).await;
        let mut third = ctx.consume(&queue, 5).await;
        assert_eq!(first.bodies(10).await, numbers(0..10));
        drop(first);
        assert_eq!(second.bodies(10).await, numbers(10..20));
        third.assert_no_delivery().await;
        drop(second);
        assert_eq!(third.bodies(10).await, numbers(20..30));
        drop(third);
        ctx.wait_for_ready(&queue, 0).await;
    }
}

async fn next_connection_continues_with_unacked_messages(ctx: TestContext) {
    for queue in queues(&ctx) {
        let first = ctx.connect().await.transport;
        // Some protocols do not report the argument, so the transport has to know the declaration.
        first.declare(&Topology::new().queue(queue.clone())).await.expect("declared");
        let queue = ctx.declare_queue(queue).await;
        ctx.publish(&queue, numbers(0..4)).await;
        let mut active = ctx.consume_on(&first, &queue, 1).await;
        let mut waiting = ctx.consume(&queue, 1).await;
        assert_eq!(active.bodies(1).await, ["0"]);
        let held = active.next().await;
        assert_eq!(text(&held), "1");
        first.close(Duration::ZERO).await.expect_err("an unacked delivery");
        drop(held);
        let redelivered = waiting.next().await;
        assert_eq!(text(&redelivered), "1");
        assert!(redelivered.info().redelivered);
        redelivered.ack();
        assert_eq!(waiting.bodies(2).await, ["2", "3"]);
    }
}
