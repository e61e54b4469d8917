//! The oldest forms of queues and messages that a broker can hold.

use postrider_core::{Address, Message, Queue, Transport};
use postrider_patterns::{
    DeadLetterFilter, DeadMessage, RpcServer, Subscription, codes,
    routing::{Condition, Route, Router},
};
use serde_json::json;

use crate::support::{
    Created, Gate, Log, Patterns, World, declare_queue, eventually, publish, tests,
    wait_for_dead_letters, wait_for_ready,
};

tests! {
    any_broker:
        starts_on_dead_letter_queues_without_a_size_limit,
        parked_keys_stay_blocked_and_are_drained_in_order;
    in_memory:
        reads_exported_dead_letters;
}

async fn declare_old_dead_letter_queue(
    world: &World,
    transport: &dyn Transport,
    source: &str,
) -> String {
    let name = world.naming().dead_letter_queue(source);
    declare_queue(transport, Queue::durable(name.clone()).without_delivery_limit()).await;
    name
}

async fn starts_on_dead_letter_queues_without_a_size_limit(world: &World) {
    let (old, input) = (world.transport().await, world.name("input"));
    for source in [&world.job_queue(), &world.naming().rpc_queue("users"), &input] {
        let queue = declare_old_dead_letter_queue(world, &*old, source).await;
        publish(&*old, Address::queue(queue), Message::new("old")).await;
    }

    let (transport, gate) = (world.transport().await, Gate::default());
    let server = RpcServer::new("users").method_named("get", |id: u32, _| async move { Ok(id) });
    let _server = server.start(&transport).await.unwrap();
    let router = Router::filter(input, Condition::is_type("job"), Route::queue(world.job_queue()));
    let _router = router.start(&transport).await.unwrap();
    let _worker = gate.handle(world.worker()).start(&transport).await.unwrap();
    gate.open(1);
    world.submit(&transport, [1]).await;
    assert_eq!(gate.wait_for(1).await, [1]);

    publish(&*transport, Address::queue(world.job_queue()), Message::new("undecodable")).await;
    let dead_letters = world.dead_letters(&transport, &world.job_queue());
    let letters = wait_for_dead_letters(&dead_letters, 2).await;
    assert_eq!(letters[0].message().body, "old");
    dead_letters.import(&letters[0]).await.unwrap();
}

async fn parked_keys_stay_blocked_and_are_drained_in_order(world: &World) {
    let (transport, naming) = (world.transport().await, world.naming());
    let partition =
        naming.partition_queue(&naming.durable_subscription_queue("billing", "orders"), 0);
    let queue = declare_old_dead_letter_queue(world, &*transport, &partition).await;
    for (number, code) in [(1, "KEY_PARKED"), (0, "INVALID")] {
        let id = format!("old-{number}");
        let body = json!({"event_id": id, "event_type": "order.created", "aggregate_id": "7",
            "data": {"order": 7}, "timestamp": "2026-01-01T00:00:00.000Z", "version": 1});
        let letter = Message::new(body.to_string())
            .with_content_type("application/json")
            .with_type("order.created")
            .with_message_id(id)
            .with_key("7")
            .with_header("postrider-error-class", "TRANSIENT")
            .with_header("postrider-error-code", code)
            .with_header("postrider-origin-queue", partition.clone())
            .with_header("postrider-parked-key", "7")
            .with_header("postrider-parked-number", number);
        publish(&*transport, Address::queue(queue.clone()), letter).await;
    }

    let (bus, handled) = (world.bus(&transport).await, Log::default());
    let log = handled.clone();
    let subscription = Subscription::durable("billing", "orders").ordered_by_key(1).on(
        move |_: Created, context| {
            log.push(context.message_id().unwrap().to_owned());
            async { Ok(()) }
        },
    );
    let _running = bus.subscribe(subscription).await.unwrap();
    let id = bus.publish(&Created { order: 7 }).await.unwrap();
    wait_for_ready(&*transport, &queue, 3).await;
    assert_eq!(handled.len(), 0);

    bus.drain_key("billing", "orders", "7").await.unwrap();
    let ids = eventually(|| handled.items(), |ids| ids.len() == 3).await;
    assert_eq!(ids, ["old-0", "old-1", id.as_str()]);
}

async fn reads_exported_dead_letters(_: &World) {
    let file = r#"{"what": "an event", "body": {"text": "{}"}, "headers": [
        {"name": "postrider-error-code", "text": "KEY_PARKED"},
        {"name": "postrider-parked-key", "text": "7"},
        {"name": "postrider-parked-number", "int": 1}]}"#;
    let dead: DeadMessage = serde_json::from_str(file).unwrap();
    assert_eq!(dead.code(), Some(codes::KEY_BLOCKED));
    assert!(DeadLetterFilter::all().code("KEY_PARKED").matches(&dead));
    assert_eq!(dead.original().headers.len(), 0);
}
