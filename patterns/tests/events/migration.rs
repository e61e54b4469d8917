//! Changes of `ordered_by_key`.

use std::time::Duration;

use postrider_core::{
    Address, Binding, ErrorKind, Exchange, Headers, Message, PublisherExt, PublisherOptions, Queue,
    Topology,
};
use postrider_patterns::{Context, Event, Subscription, consumer::Unhandled, pubsub::Migration};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::support::{
    Created, HOUR, Log, Patterns, SECOND, TestTransport, World, declare_queue, eventually,
    eventually_async, publish, ready, tests,
};

tests! {
    any_broker:
        keeps_events_and_their_order_over_each_change,
        moves_the_events_that_wait_for_a_handler;
    in_memory:
        keeps_events_that_are_published_meanwhile,
        waits_for_delayed_retries,
        names_another_binding_of_the_old_queue,
        removes_other_bindings_of_old_partitions,
        continues_after_the_exchange_of_the_partitions_was_removed,
        keeps_a_queue_of_another_program,
        keeps_a_queue_to_which_producers_send_directly,
        a_provisioned_subscription_notices_fewer_partitions,
        refuses_consumers_and_dead_letters;
}

#[derive(Serialize, Deserialize)]
struct Booked {
    number: u64,
}

impl Event for Booked {
    const TYPE: &'static str = "account.booked";

    fn aggregate_id(&self) -> Option<std::borrow::Cow<'_, str>> {
        Some((self.number % 7).to_string().into())
    }
}

/// Zero partitions stand for a subscription that is not ordered.
fn ledger(partitions: u32, log: &Log<u64>) -> Subscription {
    let log = log.clone();
    let ledger = Subscription::durable("ledger", "accounts").unordered().concurrency(1);
    let ledger = ledger.on(move |event: Booked, context: Context| {
        assert_eq!(context.address().routing_key(), Booked::TYPE);
        log.push(event.number);
        async { Ok(()) }
    });
    if partitions == 0 { ledger } else { ledger.ordered_by_key(partitions) }
}

fn queue(world: &World) -> String {
    world.naming().durable_subscription_queue("ledger", "accounts")
}

fn migration(world: &World, partitions: u32) -> Migration {
    let migration = Migration::new(queue(world), [Booked::TYPE]).wait_for_retries(Duration::ZERO);
    if partitions == 0 { migration } else { migration.ordered_by_key(partitions) }
}

fn events(numbers: std::ops::Range<u64>) -> Vec<Booked> {
    numbers.map(|number| Booked { number }).collect()
}

async fn keeps_events_and_their_order_over_each_change(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(2, &log)).await.unwrap().stop(SECOND).await;
    let first = world.naming().partition_queue(&queue(world), 0);
    let last = world.naming().partition_queue(&queue(world), 1);
    for partition in [first, last] {
        let info = async || transport.queue_info(&partition).await.unwrap().unwrap();
        eventually_async(info, |info| info.consumers == 0).await;
    }
    for (round, partitions) in (0..).zip([0, 2, 3]) {
        bus.publish_all(&events(100 * round..100 * (round + 1))).await.unwrap();
        let error = bus.subscribe(ledger(partitions, &log)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Mismatch, "{error}");
        let advice = error.message();
        assert!(advice.contains("`ordered_by_key`") && !advice.contains("delete"), "{error}");
        assert!(migration(world, partitions).run(&transport).await.unwrap() >= 100);
        assert_eq!(migration(world, partitions).run(&transport).await.unwrap(), 0);
    }
    let _running = bus.subscribe(ledger(3, &log)).await.unwrap();
    bus.publish_all(&events(300..307)).await.unwrap();
    let handled = eventually(|| log.items(), |handled| handled.len() >= 307).await;
    for key in 0..7 {
        let of_key: Vec<_> = handled.iter().copied().filter(|number| number % 7 == key).collect();
        assert_eq!(of_key, (key..307).step_by(7).collect::<Vec<_>>());
    }
}

async fn keeps_events_that_are_published_meanwhile(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(4, &log)).await.unwrap().stop(SECOND).await;
    bus.publish_all(&events(0..2_000)).await.unwrap();
    let publishing = async {
        for event in events(2_000..3_000) {
            bus.publish(&event).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    let (moves, ()) = tokio::join!(migration(world, 2).run(&transport), publishing);
    assert!(moves.unwrap() > 4_000);
    let _running = bus.subscribe(ledger(2, &log)).await.unwrap();
    let distinct = || std::collections::BTreeSet::from_iter(log.items()).len();
    eventually(distinct, |count| *count == 3_000).await;
}

async fn moves_the_events_that_wait_for_a_handler(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    bus.subscribe(ledger(0, &log)).await.unwrap().stop(30 * SECOND).await;
    let other =
        Subscription::durable("ledger", "accounts").unordered().on(async |_: Created, _| Ok(()));
    let running = bus.subscribe(other).await.unwrap();
    bus.publish_all(&events(0..20)).await.unwrap();
    let unhandled = Unhandled::of(&transport, queue(world));
    eventually_async(async || unhandled.count().await.unwrap(), |it| *it >= 19).await;
    running.stop(30 * SECOND).await;
    let info = async || transport.queue_info(&queue(world)).await.unwrap().unwrap();
    eventually_async(info, |info| info.consumers == 0).await;
    migration(world, 1).wait_for_retries(2 * SECOND).run(&transport).await.unwrap();
    let _running = bus.subscribe(ledger(1, &log)).await.unwrap();
    eventually(|| std::collections::BTreeSet::from_iter(log.items()), |it| it.len() == 20).await;
}

async fn waits_for_delayed_retries(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(0, &Log::default())).await.unwrap().stop(SECOND).await;
    let original = Address::exchange(world.naming().event_exchange(), Booked::TYPE);
    let retry = Message::new("")
        .republished_to_queue(&queue(world), &original, Headers::new(), transport.capabilities())
        .after(5 * SECOND);
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(retry).await.unwrap();
    let error = bus.subscribe(ledger(1, &Log::default())).await.unwrap_err();
    assert!(error.message().contains("--partitions 1 --key 'account.booked' --wait "), "{error}");
    assert_eq!(migration(world, 1).wait_for_retries(6 * SECOND).run(&transport).await.unwrap(), 1);
    assert_eq!(ready(&*transport, &world.naming().partition_queue(&queue(world), 0)).await, 1);
}

async fn refuses_consumers_and_dead_letters(world: &World) {
    let transport = world.transport().await;
    let refusal = async || migration(world, 2).run(&transport).await.unwrap_err().kind();
    assert_eq!(refusal().await, ErrorKind::NotFound);
    let running = world.bus(&transport).await.subscribe(ledger(0, &Log::default())).await.unwrap();
    assert_eq!(refusal().await, ErrorKind::Locked);
    let _stopped = running.stop(HOUR).await;
    let dead_letters = world.naming().dead_letter_queue(&queue(world));
    publish(&*transport, Address::queue(dead_letters), Message::new("")).await;
    assert_eq!(refusal().await, ErrorKind::Conflict);
}

/// Migrates while events are published, and returns the result with the number of events.
async fn migrate_in_traffic(world: &World, partitions: u32) -> (postrider_core::Result<u64>, u64) {
    let (transport, mut published) = (world.transport().await, 0);
    let bus = world.bus(&transport).await;
    let mut migrating = Box::pin(migration(world, partitions).run(&transport));
    loop {
        assert!(published < 2_000, "the migration does not end");
        bus.publish(&Booked { number: published }).await.unwrap();
        published += 1;
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(10), &mut migrating).await {
            return (result, published);
        }
    }
}

async fn names_another_binding_of_the_old_queue(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(0, &log)).await.unwrap().stop(SECOND).await;
    let other = Binding::queue(world.naming().event_exchange(), queue(world), "account.#");
    let other = Topology::new().bind(other);
    transport.declare(&other).await.unwrap();
    let (result, published) = migrate_in_traffic(world, 1).await;
    let error = result.unwrap_err();
    assert!(error.kind() == ErrorKind::Conflict && error.message().contains("binding"), "{error}");

    transport.remove(&other).await.unwrap();
    bus.publish(&Booked { number: published }).await.unwrap();
    migration(world, 1).run(&transport).await.unwrap();
    let _running = bus.subscribe(ledger(1, &log)).await.unwrap();
    sleep(HOUR).await;
    assert!((0..published).all(|number| log.items().contains(&number)));
    assert_eq!(log.items().iter().filter(|number| **number == published).count(), 1);
}

async fn removes_other_bindings_of_old_partitions(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(2, &Log::default())).await.unwrap().stop(SECOND).await;
    let other = Binding::exchange(world.naming().event_exchange(), queue(world), "account.#");
    transport.declare(&Topology::new().bind(other)).await.unwrap();
    let (result, published) = migrate_in_traffic(world, 0).await;
    result.unwrap();
    assert_eq!(ready(&*transport, &queue(world)).await, published);
}

async fn continues_after_the_exchange_of_the_partitions_was_removed(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(2, &Log::default())).await.unwrap().stop(SECOND).await;
    bus.publish_all(&events(0..7)).await.unwrap();
    transport.remove(&Topology::new().exchange(Exchange::headers(queue(world)))).await.unwrap();
    assert_eq!(migration(world, 3).run(&transport).await.unwrap(), 14);
}

async fn keeps_a_queue_of_another_program(world: &World) {
    let transport = world.transport().await;
    declare_queue(&*transport, Queue::classic(queue(world))).await;
    let bus = world.bus(&transport).await;
    let error = bus.subscribe(ledger(1, &Log::default())).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Mismatch && !error.to_string().contains("migrate"),
        "{error}"
    );
    assert_eq!(migration(world, 1).run(&transport).await.unwrap_err().kind(), ErrorKind::Mismatch);
    assert!(transport.queue_info(&queue(world)).await.unwrap().is_some());
}

async fn keeps_a_queue_to_which_producers_send_directly(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let _stopped = bus.subscribe(ledger(0, &Log::default())).await.unwrap().stop(SECOND).await;
    publish(&*transport, Address::queue(queue(world)), Message::new("1")).await;
    let error = migration(world, 1).run(&transport).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Conflict && error.message().contains("directly"), "{error}");
    publish(&*transport, Address::queue(queue(world)), Message::new("2")).await;
    migration(world, 0).run(&transport).await.unwrap();
    assert_eq!(ready(&*transport, &queue(world)).await, 2);
}

async fn a_provisioned_subscription_notices_fewer_partitions(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let _stopped =
        world.bus(&transport).await.subscribe(ledger(2, &log)).await.unwrap().stop(SECOND).await;
    let provisioned = TestTransport::claiming(transport.clone(), |it| it.provisioned = true);
    let bus = world.bus(&provisioned).await;
    let is_refused = async || {
        let error = bus.subscribe(ledger(3, &log)).await.unwrap_err();
        assert!(error.message().contains("another number of partitions"), "{error}");
    };
    is_refused().await;
    // An import of the new definitions adds these, and leaves the existing exchange as it is.
    let last = Queue::durable(world.naming().partition_queue(&queue(world), 2));
    let alternate = Exchange::fanout(format!("{}.of.3", queue(world)));
    transport
        .declare(&Topology::new().queue(last.single_active_consumer()).exchange(alternate))
        .await
        .unwrap();
    is_refused().await;
    migration(world, 3).run(&transport).await.unwrap();
    let _running = bus.subscribe(ledger(3, &log)).await.unwrap();
}
