use postrider_core::{Capability::QueueCounts, Delivery};

use crate::{
    TestContext,
    behaviour::{
        Behaviour, all_needing,
        need::CONNECTION_LOSS,
        support::{numbers, stale},
    },
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(stuck_handler_does_not_block_other_consumers, CONNECTION_LOSS),
        Behaviour::new(does_not_restore_consumer_dropped_after_loss, CONNECTION_LOSS),
    ];
    all_needing(&[QueueCounts], behaviours)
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
    drop(held);
    ctx.wait_for_consumers(&left, 0).await;
    ctx.wait_for_ready(&left, 2).await;
    ctx.publish(&kept, ["kept"]).await;
    assert_eq!(reader.bodies(1).await, ["kept"]);
    assert_eq!(victim.transport.health().consumers.len(), 1);
}
