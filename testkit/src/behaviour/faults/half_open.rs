//! Half-open connections: the broker keeps a connection that the client has lost until it misses heartbeats. Exclusive
//! queues stay locked.

use std::time::Duration;

use postrider_core::{Capability::TemporaryQueues, Queue, Topology};
use tokio::time;

use super::partial_failure::Neighbour;
use crate::{
    TestContext,
    behaviour::{
        Behaviour, all_needing,
        need::NETWORK,
        support::{lost, message_to},
    },
};

pub(super) fn behaviours() -> Vec<Behaviour> {
    let behaviours = vec![
        Behaviour::new(publishes_while_old_connection_is_half_open, NETWORK),
        Behaviour::new(restores_exclusive_queues_of_half_open_connection, NETWORK),
    ];
    all_needing(&[TemporaryQueues], behaviours)
}

/// Time from the detection of the loss to the next successful publish or call.
pub(in crate::behaviour) const RECOVERS_WITHIN: Duration = Duration::from_secs(5);

/// Time until exclusive queues are restored. RabbitMQ needs up to three heartbeats of 30 seconds.
pub(in crate::behaviour) const UNLOCKED_WITHIN: Duration = Duration::from_secs(100);

async fn publishes_while_old_connection_is_half_open(ctx: TestContext) {
    let (proxy, victim) = ctx.connect_through_proxy(None).await;
    let mut neighbour = Neighbour::new(&ctx, &victim).await;
    let exclusive = Topology::new().queue(Queue::exclusive(ctx.name("locked")));
    ctx.remove_later(exclusive.clone());
    victim.transport.declare(&exclusive).await.expect("declared");
    let mut events = victim.transport.events();
    proxy.orphan();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    let detected = ctx.env().now();
    // Without consuming: the broker may still deliver to the old connection.
    neighbour.publish("after the loss").await;
    ctx.assert_at_most(ctx.env().now() - detected, RECOVERS_WITHIN);
}

async fn restores_exclusive_queues_of_half_open_connection(ctx: TestContext) {
    let (proxy, victim) = ctx.connect_through_proxy(None).await;
    let queues = ["first", "second"].map(|name| ctx.name(name));
    let mut readers = Vec::new();
    for queue in &queues {
        let exclusive = Topology::new().queue(Queue::exclusive(queue.clone()));
        ctx.remove_later(exclusive.clone());
        victim.transport.declare(&exclusive).await.expect("declared");
        readers.push(ctx.consume_on(&victim.transport, queue, 10).await);
    }
    let mut events = victim.transport.events();
    proxy.orphan();
    ctx.wait_for_event(&mut events, "Lost", lost).await;
    let deadline = ctx.env().now() + UNLOCKED_WITHIN;
    let publisher = ctx.publisher().await;
    for (queue, reader) in queues.iter().zip(&mut readers) {
        // Messages to the old queue are lost with it.
        loop {
            let health = victim.transport.health();
            assert!(ctx.env().now() < deadline, "'{queue}' is missing: {health:?}");
            let _any = ctx.send(&*publisher, message_to(queue, "after")).await.await;
            let received = time::timeout(Duration::from_secs(1), reader.consumer().recv()).await;
            if let Ok(received) = received {
                received.expect("not ended").expect("a delivery").ack();
                break;
            }
        }
    }
}
