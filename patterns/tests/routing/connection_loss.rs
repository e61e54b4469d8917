use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use postrider_core::{
    Address, ConsumerOptions, Envelope, Message, PublisherExt, PublisherOptions, Transport,
};
use postrider_patterns::{
    Codec, headers,
    routing::{Aggregator, Completion, Field, Flow, Otherwise, Router, Splitter},
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    routing::{Queues, aggregator, id, json, message, part, stop, value},
    support::{TIMEOUT, World, eventually, in_time, int, tests, text},
};

tests! {
    any_broker:
        router_loses_no_messages_on_connection_loss,
        dropped_router_leaves_its_messages_to_the_next,
        dropped_aggregator_leaves_its_parts_to_the_next,
        aggregator_forgets_parts_that_were_redelivered_to_another,
        splitter_and_aggregator_lose_no_messages_on_connection_loss;
}

/// Takes messages, possibly with duplicates, until `is_complete` returns true.
async fn take_until(
    world: &World,
    transport: &dyn Transport,
    name: &str,
    mut is_complete: impl FnMut(&Message) -> bool,
) {
    let queue = world.name(name);
    let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
    let taking = timeout(2 * TIMEOUT, async {
        loop {
            let delivery = consumer.recv().await.unwrap().unwrap();
            let is_complete = is_complete(delivery.message());
            delivery.ack();
            if is_complete {
                return;
            }
        }
    });
    assert!(taking.await.is_ok(), "messages are missing in {queue}");
}

/// A message whose send the loss has interrupted may still wait for that outage, and is then released.
async fn stop_after_loss(flow: Flow) {
    assert_eq!(in_time(flow.stop(TIMEOUT)).await.still_running, 0);
}

async fn put_all(transport: &dyn Transport, queue: &str, messages: impl Iterator<Item = Message>) {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    for message in messages {
        let envelope = Envelope::new(Address::queue(queue.to_owned()), message);
        publisher.publish(envelope).await.unwrap();
    }
}

async fn router_loses_no_messages_on_connection_loss(world: &World) {
    const NUMBER: usize = 300;
    let transport = world.transport().await;
    for name in ["one", "two"] {
        world.declare(&*transport, name).await;
    }
    let lossy = world.connect().await;
    let input = world.input("orders").concurrency(4).prefetch(20);
    let router = Router::new(input)
        .otherwise(Otherwise::Send(vec![world.to("one"), world.to("two")]))
        .start(&lossy.transport)
        .await
        .unwrap();
    let sending = async {
        let queue = world.name("orders");
        for from in (0..NUMBER).step_by(100) {
            let orders = (from..from + 100).map(|number| json(&number.to_string(), "{}"));
            put_all(&*transport, &queue, orders).await;
            lossy.cut().await;
        }
    };
    let taking = |name: &'static str| {
        let transport = Arc::clone(&transport);
        async move {
            let mut seen = BTreeSet::new();
            take_until(world, &*transport, name, |order| {
                seen.insert(id(order).to_owned());
                seen.len() == NUMBER
            })
            .await;
        }
    };
    tokio::join!(sending, taking("one"), taking("two"));
    assert!(router.is_running());
    assert_eq!(router.stats().run.dead_lettered, 0);
    stop_after_loss(router).await;
}

async fn dropped_router_leaves_its_messages_to_the_next(world: &World) {
    const NUMBER: usize = 200;
    let transport = world.transport().await;
    world.declare(&*transport, "out").await;
    let router = || {
        let input = world.input("orders").concurrency(4).prefetch(50);
        Router::new(input).otherwise(Otherwise::Send(vec![world.to("out")]))
    };
    let first = router().start(&transport).await.unwrap();
    let orders = (0..NUMBER).map(|number| json(&number.to_string(), "{}"));
    put_all(&*transport, &world.name("orders"), orders).await;
    eventually(|| first.stats(), |stats| stats.sent > 0).await;
    drop(first);
    let second = router().start(&transport).await.unwrap();
    let mut seen = BTreeSet::new();
    take_until(world, &*transport, "out", |order| {
        seen.insert(id(order).to_owned());
        seen.len() == NUMBER
    })
    .await;
    stop(second).await;
}

async fn dropped_aggregator_leaves_its_parts_to_the_next(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = || aggregator(world);
    let first = aggregator().start(&transport).await.unwrap();
    for number in 0..2 {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    // The acknowledged duplicate shows that both parts were received.
    world.put(&*transport, "parts", part("a", 1, 3)).await;
    eventually(|| first.stats(), |stats| stats.run.acked == 1).await;
    // The standby receives nothing while the first is running.
    let second = aggregator().start(&transport).await.unwrap();
    drop(first);
    world.put(&*transport, "parts", part("a", 2, 3)).await;
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    // The broker may have redelivered the duplicate.
    eventually(|| second.stats(), |stats| stats.complete == 1 && stats.run.acked >= 3).await;
    stop(second).await;
}

async fn aggregator_forgets_parts_that_were_redelivered_to_another(world: &World) {
    const GROUP_TIMEOUT: Duration = Duration::from_secs(6);
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let lossy = world.connect().await;
    let aggregator = || aggregator(world).timeout(GROUP_TIMEOUT);
    let first = aggregator().start(&lossy.transport).await.unwrap();
    let second = aggregator().start(&transport).await.unwrap();
    for number in [0, 1, 1] {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    eventually(|| first.stats(), |stats| stats.duplicates == 1).await;
    lossy.cut().await;
    world.put(&*transport, "parts", part("a", 2, 3)).await;
    world.take(&*transport, "whole").await;
    eventually(|| second.stats(), |stats| stats.complete == 1 && stats.run.acked >= 3).await;
    // The group of the first would have timed out.
    sleep(GROUP_TIMEOUT + Duration::from_secs(1)).await;
    let stats = first.stats();
    assert_eq!((stats.incomplete, stats.run.dead_lettered), (0, 0));
    stop(first).await;
    stop(second).await;
}

async fn splitter_and_aggregator_lose_no_messages_on_connection_loss(world: &World) {
    const ORDERS: usize = 30;
    const LINES: usize = 10;
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let (splitting, aggregating) = (world.connect().await, world.connect().await);
    let splitter = Splitter::list(world.input("orders"), Field::body("lines"), world.to("lines"));
    let splitter = splitter.start(&splitting.transport).await.unwrap();
    let aggregator = Aggregator::new(world.input("lines"), Completion::Parts, world.to("whole"))
        .combine(|group| {
            let body = Codec::Json.encode(&group.parts.len())?;
            Ok(Message::new(body).with_header("order", group.key.clone()))
        });
    let aggregator = aggregator.start(&aggregating.transport).await.unwrap();
    let sending = async {
        for number in 0..ORDERS {
            let lines: Vec<_> = (0..LINES).collect();
            let order = message(Codec::Json, &number.to_string(), &json!({"lines": lines}));
            world.put(&*transport, "orders", order).await;
            match number % 10 {
                3 => splitting.cut().await,
                6 => aggregating.cut().await,
                _ => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    let taking = async {
        // Duplicate results have the same ID.
        let mut seen: BTreeMap<String, String> = BTreeMap::new();
        take_until(world, &*transport, "whole", |whole| {
            assert_eq!(whole.body, LINES.to_string());
            assert_eq!(int(whole, headers::HOPS), Some(2));
            let order = text(whole, "order").unwrap();
            let known = seen.entry(order.to_owned()).or_insert(id(whole).to_owned());
            assert_eq!(known, id(whole));
            seen.len() == ORDERS
        })
        .await;
    };
    tokio::join!(sending, taking);
    assert!(splitter.is_running() && aggregator.is_running());
    assert_eq!(aggregator.stats().incomplete, 0);
    drop(aggregator);
    stop_after_loss(splitter).await;
}
