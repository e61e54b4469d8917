use std::sync::Arc;

use postrider_core::{Address, Binding, ErrorKind, Exchange, Queue, Topology};
use postrider_patterns::{
    codes, headers,
    routing::{
        Condition, Field, InMemoryTables, InputQueues, Otherwise, Partitioner, Route, Router, Rule,
        Splitter,
    },
};

use crate::{
    routing::{Queues, code, id, ids, json, stop, take_many},
    support::{World, eventually, int, tests, text, three_attempts},
};

tests! {
    any_broker:
        merges_several_queues,
        retries_until_the_destination_exists,
        queue_without_delivery_counts_does_not_loop,
        limits_hops_in_a_cycle_of_routers,
        routes_through_a_headers_exchange,
        messages_with_the_same_key_share_a_partition,
        tap_receives_copies_of_routed_messages,
        unroutable_tap_does_not_affect_routing,
        rejects_invalid_routers;
}

fn all_to(to: Route) -> Otherwise {
    Otherwise::Send(vec![to])
}

async fn merges_several_queues(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "all").await;
    let input = world.input("web").and_queue(world.name("shop"));
    let from_web = Condition::equals(Field::Queue, world.name("web"));
    let router = Router::new(input)
        .rule(Rule::new("web", from_web, [world.to("all")]))
        .rule(Rule::new("good", Condition::Exists(Field::Type), [world.to("all")]))
        .start(&transport)
        .await
        .unwrap();
    assert_eq!(router.queues().collect::<Vec<_>>(), [world.name("web"), world.name("shop")]);
    world.put(&*transport, "web", json("1", "{}")).await;
    world.put(&*transport, "shop", json("2", "{}").with_type("order")).await;
    assert_eq!(ids(&world.take_many(&*transport, "all", 2).await), ["1", "2"]);
    // Each queue has its own dead letters.
    world.put(&*transport, "shop", json("3", "{}")).await;
    assert_eq!(id(&world.dead_letter(&*transport, "shop").await), "3");
    stop(router).await;
}

async fn retries_until_the_destination_exists(world: &World) {
    let transport = world.transport().await;
    let policy = three_attempts().with_delayed(9);
    let input = InputQueues::queue(world.name("orders")).retry(policy);
    let router = Router::new(input).otherwise(all_to(world.to("late"))).start(&transport);
    let router = router.await.unwrap();
    world.put(&*transport, "orders", json("1", "{}")).await;
    eventually(|| router.stats(), |stats| stats.run.retried >= 2).await;
    world.declare(&*transport, "late").await;
    assert_eq!(id(&world.take(&*transport, "late").await), "1");
    stop(router).await;

    let input = world.input("orders");
    let router = Router::new(input).otherwise(all_to(world.to("never"))).start(&transport);
    let router = router.await.unwrap();
    world.put(&*transport, "orders", json("2", "{}")).await;
    let dead = world.dead_letter(&*transport, "orders").await;
    assert_eq!((id(&dead), code(&dead)), ("2", "TRANSIENT"));
    assert_eq!(int(&dead, headers::ATTEMPTS), Some(3));
    let error = text(&dead, headers::ERROR_MESSAGE).unwrap();
    assert!(error.contains(&world.name("never")), "{error}");
    stop(router).await;
}

/// RabbitMQ does not count the deliveries of a classic queue.
async fn queue_without_delivery_counts_does_not_loop(world: &World) {
    let transport = world.transport().await;
    let queue = Topology::new().queue(Queue::classic(world.name("elsewhere")));
    transport.declare(&queue).await.unwrap();
    let input = || world.input("elsewhere").declared_elsewhere();
    let router = Router::new(input()).otherwise(all_to(world.to("never")));
    let router = router.start(&transport).await.unwrap();
    world.put(&*transport, "elsewhere", json("1", "{}")).await;
    let dead = world.dead_letter(&*transport, "elsewhere").await;
    assert_eq!((id(&dead), code(&dead)), ("1", "TRANSIENT"));
    stop(router).await;

    let items = Field::body("items");
    let splitter = Splitter::list(input(), items, world.to("never")).start(&transport);
    let splitter = splitter.await.unwrap();
    world.put(&*transport, "elsewhere", json("2", r#"{"items":[1,2]}"#)).await;
    let dead = world.dead_letter(&*transport, "elsewhere").await;
    assert_eq!((id(&dead), code(&dead)), ("2", "TRANSIENT"));
    stop(splitter).await;
}

async fn limits_hops_in_a_cycle_of_routers(world: &World) {
    let transport = world.transport().await;
    let one = Router::new(world.input("one")).otherwise(all_to(world.to("two")));
    let one = one.start(&transport).await.unwrap();
    let two = Router::new(world.input("two")).otherwise(all_to(world.to("one")));
    let two = two.start(&transport).await.unwrap();
    world.put(&*transport, "one", json("1", "{}")).await;
    let dead = world.dead_letter(&*transport, "one").await;
    assert_eq!((id(&dead), code(&dead)), ("1", codes::TOO_MANY_HOPS));
    assert_eq!(int(&dead, headers::HOPS), Some(16));
    eventually(|| one.stats(), |stats| stats.sent == 8).await;
    eventually(|| two.stats(), |stats| stats.sent == 8).await;
    // The sender cannot raise the limit.
    world.put(&*transport, "one", json("2", "{}").with_header(headers::HOPS, -1_000)).await;
    assert_eq!(id(&world.dead_letter(&*transport, "one").await), "2");
    eventually(|| one.stats(), |stats| stats.sent == 16).await;
    eventually(|| two.stats(), |stats| stats.sent == 16).await;
    stop(one).await;
    stop(two).await;
}

async fn routes_through_a_headers_exchange(world: &World) {
    let transport = world.transport().await;
    let exchange = world.name("by_headers");
    let bind = |queue: &str, tenant: &'static str| {
        Binding::queue(exchange.clone(), world.name(queue), "").with_argument("tenant", tenant)
    };
    let topology = Topology::new()
        .exchange(Exchange::headers(exchange.clone()))
        .queue(Queue::durable(world.name("north")))
        .queue(Queue::durable(world.name("south")))
        .bind(bind("north", "north"))
        .bind(bind("south", "south"));
    transport.declare(&topology).await.unwrap();
    let to = Route::exchange_with_original_key(exchange);
    let router = Router::new(world.input("orders")).otherwise(all_to(to));
    let router = router.start(&transport).await.unwrap();
    for (id, tenant) in [("1", "north"), ("2", "south")] {
        world.put(&*transport, "orders", json(id, "{}").with_header("tenant", tenant)).await;
    }
    assert_eq!(id(&world.take(&*transport, "north").await), "1");
    assert_eq!(id(&world.take(&*transport, "south").await), "2");
    stop(router).await;
}

async fn messages_with_the_same_key_share_a_partition(world: &World) {
    let transport = world.transport().await;
    let partitions = Partitioner::new(world.name("lanes"), 3).unwrap();
    let topology = partitions.topology(&world.naming());
    // Existing queues have no such argument, and `declare` would refuse them.
    assert!(topology.queues.iter().all(|it| !it.at_least_once_dead_letters));
    transport.declare(&topology).await.unwrap();
    let to = Route::partition(partitions.clone(), Field::Key);
    // One message at a time, to keep the order.
    let input = world.input("orders").concurrency(1).prefetch(1);
    let router = Router::new(input).otherwise(all_to(to)).start(&transport).await.unwrap();
    let mut expected = vec![Vec::new(); 3];
    for number in 0..30 {
        let (id, key) = (format!("{number:02}"), format!("customer-{}", number % 7));
        world.put(&*transport, "orders", json(&id, "{}").with_key(key.clone())).await;
        expected[partitions.partition(&key) as usize].push(id);
    }
    for (number, expected) in (0..).zip(&expected) {
        let partition = world.naming().partition_queue(&world.name("lanes"), number);
        let messages = take_many(&*transport, &partition, expected.len()).await;
        assert_eq!(messages.iter().map(id).collect::<Vec<_>>(), *expected);
    }
    world.put(&*transport, "orders", json("none", "{}")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "orders").await), codes::NO_KEY);
    stop(router).await;
}

async fn tap_receives_copies_of_routed_messages(world: &World) {
    let transport = world.transport().await;
    for name in ["out", "tap"] {
        world.declare(&*transport, name).await;
    }
    let router = Router::new(world.input("orders"))
        .rule(Rule::new("good", Condition::Exists(Field::Type), [world.to("out")]))
        .tap(Address::queue(world.name("tap")))
        .start(&transport)
        .await
        .unwrap();
    world.put(&*transport, "orders", json("bad", "{}")).await;
    world.dead_letter(&*transport, "orders").await;
    for id in ["1", "2"] {
        world.put(&*transport, "orders", json(id, "{}").with_type("order")).await;
    }
    let copies = world.take_many(&*transport, "tap", 2).await;
    assert_eq!(ids(&copies), ["1", "2"]);
    assert!(copies.iter().all(|copy| copy.headers.get(headers::HOPS).is_none()));
    eventually(|| router.stats(), |stats| stats.tapped == 2).await;
    eventually(|| router.stats(), |stats| stats.sent == 2).await;
    stop(router).await;
}

async fn unroutable_tap_does_not_affect_routing(world: &World) {
    const NUMBER: u64 = 50;
    let transport = world.transport().await;
    world.declare(&*transport, "out").await;
    let router = Router::new(world.input("orders"))
        .otherwise(all_to(world.to("out")))
        .tap(Address::queue(world.name("nowhere")))
        .start(&transport)
        .await
        .unwrap();
    for number in 0..NUMBER {
        world.put(&*transport, "orders", json(&number.to_string(), "{}")).await;
    }
    world.take_many(&*transport, "out", NUMBER as usize).await;
    eventually(|| router.stats(), |stats| stats.tap_dropped == NUMBER).await;
    eventually(|| router.stats(), |stats| stats.run.acked == NUMBER).await;
    let stats = router.stats();
    assert_eq!((stats.run.retried, stats.tapped), (0, 0));
    stop(router).await;
}

async fn rejects_invalid_routers(world: &World) {
    let transport = world.transport().await;
    let rule = || Rule::new("a", Condition::Always, [world.to("a")]);
    let nowhere = |_: &postrider_patterns::routing::Inbound| Ok(Vec::new());
    let ruled = || Router::new(world.input("orders")).rule(rule());
    for (router, reason) in [
        (Router::new(world.input("orders")), "no rules"),
        (ruled().rule(rule()), "not unique"),
        (ruled().recipients(nowhere), "both rules and"),
        (
            Router::new(world.input("orders")).recipients(nowhere).controlled("x"),
            "cannot be changed",
        ),
        (ruled().store(Arc::new(InMemoryTables::default())), "controlled"),
        (ruled().controlled("x"), "set a `store`"),
        (ruled().tap(Address::queue("x".repeat(256))), "255"),
        (
            Router::new(world.input("orders").and_queue(world.name("orders"))).rule(rule()),
            "more than once",
        ),
        (Router::new(world.input("orders").concurrency(0)).rule(rule()), "concurrency"),
        (Router::new(world.input("orders").delivery_limit(2)).rule(rule()), "delivery limit"),
    ] {
        let error = router.start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert_eq!(transport.queue_info(&world.name("orders")).await.unwrap(), None);
}
