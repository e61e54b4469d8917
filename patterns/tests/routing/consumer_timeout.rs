//! The broker takes the input back while the output is unconfirmed.

use std::collections::BTreeSet;

use postrider_core::Message;
use postrider_patterns::routing::{Field, Flow, Otherwise, Router, Splitter};

use crate::{
    routing::{Queues, aggregator, id, json, part, stop},
    support::{SECOND, World, eventually, tests},
};

tests! {
    in_memory:
        router_repeats_a_revoked_message_with_its_id,
        splitter_repeats_all_parts_with_their_ids,
        aggregator_repeats_a_revoked_group_with_its_id;
}

/// Passes `input` from the queue "parts" to "whole" with one revocation. Returns a body for each ID in the output.
async fn pass(world: &World, input: &[Message], start: impl Future<Output = Flow>) -> Vec<String> {
    let (memory, transport) = (world.memory_transport(), world.transport().await);
    let broker = memory.broker();
    broker.set_consumer_timeout(6 * SECOND);
    world.declare(&*transport, "whole").await;
    let flow = start.await;
    broker.hold_confirms();
    let puts = input.iter().map(|message| world.put(&*transport, "parts", message.clone()));
    tokio::join!(futures_util::future::join_all(puts), async {
        eventually(|| flow.stats(), |stats| stats.run.revoked > 0).await;
        broker.release_confirms();
    });
    let stats = eventually(|| flow.stats(), |stats| stats.run.acked == input.len() as u64).await;
    assert_eq!(stats.run.dead_lettered, 0);
    stop(flow).await;
    assert_eq!(world.ready(&*transport, "parts").await, 0);
    let count = world.ready(&*transport, "whole").await as usize;
    let (output, mut seen) = (world.take_many(&*transport, "whole", count).await, BTreeSet::new());
    let distinct = output.iter().filter(|message| seen.insert(id(message).to_owned()));
    distinct.map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
}

async fn router_repeats_a_revoked_message_with_its_id(world: &World) {
    let router =
        Router::new(world.input("parts")).otherwise(Otherwise::Send(vec![world.to("whole")]));
    let start = async { router.start(&world.transport().await).await.unwrap() };
    assert_eq!(pass(world, &[json("a", "1")], start).await, ["1"]);
}

async fn splitter_repeats_all_parts_with_their_ids(world: &World) {
    let splitter = Splitter::list(world.input("parts"), Field::body("lines"), world.to("whole"));
    let start = async { splitter.start(&world.transport().await).await.unwrap() };
    assert_eq!(pass(world, &[json("a", r#"{"lines":[1,2]}"#)], start).await, ["1", "2"]);
}

async fn aggregator_repeats_a_revoked_group_with_its_id(world: &World) {
    let start = async { aggregator(world).start(&world.transport().await).await.unwrap() };
    assert_eq!(pass(world, &[part("a", 0, 2), part("a", 1, 2)], start).await, ["[0,1]"]);
}
