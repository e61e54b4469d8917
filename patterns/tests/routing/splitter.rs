use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Message, Queue};
use postrider_patterns::{
    Codec, codes, headers,
    routing::{Aggregator, Completion, Field, Partitioner, Route, Splitter},
};
use serde_json::{Value, json};

use crate::{
    routing::{Queues, code, id, ids, json, message, stop, take_many, value},
    support::{World, declare_queue, eventually, int, ready, tests, text, three_attempts},
};

tests! {
    any_broker:
        split_messages_can_be_aggregated,
        retry_publishes_parts_with_the_same_ids,
        dead_letters_messages_that_cannot_be_split,
        parts_of_messages_with_the_same_id_do_not_mix,
        parts_do_not_inherit_deduplication_keys;
    in_memory:
        lists_keep_their_version_and_functions_must_state_it;
}

async fn split_messages_can_be_aggregated(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let splitter = Splitter::list(world.input("orders"), Field::body("lines"), world.to("lines"));
    let splitter = splitter.start(&transport).await.unwrap();
    let aggregator = Aggregator::new(world.input("lines"), Completion::Parts, world.to("whole"));
    let aggregator = aggregator.start(&transport).await.unwrap();
    for codec in [Codec::Json, Codec::MessagePack] {
        let lines: Vec<_> = (0..20).map(|number| json!({"sku": number, "note": null})).collect();
        let order = message(codec, &format!("order-{codec}"), &json!({"lines": lines}))
            .with_correlation_id("conversation")
            .with_key("customer-4")
            .with_header("tenant", "north");
        world.put(&*transport, "orders", order).await;
        let whole = world.take(&*transport, "whole").await;
        assert_eq!(value(&whole), Value::Array(lines));
        assert_eq!(whole.content_type.as_deref(), Some(codec.content_type()));
        assert_eq!(whole.correlation_id.as_deref(), Some("conversation"));
        assert_eq!(int(&whole, headers::HOPS), Some(2));
    }
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 40).await;
    let stats = aggregator.stats();
    assert_eq!((stats.complete, stats.incomplete, stats.duplicates), (2, 0, 0));
    eventually(|| splitter.stats(), |stats| stats.sent == 40).await;
    stop(splitter).await;
    stop(aggregator).await;
}

async fn retry_publishes_parts_with_the_same_ids(world: &World) {
    let transport = world.transport().await;
    let lanes = Partitioner::new(world.name("lanes"), 2).unwrap();
    let partition = |number| world.naming().partition_queue(&world.name("lanes"), number);
    // The parts for the second partition are unroutable.
    declare_queue(&*transport, Queue::durable(partition(0))).await;
    let policy = three_attempts().with_delayed(9);
    let splitter = Splitter::list(
        world.input("orders").retry(policy),
        Field::body("lines"),
        Route::partition(lanes.clone(), Field::body("sku")),
    );
    let splitter = splitter.start(&transport).await.unwrap();
    let lines: Vec<_> = (0..12).map(|number| json!({"sku": number})).collect();
    let order = message(Codec::Json, "order", &json!({"lines": lines}));
    let order = order.with_header("x-broker", 1).with_header("tenant", "north").with_key("k");
    world.put(&*transport, "orders", order).await;
    eventually(|| splitter.stats(), |stats| stats.run.retried >= 2).await;
    declare_queue(&*transport, Queue::durable(partition(1))).await;
    eventually(|| splitter.stats(), |stats| stats.run.acked == 1).await;
    let mut distinct = BTreeMap::new();
    for number in 0..2 {
        let queue = partition(number);
        let count = ready(&*transport, &queue).await as usize;
        for part in take_many(&*transport, &queue, count).await {
            let index = int(&part, headers::PART).unwrap();
            assert_eq!(lanes.partition(&index.to_string()), number);
            assert_eq!(value(&part), json!({"sku": index}));
            assert_eq!(distinct.entry(index).or_insert(id(&part).to_owned()), id(&part));
            assert_eq!(part.causation_id.as_deref(), Some("order"));
            assert_eq!(part.correlation_id.as_deref(), Some("order"));
            assert_eq!(part.key.as_deref(), Some("k"));
            assert_eq!(int(&part, headers::PARTS), Some(12));
            assert!(part.headers.get("x-broker").is_none());
            assert!(part.headers.get("tenant").is_some());
        }
    }
    // Some parts were published more than once.
    assert_eq!(distinct.keys().copied().collect::<Vec<_>>(), (0..12).collect::<Vec<_>>());
    assert_eq!(distinct.values().collect::<BTreeSet<_>>().len(), 12);
    eventually(|| splitter.stats(), |stats| stats.sent > 12).await;
    stop(splitter).await;
}

async fn dead_letters_messages_that_cannot_be_split(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "lines").await;
    let splitter = Splitter::list(world.input("orders"), Field::body("lines"), world.to("lines"));
    let splitter = splitter.max_parts(2).start(&transport).await.unwrap();
    let mut nameless = json("", r#"{"lines":[1]}"#);
    nameless.message_id = None;
    for (order, expected) in [
        (json("1", r#"{"lines":[1,2,3]}"#), codes::TOO_MANY_PARTS),
        (json("2", r#"{"lines":7}"#), "INVALID"),
        (json("3", "{}"), "INVALID"),
        (json("4", "{"), codes::UNDECODABLE),
        (nameless, codes::NO_ID),
        (json("5", r#"{"lines":[1]}"#).with_header(headers::HOPS, 16), codes::TOO_MANY_HOPS),
    ] {
        world.put(&*transport, "orders", order).await;
        assert_eq!(code(&world.dead_letter(&*transport, "orders").await), expected);
    }
    world.put(&*transport, "orders", json("6", r#"{"lines":[]}"#)).await;
    eventually(|| splitter.stats(), |stats| stats.dropped == 1 && stats.run.acked == 1).await;
    assert_eq!((splitter.stats().sent, splitter.stats().run.retried), (0, 0));
    stop(splitter).await;
}

async fn parts_of_messages_with_the_same_id_do_not_mix(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = Aggregator::new(world.input("lines"), Completion::Parts, world.to("whole"));
    let aggregator = aggregator.start(&transport).await.unwrap();
    let splitter =
        |queue: &str| Splitter::list(world.input(queue), Field::body("lines"), world.to("lines"));
    let web = splitter("web").start(&transport).await.unwrap();
    let shop = splitter("shop").start(&transport).await.unwrap();
    for (queue, lines) in [("web", json!([1, 2])), ("shop", json!([3, 4]))] {
        let order = message(Codec::Json, "order-1", &json!({"lines": lines}));
        world.put(&*transport, queue, order).await;
    }
    let wholes = world.take_many(&*transport, "whole", 2).await;
    assert_ne!(id(&wholes[0]), id(&wholes[1]));
    let mut wholes: Vec<Value> = wholes.iter().map(value).collect();
    wholes.sort_by_key(|whole| whole[0].as_i64());
    assert_eq!(wholes, [json!([1, 2]), json!([3, 4])]);
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 4).await;
    assert_eq!(aggregator.stats().duplicates, 0);
    for flow in [web, shop, aggregator] {
        stop(flow).await;
    }
}

/// A consumer would drop the parts as duplicates of each other.
async fn parts_do_not_inherit_deduplication_keys(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "lines").await;
    let splitter = Splitter::by(world.input("orders"), world.to("lines"), |_order| {
        let own = Message::new("1").with_header(headers::UNIQUE_KEY, "of the part");
        Ok(vec![Message::new("0"), own])
    });
    let splitter = splitter.start(&transport).await.unwrap();
    let keys = [headers::IDEMPOTENCY_KEY, headers::UNIQUE_KEY, headers::CALLER];
    let order = keys
        .into_iter()
        .fold(json("order", "{}"), |order, key| order.with_header(key, "of the order"));
    world.put(&*transport, "orders", order.with_header("tenant", "north")).await;
    let parts = world.take_many(&*transport, "lines", 2).await;
    assert_eq!(ids(&parts).len(), 2);
    for part in &parts {
        let own = (part.body == "1").then_some("of the part");
        let keys = keys.map(|key| text(part, key));
        assert_eq!(keys, [None, own, None]);
        assert!(part.headers.get("tenant").is_some());
    }
    stop(splitter).await;
}

async fn lists_keep_their_version_and_functions_must_state_it(world: &World) {
    let transport = world.transport().await;

    world.declare(&*transport, "whole").await;
    let list = Splitter::list(world.input("orders"), Field::body("data"), world.to("lines"));
    let silent =
        Splitter::by(world.input("other"), world.to("lines"), |_| Ok(vec![Message::new("1")]));
    let pairs = Aggregator::new(world.input("lines"), Completion::Count(2), world.to("whole"));
    let (_list, silent) =
        (list.start(&transport).await.unwrap(), silent.start(&transport).await.unwrap());
    let pairs = pairs.start(&transport).await.unwrap();
    let event = json!({"event_type": "order", "version": 2, "data": [1, 2]});
    for queue in ["orders", "other"] {
        world.put(&*transport, queue, message(Codec::Json, "7", &event)).await;
    }
    assert_eq!(int(&world.take(&*transport, "whole").await, headers::VERSION), Some(2));
    eventually(|| silent.stats(), |it| it.run.dead_lettered == 1).await;
    for version in ["1", "2"] {
        let line = message(Codec::Json, version, &json!(1)).with_correlation_id("8");
        world.put(&*transport, "lines", line.with_header(headers::VERSION, version)).await;
    }
    eventually(|| pairs.stats(), |it| it.run.dead_lettered == 2).await;
}
