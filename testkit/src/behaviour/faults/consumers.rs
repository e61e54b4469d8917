use std::time::Duration;

use postrider_core::Delivery;
use tokio::time;

use crate::{
    TestContext,
    behaviour::{
        Behaviour,
        need::CONNECTION_LOSS,
        rules,
        support::{numbers, stale},
    },
    context::text,
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    vec![
        Behaviour::new(stuck_handler_does_not_block_other_consumers, CONNECTION_LOSS),
        Behaviour::new(redelivers_messages_of_crashed_consumer, CONNECTION_LOSS).rule(rules::CRASH),
        Behaviour::new(does_not_restore_consumer_dropped_after_loss, CONNECTION_LOSS),
    ]
}

async fn stuck_handler_does_not_block_other_consumers(ctx: TestContext) {
    for queue in ctx.quorum_and_classic().await {
        let stuck = ctx.connect().await;
        let mut stuck_reader = ctx.consume_on(&stuck.transport, &queue, 5).await;
        ctx.publish(&queue, numbers(0..5)).await;
        let held = stuck_reader.take(5).await;
        let mut reader = ctx.consume(&queue, 5).await;
        ctx.publish(&queue, numbers(5..200)).await;
        assert_eq!(reader.bodies(195).await, numbers(5..200));
        stuck_reader.assert_no_delivery().await;
        drop(stuck_reader);
        let mut events = stuck.transport.events();
        stuck.cut().await;
        let mut redelivered = reader.bodies(5).await;
        redelivered.sort();
        assert_eq!(redelivered, numbers(0..5));
        ctx.wait_for_restored(&mut events, 2).await;
        held.into_iter().for_each(Delivery::ack);
        for _ in 0..5 {
            ctx.wait_for_event(&mut events, "StaleSettlement", stale).await;
        }
        drop(reader);
        ctx.wait_for_ready(&queue, 0).await;
    }
}

async fn redelivers_messages_of_crashed_consumer(ctx: TestContext) {
    // A broker may notice the crash only when a lease ends.
    const LIMIT: Duration = Duration::from_secs(45);
    let queue = ctx.queue("crashed").await;
    ctx.publish(&queue, numbers(0..5)).await;
    let victim = ctx.connect().await;
    let mut crashed = ctx.consume_on(&victim.transport, &queue, 5).await;
    let held = crashed.take(5).await;
    // Otherwise it could receive the messages again, if the harness lets it reconnect.
    drop(crashed);
    victim.crash().await;
    let mut reader = ctx.consume(&queue, 5).await;
    let first = time::timeout(LIMIT, reader.consumer().recv()).await;
    let first = first.expect("a redelivery within 45 seconds").expect("not ended");
    let mut redelivered = vec![first.expect("a delivery")];
    redelivered.extend(reader.take(4).await);
    assert!(redelivered.iter().all(|delivery| delivery.info().redelivered), "{}", rules::MARK);
    let mut bodies: Vec<_> = redelivered.iter().map(text).collect();
    bodies.sort();
    assert_eq!(bodies, numbers(0..5));
    redelivered.into_iter().for_each(Delivery::ack);
    drop(held);
}

async fn does_not_restore_consumer_dropped_after_loss(ctx: TestContext) {
    let (kept, left) = (ctx.queue("kept").await, ctx.queue("left").await);
    let victim = ctx.connect().await;
    let mut reader = ctx.consume_on(&victim.transport, &kept, 10).await;
    let mut dropped = ctx.consume_on(&victim.transport, &left, 10).await;
    ctx.publish(&left, ["held", "waiting"]).await;
    let held = dropped.next().await;
    let mut events = victim.transport.events();
    victim.cut().await;
    drop(dropped);
    ctx.wait_for_restored(&mut events, 2).await;
    ctx.wait_until_nothing_is_missing(&victim).await;
    drop(held);
    ctx.wait_for_consumers(&left, 0).await;
    ctx.wait_for_ready(&left, 2).await;
    ctx.publish(&kept, ["kept"]).await;
    assert_eq!(reader.bodies(1).await, ["kept"]);
    assert_eq!(victim.transport.health().consumers.len(), 1, "{}", rules::HEALTH);
}
