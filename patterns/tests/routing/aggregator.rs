use std::time::Duration;

use postrider_core::{ErrorKind, HeaderValue, Message};
use postrider_patterns::{
    HandlerError, codes, headers,
    routing::{Aggregator, Completion, Field, Incomplete},
};
use serde_json::json;

use crate::{
    routing::{Queues, aggregator, code, id, json, part, stop, value},
    support::{Log, SECOND, World, eventually, sorted, tests},
};

tests! {
    any_broker:
        group_is_complete_by_count_or_by_a_condition,
        incomplete_group_can_be_published,
        oldest_group_is_dead_lettered_when_the_limit_is_reached,
        dead_letters_groups_that_cannot_be_combined,
        dead_letters_parts_if_the_result_is_unroutable,
        rejects_invalid_aggregators;
    in_memory:
        groups_start_again_after_the_consumer_timeout;
}

async fn group_is_complete_by_count_or_by_a_condition(world: &World) {
    let transport = world.transport().await;
    for name in ["pairs", "sums"] {
        world.declare(&*transport, name).await;
    }
    let pairs = Aggregator::new(world.input("by_two"), Completion::Count(2), world.to("pairs"));
    let pairs = pairs.by(Field::Key).start(&transport).await.unwrap();
    for (id, key) in [("1", "x"), ("2", "y"), ("3", "x"), ("4", "y"), ("5", "x"), ("6", "x")] {
        world.put(&*transport, "by_two", json(id, id).with_key(key)).await;
    }
    // Messages that arrive together join in any order, so any two of `x` can form a pair.
    let numbers = |pair: &Message| sorted(serde_json::from_value::<[u32; 2]>(value(pair)).unwrap());
    let groups: Vec<_> =
        world.take_many(&*transport, "pairs", 3).await.iter().map(numbers).collect();
    assert!(groups.contains(&vec![2, 4]), "{groups:?}");
    assert_eq!(sorted(groups.concat()), [1, 2, 3, 4, 5, 6]);
    stop(pairs).await;

    let number = |message: &Message| value(message).as_i64().unwrap();
    let full = Completion::when(move |parts| {
        let sum: i64 = parts.iter().map(|part| number(part.message())).sum();
        assert!(sum < 1_000, "a bug");
        sum >= 10
    });
    let sums = Aggregator::new(world.input("numbers"), full, world.to("sums"))
        .by(Field::Key)
        .combine(move |group| {
            let sum: i64 = group.parts.iter().map(|part| number(part.message())).sum();
            Ok(Message::new(format!("{} {sum} {}", group.key, group.complete)))
        })
        .start(&transport)
        .await
        .unwrap();
    for (id, body) in [("1", "4"), ("2", "5"), ("3", "3")] {
        world.put(&*transport, "numbers", json(id, body).with_key("k")).await;
    }
    assert_eq!(world.take(&*transport, "sums").await.body, "k 12 true");
    world.put(&*transport, "numbers", json("4", "5000").with_key("k")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "numbers").await), codes::PANIC);
    stop(sums).await;
}

async fn incomplete_group_can_be_published(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = || aggregator(world).timeout(SECOND).incomplete(Incomplete::Publish);
    // Declares the queue. Both parts wait in it, so that slow publishing cannot exceed the timeout.
    stop(aggregator().start(&transport).await.unwrap()).await;
    for number in [2, 0] {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    let aggregator = aggregator().start(&transport).await.unwrap();
    let whole = world.take(&*transport, "whole").await;
    assert_eq!(value(&whole), json!([0, 2]));
    let incomplete = whole.headers.get(headers::INCOMPLETE).and_then(HeaderValue::as_bool);
    assert_eq!(incomplete, Some(true));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 2 && stats.incomplete == 1).await;
    stop(aggregator).await;
}

async fn oldest_group_is_dead_lettered_when_the_limit_is_reached(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = aggregator(world).max_parts(3).start(&transport).await.unwrap();
    for number in [0, 0, 1, 1] {
        world.put(&*transport, "parts", part("old", number, 3)).await;
    }
    // Acknowledged duplicates show that both parts have joined before the next group begins.
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 2).await;
    for number in [0, 1] {
        world.put(&*transport, "parts", part("young", number, 3)).await;
    }
    let mut old = Vec::new();
    for _ in 0..2 {
        let dead = world.dead_letter(&*transport, "parts").await;
        assert_eq!(code(&dead), codes::INCOMPLETE);
        old.push(id(&dead).to_owned());
    }
    old.sort_unstable();
    assert_eq!(old, ["old/0", "old/1"]);
    world.put(&*transport, "parts", part("young", 2, 3)).await;
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 5).await;
    stop(aggregator).await;
}

async fn dead_letters_groups_that_cannot_be_combined(world: &World) {
    let transport = world.transport().await;
    let log = Log::default();
    let attempts = log.clone();
    let aggregator = aggregator(world)
        .combine(move |group| {
            attempts.push(group.key.clone());
            if group.key == "panics" {
                panic!("a bug");
            }
            Err(HandlerError::rejected("ODD", "no such order"))
        })
        .start(&transport)
        .await
        .unwrap();
    for (key, expected) in [("panics", codes::PANIC), ("odd", "ODD")] {
        for number in 0..2 {
            world.put(&*transport, "parts", part(key, number, 2)).await;
        }
        for _ in 0..2 {
            assert_eq!(code(&world.dead_letter(&*transport, "parts").await), expected);
        }
    }
    assert_eq!(log.items(), ["panics", "panics", "panics", "odd"]);
    assert!(aggregator.is_running());
    stop(aggregator).await;
}

async fn dead_letters_parts_if_the_result_is_unroutable(world: &World) {
    let transport = world.transport().await;
    let aggregator = Aggregator::new(world.input("parts"), Completion::Parts, world.to("never"));
    let aggregator = aggregator.start(&transport).await.unwrap();
    for number in 0..3 {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    for _ in 0..3 {
        assert_eq!(code(&world.dead_letter(&*transport, "parts").await), "TRANSIENT");
    }
    assert_eq!(aggregator.stats().run.acked, 0);
    stop(aggregator).await;
}

async fn rejects_invalid_aggregators(world: &World) {
    let transport = world.transport().await;
    let of = |completion| Aggregator::new(world.input("parts"), completion, world.to("whole"));
    for (aggregator, reason) in [
        (of(Completion::Parts).by(Field::Key), "the default key"),
        (of(Completion::Parts).by(Field::header("order")), "the default key"),
        (of(Completion::Count(0)).by(Field::Key), "at least one"),
        (of(Completion::Count(4)).by(Field::Key).max_parts(3), "exceeds the maximum"),
        (of(Completion::Parts).max_parts(0), "must not be zero"),
        (of(Completion::Parts).timeout(Duration::ZERO), "must not be zero"),
    ] {
        let error = aggregator.start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert_eq!(transport.queue_info(&world.name("parts")).await.unwrap(), None);
}

async fn groups_start_again_after_the_consumer_timeout(world: &World) {
    world.memory_transport().broker().set_consumer_timeout(6 * SECOND);
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let _aggregator = aggregator(world).timeout(600 * SECOND).start(&transport).await.unwrap();
    for group in ["late", "incomplete"] {
        world.put(&*transport, "parts", part(group, 0, 2)).await;
    }
    tokio::time::sleep(8 * SECOND).await;
    world.put(&*transport, "parts", part("late", 1, 2)).await;
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1]));
    let dead = world.dead_letter(&*transport, "parts").await;
    assert_eq!((id(&dead), code(&dead)), ("incomplete/0", codes::CONSUMER_TIMEOUT));
}
