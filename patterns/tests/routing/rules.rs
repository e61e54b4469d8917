use postrider_core::{Address, Binding, Exchange, Message, Queue, Topology};
use postrider_patterns::{
    Codec, codes, headers,
    routing::{Condition, Field, Matching, Otherwise, Route, Router, Rule},
};
use serde_json::json;

use crate::{
    routing::{Queues, code, id, ids, json, message, stop},
    support::{World, eventually, int, tests},
};

tests! {
    any_broker:
        first_matching_rule_selects_the_route,
        all_matching_rules_can_apply,
        recipients_can_be_computed,
        filter_drops_and_counts_messages,
        dead_letters_messages_without_a_matching_rule,
        dead_letters_undecodable_bodies_without_retry,
        retries_and_dead_letters_after_a_panic;
}

async fn first_matching_rule_selects_the_route(world: &World) {
    let transport = world.transport().await;
    for name in ["express", "large", "rest"] {
        world.declare(&*transport, name).await;
    }
    let large = Condition::at_least(Field::body("order.total"), 100);
    let router = Router::new(world.input("orders"))
        .rule(Rule::new("express", Condition::has_header("express", true), [world.to("express")]))
        .rule(Rule::new("large", Condition::is_type("order").and(large), [world.to("large")]))
        .otherwise(Otherwise::Send(vec![world.to("rest")]))
        .start(&transport)
        .await
        .unwrap();
    for codec in [Codec::Json, Codec::MessagePack] {
        let order = |id, total| {
            let order = message(codec, id, &json!({"order": {"total": total}}));
            order.with_type("order").with_correlation_id("c").with_header("tenant", "north")
        };
        let sent = order("1", 100);
        world.put(&*transport, "orders", sent.clone()).await;
        let routed = world.take(&*transport, "large").await;
        assert_eq!((&routed.body, id(&routed)), (&sent.body, "1"));
        assert_eq!(
            (&routed.message_type, &routed.correlation_id),
            (&sent.message_type, &sent.correlation_id)
        );
        assert_eq!(routed.headers.get("tenant"), sent.headers.get("tenant"));
        assert_eq!(int(&routed, headers::HOPS), Some(1));
        world.put(&*transport, "orders", order("2", 100).with_header("express", true)).await;
        assert_eq!(id(&world.take(&*transport, "express").await), "2");
        world.put(&*transport, "orders", order("3", 99)).await;
        assert_eq!(id(&world.take(&*transport, "rest").await), "3");
    }
    eventually(|| router.stats(), |stats| stats.run.acked == 6).await;
    eventually(|| router.stats(), |stats| stats.sent == 6).await;
    stop(router).await;
}

async fn all_matching_rules_can_apply(world: &World) {
    let transport = world.transport().await;
    for name in ["audit", "billing"] {
        world.declare(&*transport, name).await;
    }
    let events = Topology::new()
        .exchange(Exchange::topic(world.name("events")))
        .queue(Queue::durable(world.name("bound")))
        .bind(Binding::queue(world.name("events"), world.name("bound"), "#"));
    transport.declare(&events).await.unwrap();
    let paid = Condition::Exists(Field::body("paid"));
    let router = Router::new(world.input("orders"))
        .matching(Matching::All)
        .rule(Rule::new("all", Condition::Always, [world.to("audit"), world.to("billing")]))
        .rule(Rule::new("paid", paid.clone(), [world.to("audit")]))
        .rule(Rule::new(
            "out",
            paid,
            [
                Route::exchange_with_original_key(world.name("events")),
                Route::exchange(world.name("events"), "order.paid"),
            ],
        ))
        .start(&transport)
        .await
        .unwrap();
    world.put(&*transport, "orders", json("1", r#"{"paid":true}"#)).await;
    // A queue that matches twice receives one copy.
    eventually(|| router.stats(), |stats| stats.run.acked == 1).await;
    eventually(|| router.stats(), |stats| stats.sent == 4).await;
    world.take(&*transport, "audit").await;
    world.take(&*transport, "billing").await;
    assert_eq!(world.take_many(&*transport, "bound", 2).await.len(), 2);
    assert_eq!(world.ready(&*transport, "audit").await, 0);
    stop(router).await;
}

async fn recipients_can_be_computed(world: &World) {
    let transport = world.transport().await;
    for name in ["a", "b"] {
        world.declare(&*transport, name).await;
    }
    let prefix = world.prefix().to_owned();
    let router = Router::new(world.input("orders"))
        .recipients(move |inbound| {
            let names: Vec<String> = inbound.decode()?;
            let address = |name| Address::queue(format!("{prefix}{name}"));
            Ok(names.into_iter().map(address).collect())
        })
        .start(&transport)
        .await
        .unwrap();
    world.put(&*transport, "orders", json("1", r#"["a","b","a"]"#)).await;
    assert_eq!(id(&world.take(&*transport, "a").await), "1");
    assert_eq!(id(&world.take(&*transport, "b").await), "1");
    world.put(&*transport, "orders", json("2", "[]")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "orders").await), codes::NO_ROUTE);
    world.put(&*transport, "orders", json("3", "7")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "orders").await), "INVALID");
    eventually(|| router.stats(), |stats| stats.sent == 2).await;
    stop(router).await;
}

async fn filter_drops_and_counts_messages(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "good").await;
    let good = Condition::Above(Field::body("total"), 0.into());
    let router = Router::filter(world.input("orders"), good, world.to("good"))
        .start(&transport)
        .await
        .unwrap();
    for (id, total) in [("1", 5), ("2", 0), ("3", -5), ("4", 1)] {
        let order = json(id, &format!(r#"{{"total":{total}}}"#));
        world.put(&*transport, "orders", order).await;
    }
    assert_eq!(ids(&world.take_many(&*transport, "good", 2).await), ["1", "4"]);
    eventually(|| router.stats(), |stats| stats.dropped == 2 && stats.run.acked == 4).await;
    stop(router).await;
}

async fn dead_letters_messages_without_a_matching_rule(world: &World) {
    let transport = world.transport().await;
    world.declare(&*transport, "a").await;
    let router = Router::new(world.input("orders"))
        .rule(Rule::new("a", Condition::is_type("a"), [world.to("a")]))
        .start(&transport)
        .await
        .unwrap();
    world.put(&*transport, "orders", json("1", "{}").with_type("b")).await;
    let dead = world.dead_letter(&*transport, "orders").await;
    assert_eq!((id(&dead), code(&dead)), ("1", codes::NO_ROUTE));
    eventually(|| router.stats(), |stats| stats.run.dead_lettered == 1).await;
    stop(router).await;
}

async fn dead_letters_undecodable_bodies_without_retry(world: &World) {
    let transport = world.transport().await;
    for name in ["opaque", "good"] {
        world.declare(&*transport, name).await;
    }
    let opaque = Condition::equals(Field::ContentType, "image/png");
    let router = Router::new(world.input("orders"))
        .rule(Rule::new("opaque", opaque, [world.to("opaque")]))
        .rule(Rule::new("good", Condition::Exists(Field::body("a")), [world.to("good")]))
        .start(&transport)
        .await
        .unwrap();
    let mut many = vec![0xdd];
    many.extend_from_slice(&1_000_000_u32.to_be_bytes());
    many.resize(1_000_005, 0xc0);
    let nested = format!("{}{}", r#"{"a":"#.repeat(10_000), "}".repeat(10_000));
    let undecodable = [
        ("application/json", nested.into_bytes()),
        ("application/msgpack", vec![0x91; 100_000]),
        ("application/msgpack", many),
        ("application/msgpack", vec![0xdf, 0xff, 0xff, 0xff, 0xff]),
        ("application/json", br#"{"a":1"#.to_vec()),
        ("application/json", br#"{"a":1}{"a":2}"#.to_vec()),
        ("application/json", Vec::new()),
        ("text/plain", b"a".to_vec()),
    ];
    let number = undecodable.len() as u64;
    for (content_type, body) in undecodable {
        let message = Message::new(body.clone()).with_content_type(content_type);
        world.put(&*transport, "orders", message).await;
        let dead = world.dead_letter(&*transport, "orders").await;
        assert_eq!(code(&dead), codes::UNDECODABLE, "{content_type}");
        assert_eq!(dead.body, body);
    }
    let png = Message::new("\u{89}PNG").with_content_type("image/png").with_message_id("png");
    world.put(&*transport, "orders", png).await;
    assert_eq!(id(&world.take(&*transport, "opaque").await), "png");
    world.put(&*transport, "orders", json("good", r#"{"a":1}"#)).await;
    assert_eq!(id(&world.take(&*transport, "good").await), "good");
    eventually(|| router.stats(), |stats| stats.run.dead_lettered == number).await;
    assert_eq!(router.stats().run.retried, 0);
    stop(router).await;
}

async fn retries_and_dead_letters_after_a_panic(world: &World) {
    let transport = world.transport().await;
    let router = Router::new(world.input("orders"))
        .recipients(|inbound| panic!("a bug: {}", inbound.queue()))
        .start(&transport)
        .await
        .unwrap();
    world.put(&*transport, "orders", json("1", "{}")).await;
    let dead = world.dead_letter(&*transport, "orders").await;
    assert_eq!(code(&dead), codes::PANIC);
    assert_eq!(int(&dead, headers::ATTEMPTS), Some(3));
    assert!(router.is_running());
    stop(router).await;
}
