use postrider_patterns::{
    codes, headers,
    routing::{Aggregator, Completion},
};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    routing::{Queues, aggregator, code, id, ids, json, part, stop, value},
    support::{SECOND, TIMEOUT, World, eventually, tests, text, wait_for_ready},
};

tests! {
    any_broker:
        duplicate_parts_count_once,
        duplicate_parts_do_not_count_towards_the_limits,
        acknowledging_a_duplicate_keeps_the_part,
        parts_can_arrive_in_several_queues,
        parts_of_an_incomplete_group_are_dead_lettered_in_their_queue,
        stopping_requeues_parts_to_their_queue,
        invalid_parts_do_not_affect_their_group,
        rejects_impossible_part_counts,
        contradicting_parts_do_not_form_a_group;
}

async fn duplicate_parts_count_once(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = aggregator(world);
    let aggregator = aggregator.start(&transport).await.unwrap();
    for number in [0, 0, 2, 2, 2] {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    // One message of each part stays unacknowledged until the result is published.
    eventually(|| aggregator.stats(), |stats| (stats.duplicates, stats.run.acked) == (3, 3)).await;
    assert_eq!(aggregator.stats().complete, 0);
    world.put(&*transport, "parts", part("a", 1, 3)).await;
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 6).await;
    // Duplicates are detected after the group is complete.
    world.put(&*transport, "parts", part("a", 1, 3)).await;
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 7).await;
    let stats = aggregator.stats();
    assert_eq!((stats.complete, stats.incomplete, stats.duplicates), (1, 0, 4));
    stop(aggregator).await;
}

async fn duplicate_parts_do_not_count_towards_the_limits(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = aggregator(world).max_parts(3).max_groups(2).start(&transport).await.unwrap();
    for number in [0; 10].into_iter().chain([1; 10]).chain([2]) {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 21).await;
    let stats = aggregator.stats();
    assert_eq!((stats.complete, stats.incomplete, stats.duplicates), (1, 0, 18));
    stop(aggregator).await;

    let aggregator =
        crate::routing::aggregator(world).max_bytes(2 * 1_200).start(&transport).await.unwrap();
    for number in [0, 0, 0, 0, 1] {
        let mut part = part("b", number, 2);
        part.body = format!("{number:>1000}").into();
        world.put(&*transport, "parts", part).await;
    }
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1]));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 5).await;
    assert_eq!(aggregator.stats().incomplete, 0);
    stop(aggregator).await;
}

async fn acknowledging_a_duplicate_keeps_the_part(world: &World) {
    let watching = world.transport().await;
    world.declare(&*watching, "whole").await;
    let doomed = world.connect().await;
    let aggregator = || aggregator(world);
    let first = aggregator().start(&doomed.transport).await.unwrap();
    for number in [0, 0, 1, 1] {
        world.put(&*watching, "parts", part("a", number, 3)).await;
    }
    eventually(|| first.stats(), |stats| (stats.duplicates, stats.run.acked) == (2, 2)).await;
    // Until the aggregator notices the connection loss, redelivered parts are duplicates.
    doomed.cut().await;
    world.put(&*watching, "parts", part("a", 2, 3)).await;
    assert_eq!(value(&world.take(&*watching, "whole").await), json!([0, 1, 2]));
    eventually(
        || first.stats(),
        |stats| stats.complete == 1 && stats.run.acked == stats.duplicates + 3,
    )
    .await;

    let before = first.stats().duplicates;
    for number in [0, 0, 1, 1] {
        world.put(&*watching, "parts", part("b", number, 3)).await;
    }
    eventually(
        || first.stats(),
        |stats| stats.duplicates == before + 2 && stats.run.acked == stats.duplicates + 3,
    )
    .await;
    drop(first);
    let second = aggregator().start(&watching).await.unwrap();
    world.put(&*watching, "parts", part("b", 2, 3)).await;
    assert_eq!(value(&world.take(&*watching, "whole").await), json!([0, 1, 2]));
    eventually(|| second.stats(), |stats| stats.complete == 1 && stats.run.acked >= 3).await;
    wait_for_ready(&*watching, &world.name("parts"), 0).await;
    stop(second).await;
}

async fn parts_can_arrive_in_several_queues(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let input = world.input("web").and_queue(world.name("shop"));
    let aggregator = Aggregator::new(input, Completion::Parts, world.to("whole"));
    let aggregator = aggregator.start(&transport).await.unwrap();
    for (queue, number) in [("web", 0), ("shop", 1), ("shop", 0), ("web", 2)] {
        world.put(&*transport, queue, part("a", number, 3)).await;
    }
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 4).await;
    let stats = aggregator.stats();
    assert_eq!((stats.complete, stats.duplicates, stats.run.released), (1, 1, 0));
    stop(aggregator).await;
    for queue in ["web", "shop"] {
        wait_for_ready(&*transport, &world.name(queue), 0).await;
    }
}

async fn parts_of_an_incomplete_group_are_dead_lettered_in_their_queue(world: &World) {
    let transport = world.transport().await;
    let input = || world.input("web").and_queue(world.name("shop"));
    let aggregator =
        || Aggregator::new(input(), Completion::Parts, world.to("whole")).timeout(SECOND);
    // Declares the queues. Both parts wait in them, so that slow publishing cannot exceed the timeout.
    stop(aggregator().start(&transport).await.unwrap()).await;
    for (queue, number) in [("web", 0), ("shop", 1)] {
        world.put(&*transport, queue, part("a", number, 3)).await;
    }
    let aggregator = aggregator().start(&transport).await.unwrap();
    for (queue, expected) in [("web", "a/0"), ("shop", "a/1")] {
        let dead = world.dead_letter(&*transport, queue).await;
        assert_eq!((id(&dead), code(&dead)), (expected, codes::INCOMPLETE));
        assert_eq!(text(&dead, headers::ERROR_CLASS), Some("DEADLINE_EXCEEDED"));
    }
    eventually(|| aggregator.stats(), |stats| stats.run.dead_lettered == 2).await;
    assert_eq!((aggregator.stats().complete, aggregator.stats().incomplete), (0, 1));
    stop(aggregator).await;
}

async fn stopping_requeues_parts_to_their_queue(world: &World) {
    let transport = world.transport().await;
    let input = world.input("web").and_queue(world.name("shop"));
    let aggregator = Aggregator::new(input, Completion::Parts, world.to("whole"))
        .timeout(10 * TIMEOUT)
        .start(&transport)
        .await
        .unwrap();
    for (queue, number) in [("web", 0), ("web", 0), ("shop", 1), ("shop", 1)] {
        world.put(&*transport, queue, part("a", number, 3)).await;
    }
    // Acknowledged duplicates show that the parts were received.
    eventually(|| aggregator.stats(), |stats| stats.run.acked == 2).await;
    // The group cannot be completed any more, so that stopping does not wait for it.
    let report = timeout(TIMEOUT, aggregator.stop(5 * TIMEOUT)).await.unwrap();
    assert_eq!((report.released, report.still_running), (2, 0));
    for (queue, expected) in [("web", "a/0"), ("shop", "a/1")] {
        assert_eq!(id(&world.take(&*transport, queue).await), expected);
    }
}

async fn invalid_parts_do_not_affect_their_group(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = aggregator(world);
    let aggregator = aggregator.start(&transport).await.unwrap();
    world.put(&*transport, "parts", part("a", 0, 2)).await;
    let mut damaged = part("a", 1, 2);
    damaged.body = "{".into();
    for (invalid, expected) in [
        (json("x", "1"), codes::NO_KEY),
        (json("x", "1").with_header(headers::PART_OF, "a"), "INVALID"),
        (part("a", 2, 2), "INVALID"),
        (part("a", -1, 2), "INVALID"),
        (damaged, codes::UNDECODABLE),
    ] {
        world.put(&*transport, "parts", invalid).await;
        assert_eq!(code(&world.dead_letter(&*transport, "parts").await), expected);
    }
    world.put(&*transport, "parts", part("a", 1, 2)).await;
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1]));
    stop(aggregator).await;
}

async fn rejects_impossible_part_counts(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "whole").await;
    let aggregator = aggregator(world).max_parts(3).start(&transport).await.unwrap();
    world.put(&*transport, "parts", part("a", 0, 3)).await;
    for (invalid, expected) in [
        (part("a", 0, 0), "INVALID"),
        (part("a", 0, -1), "INVALID"),
        (part("a", 1, 4), codes::TOO_MANY_PARTS),
        (part("b", 0, i64::MAX), codes::TOO_MANY_PARTS),
    ] {
        world.put(&*transport, "parts", invalid).await;
        assert_eq!(code(&world.dead_letter(&*transport, "parts").await), expected);
    }
    for number in [1, 2] {
        world.put(&*transport, "parts", part("a", number, 3)).await;
    }
    assert_eq!(value(&world.take(&*transport, "whole").await), json!([0, 1, 2]));
    stop(aggregator).await;
}

async fn contradicting_parts_do_not_form_a_group(world: &World) {
    let transport = world.transport().await;
    let aggregator = aggregator(world).timeout(SECOND).start(&transport).await.unwrap();
    for (of, number, count, id) in
        [("a", 0, 2, "1"), ("a", 2, 3, "2"), ("b", 0, 2, "3"), ("b", 0, 3, "4")]
    {
        let part = part(of, number, count).with_message_id(id);
        world.put(&*transport, "parts", part).await;
    }
    let mut dead_letters = Vec::new();
    for _ in 0..4 {
        dead_letters.push(world.dead_letter(&*transport, "parts").await);
    }
    assert_eq!(ids(&dead_letters), ["1", "2", "3", "4"]);
    assert!(dead_letters.iter().all(|dead| code(dead) == codes::INCOMPLETE));
    assert_eq!((aggregator.stats().duplicates, aggregator.stats().complete), (0, 0));
    stop(aggregator).await;
}
