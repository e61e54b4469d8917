//! Event exchanges that exist with other arguments, or are deleted.

use std::sync::Arc;

use postrider_core::{ErrorKind, Exchange, Topology, Transport};
use postrider_patterns::{
    Defaults, EventBus, OutboxRelay, Running, Service, Store, Subscription,
    config::ConfigPublisher, discovery::Registry, message::NameTemplate, store::InMemoryStore,
};
use tokio::time::sleep;

use crate::{
    events::recording,
    support::{Created, Log, Paid, Patterns, SECOND, World, eventually, in_time, tests},
};

tests! {
    any_broker:
        uses_a_direct_exchange_without_patterns,
        ignores_other_events_of_a_fanout_exchange,
        running_subscriptions_receive_each_event_that_is_confirmed_after_a_deletion;
    in_memory:
        uses_an_exchange_of_the_broker,
        a_service_that_only_publishes_reports_and_restores_a_deleted_exchange,
        no_event_is_missed_if_another_program_declares_the_exchange_again,
        discovery_and_configuration_adopt_their_exchanges,
        subscriptions_and_relays_restore_the_kind_of_an_exchange,
        outbox_waits_for_all_subscriptions_after_a_publisher_has_restored_the_exchange,
        outbox_waits_until_subscriptions_are_bound_again;
}

fn orders(log: &Log<u64>) -> Subscription {
    recording(Subscription::durable("billing", "orders").unordered().concurrency(1), log)
}

async fn bus_on(world: &World, exchange: Exchange) -> (Arc<dyn Transport>, EventBus) {
    let transport = world.transport().await;
    transport.declare(&Topology::new().exchange(exchange)).await.unwrap();
    let bus = world.bus(&transport).await;
    (transport, bus)
}

async fn remove_exchange(world: &World, transport: &dyn Transport) {
    let exchange = Exchange::topic(world.naming().event_exchange());
    transport.remove(&Topology::new().exchange(exchange)).await.unwrap();
}

async fn uses_a_direct_exchange_without_patterns(world: &World) {
    let (_transport, bus) = bus_on(world, Exchange::direct(world.naming().event_exchange())).await;
    let log = Log::default();
    let _running = bus.subscribe(orders(&log)).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [1]).await;

    let all = Subscription::durable("audit", "all")
        .unordered()
        .on_pattern("order.*", |_, _| async { Ok(()) });
    let error = bus.subscribe(all).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Mismatch && error.message().contains("order.*"), "{error}");
}

async fn ignores_other_events_of_a_fanout_exchange(world: &World) {
    let (transport, bus) = bus_on(world, Exchange::fanout(world.naming().event_exchange())).await;
    let log = Log::default();
    let running = bus.subscribe(orders(&log)).await.unwrap();
    bus.publish(&Paid { order: 1 }).await.unwrap();
    bus.publish(&Created { order: 2 }).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [2]).await;
    assert_eq!(world.dead_letters(&transport, running.queue()).count().await.unwrap(), 0);
}

async fn uses_an_exchange_of_the_broker(world: &World) {
    let naming = world.naming().with_template(NameTemplate::EventExchange, "amq.topic");
    let transport = Defaults::new().naming(naming).on(&world.transport().await);
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let service = Service::new("billing", &transport).subscription(&bus, orders(&log));
    let _service = service.start().await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [1]).await;
}

async fn has_exchange(transport: &dyn Transport, exchange: &Exchange) -> bool {
    transport.adopt_exchange(exchange).await.unwrap().found() == Some(exchange)
}

/// Subscriptions in processes of their own, which check the exchange at different times.
async fn subscribers(world: &World) -> Vec<(Running, Log<u64>)> {
    let mut subscribers = Vec::new();
    for name in ["a", "b", "c"] {
        let (bus, log) = (world.bus(&world.transport().await).await, Log::default());
        let subscription =
            recording(Subscription::durable(name, "orders").unordered().concurrency(1), &log);
        subscribers.push((bus.subscribe(subscription).await.unwrap(), log));
        sleep(SECOND * 3 / 10).await;
    }
    subscribers
}

async fn publish_until_confirmed(bus: &EventBus, order: u64) {
    while bus.publish(&Created { order }).await.is_err() {
        sleep(SECOND / 20).await;
    }
}

async fn running_subscriptions_receive_each_event_that_is_confirmed_after_a_deletion(
    world: &World,
) {
    let (operator, exchange) =
        (world.transport().await, Exchange::topic(world.naming().event_exchange()));
    let busy = world.bus(&world.transport().await).await;
    let subscribers = subscribers(world).await;
    let idle = world.bus(&world.transport().await).await;
    remove_exchange(world, &*operator).await;
    let after_the_return = async {
        while !has_exchange(&*operator, &exchange).await {
            sleep(SECOND / 5).await;
        }
        // With this one bound, the broker accepts events.
        let _new = world.bus(&operator).await.subscribe(orders(&Log::default())).await.unwrap();
        publish_until_confirmed(&idle, 2).await;
    };
    in_time(async { tokio::join!(publish_until_confirmed(&busy, 1), after_the_return) }).await;
    for (_running, log) in &subscribers {
        eventually(|| log.items(), |orders| orders.contains(&1) && orders.contains(&2)).await;
    }
}

async fn no_event_is_missed_if_another_program_declares_the_exchange_again(world: &World) {
    let (operator, subscribers) = (world.transport().await, subscribers(world).await);
    let bus = world.bus(&world.transport().await).await;
    let exchange = Topology::new().exchange(Exchange::topic(world.naming().event_exchange()));
    for (order, millis) in (0..).zip([0, 400, 1_100, 2_500, 4_000]) {
        remove_exchange(world, &*operator).await;
        // A check finds a longer absence.
        if millis < 1_000 {
            bus.publish_all(&[Paid { order }]).await.unwrap_err();
        }
        sleep(SECOND * millis / 1_000).await;
        operator.declare(&exchange).await.unwrap();
        in_time(publish_until_confirmed(&bus, order)).await;
        for (_running, log) in &subscribers {
            eventually(|| log.items(), |orders| orders.last() == Some(&order)).await;
        }
        sleep(60 * SECOND).await;
    }
}

async fn a_service_that_only_publishes_reports_and_restores_a_deleted_exchange(world: &World) {
    let exchange = Exchange::fanout(world.naming().event_exchange());
    let (transport, bus) = bus_on(world, exchange.clone()).await;
    let service = Service::new("shop", &transport).start().await.unwrap();
    let entity = format!("exchange '{}'", exchange.name);
    remove_exchange(world, &*world.transport().await).await;
    bus.publish(&Paid { order: 0 }).await.unwrap_err();
    assert!(!service.monitor().health().is_ready());
    for (seconds, cause) in [(2, "does not exist"), (6, "bound again")] {
        sleep(seconds * SECOND).await;
        let health = service.monitor().health();
        assert!(!health.is_ready() && health.is_live(), "{health:?}");
        assert!(health.missing[0].entity == entity && health.missing[0].cause.contains(cause));
        let error = bus.publish(&Paid { order: 1 }).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    sleep(4 * SECOND).await;
    assert!(has_exchange(&*transport, &exchange).await);
    bus.publish(&Paid { order: 2 }).await.unwrap();
    let health = service.monitor().health();
    assert!(health.is_ready() && health.vanished == [entity], "{health:?}");
}

async fn discovery_and_configuration_adopt_their_exchanges(world: &World) {
    let (transport, naming) = (world.transport().await, world.naming());
    let existing = Topology::new()
        .exchange(Exchange::topic(naming.discovery_exchange()).transient())
        .exchange(Exchange::topic(naming.config_exchange()));
    transport.declare(&existing).await.unwrap();
    Registry::new(&transport).await.unwrap();
    let publisher = ConfigPublisher::new(&transport, "orders", "pricing").await.unwrap();
    assert_eq!(publisher.publish(&7).await.unwrap(), 1);
}

async fn subscriptions_and_relays_restore_the_kind_of_an_exchange(world: &World) {
    let exchange = Exchange::direct(world.naming().event_exchange());
    let (transport, bus) = bus_on(world, exchange.clone()).await;
    let running = bus.subscribe(orders(&Log::default())).await.unwrap();
    remove_exchange(world, &*transport).await;
    sleep(70 * SECOND).await;
    assert!(has_exchange(&*transport, &exchange).await);
    let _stopped = running.stop(SECOND).await;

    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    remove_exchange(world, &*transport).await;
    store.commit(bus.outbox(&Created { order: 1 }).unwrap()).await.unwrap();
    sleep(20 * SECOND).await;
    assert!(has_exchange(&*transport, &exchange).await);
}

async fn outbox_waits_for_all_subscriptions_after_a_publisher_has_restored_the_exchange(
    world: &World,
) {
    let (transport, log) = (world.transport().await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let bus = world.bus(&transport).await;
    let _running = bus.subscribe(orders(&log)).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    remove_exchange(world, &*transport).await;
    bus.publish(&Paid { order: 0 }).await.unwrap_err();
    let _bound = bus
        .subscribe(recording(Subscription::durable("audit", "orders").unordered(), &log))
        .await
        .unwrap();
    store.commit(bus.outbox(&Created { order: 1 }).unwrap()).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [1, 1]).await;
}

async fn outbox_waits_until_subscriptions_are_bound_again(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let bus = world.bus(&transport).await;
    let _running = bus.subscribe(orders(&log)).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    remove_exchange(world, &*transport).await;
    for order in [1, 2] {
        store.commit(bus.outbox(&Created { order }).unwrap()).await.unwrap();
    }
    eventually(|| log.len(), |count| *count == 2).await;
}
