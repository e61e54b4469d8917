use std::time::Duration;

use postrider_core::{Address, Binding, ConsumerOptions, Exchange, Message, Queue};
use postrider_patterns::{
    DeadLetterFilter, HandlerError, RedriveOptions, Subscription,
    message::{dead_letter_route, dead_letter_topology},
};

use super::{redrive, wait_for_count};
use crate::support::{
    Created, Patterns, TIMEOUT, World, eventually, in_time, publish, receive, tests, three_attempts,
};

tests! {
    any_broker:
        routing_key_stays_the_event_type_after_retries_and_a_redrive,
        address_survives_the_delivery_limit_and_a_redrive_to_another_queue;
}

async fn routing_key_stays_the_event_type_after_retries_and_a_redrive(world: &World) {
    let transport = world.transport().await;
    let subscription = Subscription::durable("billing", "orders")
        .unordered()
        .ignore_unknown_events()
        .retry(three_attempts())
        .on(async |_: Created, _| Err(HandlerError::transient("busy")));
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    let assert_dead_lettered = async |times| {
        let stats = eventually(
            || running.stats(),
            |it| (it.ignored + it.dead_lettered, it.retried) == (times, 2 * times),
        )
        .await;
        assert_eq!(stats.ignored, 0);
    };
    let address = Address::exchange(world.naming().event_exchange(), "order.created");
    publish(&*transport, address, Message::new(r#"{"data":{"order":1}}"#)).await;
    assert_dead_lettered(1).await;
    redrive(&world.dead_letters(&transport, running.queue()), 1).await;
    assert_dead_lettered(2).await;
    running.stop(TIMEOUT).await;
}

async fn address_survives_the_delivery_limit_and_a_redrive_to_another_queue(world: &World) {
    let (transport, naming) = (world.transport().await, world.naming());
    let [exchange, queue, other] = ["source", "orders", "other"].map(|name| world.name(name));
    let route = dead_letter_route(&naming, &queue);
    let topology = dead_letter_topology(&naming, &queue)
        .exchange(Exchange::fanout(exchange.clone()))
        .queue(Queue::durable(queue.clone()).with_delivery_limit(1).with_dead_letter(route))
        .queue(Queue::classic(other.clone()))
        .bind(Binding::queue(exchange.clone(), queue.clone(), ""));
    transport.declare(&topology).await.unwrap();
    let address = Address::exchange(exchange, "order.created");
    publish(&*transport, address.clone(), Message::new("7")).await;
    let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
    for _ in 0..2 {
        in_time(consumer.recv()).await.unwrap().unwrap().retry(Duration::from_millis(20));
    }

    let letters = world.dead_letters(&transport, &queue);
    wait_for_count(&letters, 1).await;
    let options = RedriveOptions::default().with_address(Address::queue(other.clone()));
    assert_eq!(letters.redrive(&DeadLetterFilter::all(), options).await.unwrap().done, 1);
    let delivery = in_time(receive(&*transport, &other)).await;
    assert_eq!((delivery.address(), delivery.message()), (&address, &Message::new("7")));
    delivery.ack();
}
