//! The messages have the shape that NestJS 12 sends: JSON without any property.

use std::future::ready;

use postrider_core::{Address, Message};
use postrider_patterns::{RawEvent, Subscription, decoder::NestJs};
use serde_json::{Value, json};

use crate::support::{
    Created, Log, Patterns, World, publish, tests, wait_for_dead_letters, wait_until,
};

tests! {
    in_memory: patterns_become_types_and_requests_are_dead_lettered;
}

async fn patterns_become_types_and_requests_are_dead_lettered(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (bus, seen) = (world.bus(&transport).await, log.clone());
    let nest = NestJs::new().id_field("eventId").key_field("order");
    let subscription =
        Subscription::durable("billing", "orders").unordered().decoder(nest).concurrency(1);
    let subscription = subscription.on_pattern("#", move |event: RawEvent, _| {
        let data: Value = event.data().unwrap();
        seen.push(json!([event.event_type(), event.event_id(), event.aggregate_id(), data]));
        ready(Ok(()))
    });
    let _running = bus.subscribe(subscription).await.unwrap();
    let queue = || Address::queue("billing.orders");
    let cases = [
        (
            queue(),
            r#"{"pattern":"order.created","data":{"order":7,"eventId":"a"}}"#,
            json!(["order.created", "a", "7", {"order": 7, "eventId": "a"}]),
        ),
        (queue(), r#"{"pattern":"tick"}"#, json!(["tick", null, null, null])),
        (queue(), r#"{"pattern":5,"data":[1]}"#, json!(["5", null, null, [1]])),
        (
            queue(),
            r#"{"pattern":{"Role":"a","cmd":{"b":1,"a":2}},"data":1}"#,
            json!([r#"{"cmd":{"a":2,"b":1},"Role":"a"}"#, null, null, 1]),
        ),
        (
            Address::exchange("event_bus", r#"{"a_b":1,"a1":2}"#),
            r#"{"pattern":{"a1":2,"a_b":1},"data":1}"#,
            json!([r#"{"a_b":1,"a1":2}"#, null, null, 1]),
        ),
    ];
    let mut expected = Vec::new();
    for (address, body, event) in cases {
        publish(&*transport, address, Message::new(body).transient()).await;
        expected.push(event);
    }
    let id = bus.publish(&Created { order: 8 }).await.unwrap();
    expected.push(json!(["order.created", id.as_str(), "8", {"order": 8}]));
    wait_until(|| log.len() == expected.len()).await;

    let refused = [
        (r#"{"pattern":"sum","data":[1,2],"id":"f3a1"}"#, "a request of NestJS"),
        (r#"{"data":{"order":7}}"#, "'pattern'"),
        (r#"{"pattern":"order.cr"#, "EOF while parsing"),
    ];
    for (body, _) in refused {
        publish(&*transport, queue(), Message::new(body)).await;
    }
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, "billing.orders"), 3).await;
    for (letter, (body, cause)) in letters.iter().zip(refused) {
        assert_eq!(letter.message().body, body);
        assert!(letter.error().unwrap().contains(cause), "{letter:?}");
    }
    assert_eq!(log.items(), expected);
}
