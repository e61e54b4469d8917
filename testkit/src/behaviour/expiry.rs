use std::time::Duration;

use postrider_core::{
    Capability::{DeadLettering, QueueCounts},
    Message, Queue,
};
use tokio::time;

use super::{
    Behaviour, all_needing, dead_letter::assert_dead_letter, need::TOPOLOGY,
    support::dead_letters_to,
};
use crate::{TestContext, context::text};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(expires_message_after_its_ttl, TOPOLOGY).needing(&[DeadLettering]),
        Behaviour::new(expires_message_after_ttl_of_queue, TOPOLOGY).needing(&[DeadLettering]),
        Behaviour::new(applies_lower_ttl_of_message_and_queue, TOPOLOGY).needing(&[DeadLettering]),
        Behaviour::new(removes_ttl_from_dead_letter, TOPOLOGY).needing(&[DeadLettering]),
        Behaviour::new(drops_expired_message_without_dead_letter_queue, TOPOLOGY),
        Behaviour::new(delivers_message_before_its_ttl_ends, TOPOLOGY),
        Behaviour::new(does_not_expire_unacked_message, TOPOLOGY).needing(&[DeadLettering]),
        Behaviour::new(expires_message_with_zero_ttl_immediately, TOPOLOGY)
            .needing(&[DeadLettering]),
        Behaviour::new(deletes_unused_queue, TOPOLOGY),
        Behaviour::new(keeps_queue_with_consumer, TOPOLOGY),
    ];
    all_needing(&[QueueCounts], behaviours)
}

const TTL: Duration = Duration::from_millis(800);

fn with_dead_letters(ctx: &TestContext, dead: &str) -> [Queue; 2] {
    ctx.both_kinds().map(|queue| queue.with_dead_letter(dead_letters_to(dead)))
}

async fn expires_after(
    ctx: &TestContext,
    queue: &str,
    dead: &str,
    message: Message,
    ttl: Duration,
) {
    let mut dead_letters = ctx.consume(dead, 1).await;
    let began = ctx.env().now();
    ctx.publish_message(queue, message).await;
    let stored = ctx.env().now();
    let letter = dead_letters.next().await;
    let now = ctx.env().now();
    assert_dead_letter(&letter, queue, "expired");
    letter.ack();
    assert!(now - began >= ttl, "early: {:?}", now - began);
    ctx.assert_at_most(now - stored, ttl + ctx.timing_tolerance());
    ctx.wait_for_ready(queue, 0).await;
}

async fn expires_message_after_its_ttl(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    for queue in with_dead_letters(&ctx, &dead) {
        let queue = ctx.declare_queue(queue).await;
        expires_after(&ctx, &queue, &dead, Message::new("old").with_ttl(TTL), TTL).await;
    }
}

async fn expires_message_after_ttl_of_queue(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    for queue in with_dead_letters(&ctx, &dead) {
        let queue = ctx.declare_queue(queue.with_message_ttl(TTL)).await;
        expires_after(&ctx, &queue, &dead, Message::new("old"), TTL).await;
    }
}

async fn applies_lower_ttl_of_message_and_queue(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    let long = Duration::from_secs(600);
    for queue in with_dead_letters(&ctx, &dead) {
        for (name, of_queue, of_message) in [("short", TTL, long), ("long", long, TTL)] {
            let mut queue = queue.clone().with_message_ttl(of_queue);
            queue.name = format!("{}-{name}", queue.name).into();
            let queue = ctx.declare_queue(queue).await;
            let message = Message::new("old").with_ttl(of_message);
            expires_after(&ctx, &queue, &dead, message, TTL).await;
        }
    }
}

async fn removes_ttl_from_dead_letter(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    for queue in with_dead_letters(&ctx, &dead) {
        let queue = ctx.declare_queue(queue).await;
        let message = Message::new("old").with_ttl(Duration::from_millis(100));
        ctx.publish_message(&queue, message).await;
        ctx.wait_for_ready(&dead, 1).await;
        let letter = ctx.consume(&dead, 1).await.next().await;
        assert_eq!(letter.message().ttl, None);
        letter.ack();
    }
}

async fn drops_expired_message_without_dead_letter_queue(ctx: TestContext) {
    for queue in ctx.quorum_and_classic().await {
        let message = Message::new("old").with_ttl(Duration::from_millis(100));
        ctx.publish_message(&queue, message).await;
        ctx.publish(&queue, ["fresh"]).await;
        ctx.wait_for_ready(&queue, 1).await;
        ctx.assert_messages(&queue, &["fresh"]).await;
    }
}

async fn delivers_message_before_its_ttl_ends(ctx: TestContext) {
    let ttl = Duration::from_secs(30);
    for queue in ctx.quorum_and_classic().await {
        ctx.publish_message(&queue, Message::new("fresh").with_ttl(ttl)).await;
        time::sleep(TestContext::QUIET_PERIOD).await;
        let delivery = ctx.consume(&queue, 1).await.next().await;
        assert_eq!((text(&delivery), delivery.message().ttl), ("fresh".to_owned(), Some(ttl)));
        delivery.ack();
    }
}

async fn does_not_expire_unacked_message(ctx: TestContext) {
    let ttl = Duration::from_millis(500);
    let dead = ctx.classic("dead").await;
    for queue in with_dead_letters(&ctx, &dead) {
        let queue = ctx.declare_queue(queue.with_message_ttl(ttl)).await;
        // Consumes first, so that the message cannot expire on a slow machine.
        let mut reader = ctx.consume(&queue, 1).await;
        ctx.publish(&queue, ["held"]).await;
        let held = reader.next().await;
        time::sleep(ttl * 2 + ctx.timing_tolerance()).await;
        assert_eq!(ctx.queue_info(&dead).await.ready, 0);
        held.ack();
        drop(reader);
        ctx.wait_for_ready(&queue, 0).await;
        assert_eq!(ctx.queue_info(&dead).await.ready, 0);
    }
}

async fn expires_message_with_zero_ttl_immediately(ctx: TestContext) {
    let dead = ctx.classic("dead").await;
    let [_, queue] = with_dead_letters(&ctx, &dead);
    let queue = ctx.declare_queue(queue.with_message_ttl(Duration::ZERO)).await;
    expires_after(&ctx, &queue, &dead, Message::new("now"), Duration::ZERO).await;
}

async fn deletes_unused_queue(ctx: TestContext) {
    let expires = Duration::from_secs(1);
    let queue = Queue::classic(ctx.name("unused")).with_expires(expires);
    let queue = ctx.declare_queue(queue).await;
    ctx.publish(&queue, ["lost"]).await;
    // A few attempts only, since a query may count as use.
    for _ in 0..3 {
        time::sleep(expires * 2 + ctx.timing_tolerance()).await;
        if let Ok(None) = ctx.transport().queue_info(&queue).await {
            return;
        }
    }
    panic!("'{queue}' was not deleted");
}

async fn keeps_queue_with_consumer(ctx: TestContext) {
    let expires = Duration::from_secs(1);
    let queue = Queue::classic(ctx.name("used")).with_expires(expires);
    let queue = ctx.declare_queue(queue).await;
    let mut reader = ctx.consume(&queue, 1).await;
    time::sleep(expires * 2 + ctx.timing_tolerance()).await;
    ctx.publish(&queue, ["x"]).await;
    assert_eq!(reader.bodies(1).await, ["x"]);
    drop(reader);
    time::sleep(expires * 2 + ctx.timing_tolerance()).await;
    ctx.wait_for_deletion(&queue).await;
}
