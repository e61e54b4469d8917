//! Other readers of a partition's dead letters hide its blocked keys.

use std::sync::Arc;

use postrider_core::{Consumer, ConsumerOptions, Delivery, Transport};
use postrider_patterns::{EventBus, RetryPolicy, Running, Service, Subscription};
use tokio::time::sleep;

use super::{Handled, booked, connect, dead_letters, drain, failing_if, stop};
use crate::support::{HOUR, SECOND, World, eventually, in_time, tests, wait_for_dead_letters};

tests! {
    any_broker:
        an_event_waits_for_a_reader_that_holds_its_key;
    in_memory:
        a_long_wait_for_a_reader_shows_in_the_health,
        the_consumer_timeout_ends_the_wait_for_a_reader_that_hangs,
        a_drain_waits_for_a_reader,
        a_stop_does_not_wait_for_a_reader;
}

fn healthy(handled: &Handled) -> Subscription {
    failing_if(handled, |_| false).ordered_by_key(1)
}

/// Dead-letters the first `count` events of the account `a`.
async fn block(world: &World, transport: &Arc<dyn Transport>, bus: &EventBus, count: u32) {
    let failing = failing_if(&Handled::default(), |_| true).retry(RetryPolicy::never());
    let running = bus.subscribe(failing.ordered_by_key(1)).await.unwrap();
    let events: Vec<_> = (0..count).map(|number| booked("a", number)).collect();
    bus.publish_all(&events).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == u64::from(count)).await;
    stop(running).await;
    wait_for_dead_letters(&dead_letters(world, transport)[0], count.into()).await;
}

/// Holds the first dead letter until the result is dropped.
async fn read(world: &World) -> (Consumer, Delivery, Arc<dyn Transport>) {
    let transport = world.transport().await;
    let queue = dead_letters(world, &transport)[0].queue().to_owned();
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut consumer = transport.consumer(&queue, options).await.unwrap();
    let delivery = in_time(consumer.recv()).await.unwrap().unwrap();
    (consumer, delivery, transport)
}

async fn wait_until_dead_lettered(running: &Running) {
    eventually(|| running.stats(), |stats| stats.acked + stats.dead_lettered > 0).await;
    assert_eq!(running.stats().acked, 0);
}

async fn an_event_waits_for_a_reader_that_holds_its_key(world: &World) {
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    block(world, &connection.transport, &bus, 1).await;
    let (consumer, delivery, _reader) = read(world).await;
    let running = bus.subscribe(healthy(&handled)).await.unwrap();
    bus.publish(&booked("a", 1)).await.unwrap();
    sleep(SECOND / 2).await;
    drop(consumer);
    delivery.release();
    wait_until_dead_lettered(&running).await;
}

async fn a_long_wait_for_a_reader_shows_in_the_health(world: &World) {
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    block(world, &connection.transport, &bus, 1).await;
    let reader = read(world).await;
    let service = Service::new("ledger", &connection.transport);
    let service = service.subscription(&bus, healthy(&handled)).start().await.unwrap();
    bus.publish(&booked("a", 1)).await.unwrap();
    sleep(HOUR / 4).await;
    assert_eq!(handled.of("a"), [0; 0]);
    let (monitor, queue) = (service.monitor(), &dead_letters(world, &connection.transport)[0]);
    let health = monitor.health();
    let problem = health.parts[0].problem.as_deref().unwrap();
    assert!(problem.contains("another reader") && problem.contains(queue.queue()), "{problem}");
    assert!(health.is_live() && health.problems.iter().any(|it| it.message == problem));
    drop(reader);
    let health = eventually(|| monitor.health(), |it| it.parts[0].stats.dead_lettered == 1).await;
    assert!(health.problems.iter().all(|it| !it.message.contains("another reader")));
    assert_eq!((queue.count().await.unwrap(), handled.of("a")), (2, vec![]));
}

async fn the_consumer_timeout_ends_the_wait_for_a_reader_that_hangs(world: &World) {
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    world.memory_transport().broker().set_consumer_timeout(100 * SECOND);
    block(world, &connection.transport, &bus, 1).await;
    let _reader = read(world).await;
    let running = bus.subscribe(healthy(&handled)).await.unwrap();
    bus.publish(&booked("a", 1)).await.unwrap();
    sleep(100 * SECOND).await;
    wait_until_dead_lettered(&running).await;
}

async fn a_drain_waits_for_a_reader(world: &World) {
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    block(world, &connection.transport, &bus, 2).await;
    let running = bus.subscribe(healthy(&handled)).await.unwrap();
    bus.publish(&booked("a", 2)).await.unwrap();
    wait_until_dead_lettered(&running).await;
    let reader = read(world).await;
    drain(&bus, "a").await;
    bus.publish(&booked("a", 3)).await.unwrap();
    sleep(HOUR / 4).await;
    assert_eq!(handled.of("a"), [0; 0]);
    drop(reader);
    handled.wait_for_account("a", &[0, 1, 2, 3]).await;
}

async fn a_stop_does_not_wait_for_a_reader(world: &World) {
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    block(world, &connection.transport, &bus, 1).await;
    let _reader = read(world).await;
    let running = bus.subscribe(healthy(&handled)).await.unwrap();
    bus.publish(&booked("a", 1)).await.unwrap();
    sleep(60 * SECOND).await;
    let start = connection.transport.env().now();
    assert_eq!(running.stop(HOUR).await.released, 1);
    assert!(connection.transport.env().now() - start < SECOND);
}
