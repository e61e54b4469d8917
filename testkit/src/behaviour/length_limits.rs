use std::ops::Range;

use postrider_core::{
    Capability::{DeadLettering, LengthLimits, QueueCounts},
    Overflow, Queue, QueueKind, Verdict,
};

use super::{
    Behaviour, all_needing,
    dead_letter::assert_dead_letter,
    need::TOPOLOGY,
    support::{dead_letters_to, message_to, numbers},
};
use crate::{TestContext, context::text};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(drops_oldest_message_at_max_length, TOPOLOGY),
        Behaviour::new(drops_oldest_message_at_max_length_bytes, TOPOLOGY),
        Behaviour::new(dead_letters_messages_dropped_at_max_length, TOPOLOGY)
            .needing(&[DeadLettering]),
        Behaviour::new(rejects_publishes_at_max_length, TOPOLOGY),
        Behaviour::new(rejects_publishes_at_max_length_bytes, TOPOLOGY),
        Behaviour::new(max_length_does_not_count_unacked_messages, TOPOLOGY),
    ];
    all_needing(&[QueueCounts, LengthLimits], behaviours)
}

async fn drops_oldest_message_at_max_length(ctx: TestContext) {
    for queue in ctx.both_kinds() {
        let queue =
            ctx.declare_queue(queue.with_max_length(10).with_overflow(Overflow::DropHead)).await;
        ctx.publish(&queue, numbers(0..25)).await;
        ctx.wait_for_ready(&queue, 10).await;
        ctx.assert_messages(&queue, &numbers(15..25)).await;
    }
}

/// A body of 10,000 bytes, so that properties hardly matter.
fn large(n: usize) -> String {
    format!("{n:010000}")
}

async fn drops_oldest_message_at_max_length_bytes(ctx: TestContext) {
    let bodies = |range: Range<usize>| range.map(large).collect::<Vec<_>>();
    for queue in ctx.both_kinds() {
        let queue = ctx
            .declare_queue(queue.with_max_length_bytes(105_000).with_overflow(Overflow::DropHead))
            .await;
        ctx.publish(&queue, bodies(0..25)).await;
        ctx.wait_for_ready(&queue, 10).await;
        ctx.assert_messages(&queue, &bodies(15..25)).await;
    }
}

async fn dead_letters_messages_dropped_at_max_length(ctx: TestContext) {
    for queue in ctx.both_kinds() {
        let dead = ctx.classic(&format!("dead-{}", queue.kind)).await;
        let queue = queue
            .with_max_length(2)
            .with_overflow(Overflow::DropHead)
            .with_dead_letter(dead_letters_to(&dead));
        let queue = ctx.declare_queue(queue).await;
        ctx.publish(&queue, numbers(0..5)).await;
        let mut dead_letters = ctx.consume(&dead, 10).await;
        for expected in numbers(0..3) {
            let letter = dead_letters.next().await;
            assert_eq!(text(&letter), expected);
            assert_dead_letter(&letter, &queue, "maxlen");
            letter.ack();
        }
        ctx.assert_messages(&queue, &numbers(3..5)).await;
    }
}

/// Publishes until the queue rejects a message, and returns the accepted bodies.
async fn fill(ctx: &TestContext, queue: &str, body: fn(usize) -> String) -> Vec<String> {
    let publisher = ctx.publisher().await;
    let mut accepted = Vec::new();
    while accepted.len() < 200 {
        let body = body(accepted.len());
        match ctx.verdict_of(&*publisher, message_to(queue, body.clone())).await {
            Verdict::Accepted => accepted.push(body),
            Verdict::Rejected(reason) => {
                assert!(!reason.is_empty());
                return accepted;
            }
            verdict => panic!("filling '{queue}': {verdict:?}"),
        }
    }
    panic!("'{queue}' accepted 200 messages");
}

async fn rejects_publishes_while_full(ctx: &TestContext, queue: Queue, body: fn(usize) -> String) {
    let is_exact = queue.kind == QueueKind::Classic;
    let queue = ctx.declare_queue(queue.with_overflow(Overflow::RejectPublish)).await;
    let accepted = fill(ctx, &queue, body).await;
    // Quorum queues report to publishers with a delay that they are full.
    assert!(accepted.len() == 5 || !is_exact && accepted.len() >= 3, "{}", accepted.len());
    ctx.assert_messages(&queue, &accepted).await;
    let publisher = ctx.publisher().await;
    ctx.eventually("the queue accepts messages again", async || {
        match ctx.verdict_of(&*publisher, message_to(&queue, "again")).await {
            Verdict::Accepted => Ok(()),
            verdict => Err(format!("{verdict:?}")),
        }
    })
    .await;
    ctx.assert_messages(&queue, &["again"]).await;
}

async fn rejects_publishes_at_max_length(ctx: TestContext) {
    for queue in ctx.both_kinds() {
        rejects_publishes_while_full(&ctx, queue.with_max_length(5), |n| n.to_string()).await;
    }
}

async fn rejects_publishes_at_max_length_bytes(ctx: TestContext) {
    for queue in ctx.both_kinds() {
        rejects_publishes_while_full(&ctx, queue.with_max_length_bytes(52_500), large).await;
    }
}

async fn max_length_does_not_count_unacked_messages(ctx: TestContext) {
    let queue =
        Queue::classic(ctx.name("unacked")).with_max_length(3).with_overflow(Overflow::DropHead);
    let queue = ctx.declare_queue(queue).await;
    let mut reader = ctx.consume(&queue, 3).await;
    ctx.publish(&queue, numbers(0..3)).await;
    let held = reader.take(3).await;
    ctx.publish(&queue, numbers(3..6)).await;
    ctx.wait_for_ready(&queue, 3).await;
    for delivery in held {
        delivery.ack();
    }
    assert_eq!(reader.bodies(3).await, numbers(3..6));
}
