use postrider_core::{Address, ErrorKind, Message};
use postrider_patterns::{
    Codec, Context, ErrorClass, EventBus, RawEvent, Retries, RetryPolicy, Subscription,
};

use crate::{
    events::recording,
    support::{
        Created, Log, Paid, Patterns, TIMEOUT, World, eventually, eventually_async, publish, tests,
        with_codec,
    },
};

tests! {
    any_broker:
        every_subscription_receives_each_event_once,
        durable_subscription_keeps_events_while_it_is_stopped,
        handlers_run_in_the_order_of_registration,
        published_events_have_causation_and_correlation_ids;
    in_memory:
        publishing_without_subscribers_succeeds,
        handles_both_codecs_and_minimal_messages,
        rejects_invalid_subscriptions;
}

async fn every_subscription_receives_each_event_once(world: &World) {
    const EVENTS: u64 = 40;
    let (one, other) = (world.transport().await, world.transport().await);
    let buses = [world.bus(&one).await, world.bus(&other).await];
    let (mut services, mut dashboards) = (Vec::new(), Vec::new());
    for service in ["billing", "shipping"] {
        let (log, mut instances) = (Log::default(), Vec::new());
        for bus in &buses {
            let orders =
                Subscription::durable(service, "orders").unordered().concurrency(1).prefetch(1);
            instances.push(bus.subscribe(recording(orders, &log)).await.unwrap());
        }
        services.push((log, instances));
    }
    for bus in &buses {
        let (log, dashboard) = (Log::default(), Subscription::ephemeral(world.name("dashboard")));
        let running = bus.subscribe(recording(dashboard.concurrency(1), &log)).await.unwrap();
        dashboards.push((log, running));
    }
    let orders: Vec<_> = (0..EVENTS).map(|order| Created { order }).collect();
    buses[0].publish_all(&orders).await.unwrap();
    let all: Vec<_> = (0..EVENTS).collect();
    for (log, _running) in &dashboards {
        eventually(|| log.items(), |orders| *orders == all).await;
    }
    for (log, instances) in &services {
        let shares = || instances.iter().map(|one| one.stats().acked).collect::<Vec<_>>();
        let shares = eventually(shares, |shares| shares.iter().sum::<u64>() == EVENTS).await;
        assert!(shares.iter().all(|share| *share > 0), "{shares:?}");
        let mut handled = log.items();
        handled.sort_unstable();
        assert_eq!(handled, all);
    }
}

async fn durable_subscription_keeps_events_while_it_is_stopped(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let orders =
        || recording(Subscription::durable("billing", "orders").unordered().concurrency(1), &log);
    let running = bus.subscribe(orders()).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [1]).await;
    let queue = running.queue().to_owned();
    assert_eq!(running.stop(TIMEOUT).await.released, 0);
    // Over AMQP 0.9.1, RabbitMQ requeues events that cross the cancellation ahead of those that it has delivered.
    let info = async || transport.queue_info(&queue).await.unwrap().unwrap();
    eventually_async(info, |info| info.consumers == 0).await;

    let missed = [2, 3, 4].map(|order| Created { order });
    assert_eq!(bus.publish_all(&missed).await.unwrap().len(), 3);
    let running = bus.subscribe(orders()).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 3).await;
    assert_eq!(log.items(), [1, 2, 3, 4]);
}

async fn handlers_run_in_the_order_of_registration(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let (first, second, raw) = (log.clone(), log.clone(), log.clone());
    let subscription = Subscription::durable("audit", "all")
        .unordered()
        .concurrency(1)
        .on(move |event: Created, _| {
            first.push(format!("first {}", event.order));
            async { Ok(()) }
        })
        .on(move |event: Created, _| {
            second.push(format!("second {}", event.order));
            async { Ok(()) }
        })
        .on_pattern("order.#", move |event: RawEvent, _| {
            let Paid { order } = event.data().unwrap();
            let (name, id, version) = (event.event_type(), event.aggregate_id(), event.version());
            raw.push(format!("{name} {id:?} v{version}: {order}"));
            async { Ok(()) }
        });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    bus.publish(&Paid { order: 2 }).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == 2).await;
    let raw = [r#"order.created Some("1") v1: 1"#, "order.paid None v1: 2"];
    assert_eq!(log.items(), ["first 1", "second 1", raw[0], raw[1]]);
}

async fn published_events_have_causation_and_correlation_ids(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let (next, messages) = (bus.clone(), log.clone());
    let created = Subscription::durable("billing", "orders").unordered().on(
        move |event: Created, context| {
            let next = next.clone();
            async move {
                next.publish_from(&context, &Paid { order: event.order }).await?;
                Ok(())
            }
        },
    );
    let paid = Subscription::durable("shipping", "paid").on(move |_: Paid, context: Context| {
        messages.push(context.message().clone());
        async { Ok(()) }
    });
    let _running = (bus.subscribe(created).await.unwrap(), bus.subscribe(paid).await.unwrap());
    let id = bus.publish(&Created { order: 1 }).await.unwrap();
    let paid = &eventually(|| log.items(), |messages| !messages.is_empty()).await[0];
    assert_eq!(paid.causation_id.as_deref(), Some(id.as_str()));
    assert_eq!(paid.correlation_id.as_deref(), Some(id.as_str()));
    assert_ne!(paid.message_id.as_deref(), Some(id.as_str()));
}

async fn publishing_without_subscribers_succeeds(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    bus.publish(&Created { order: 1 }).await.unwrap();
}

async fn handles_both_codecs_and_minimal_messages(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let orders =
        recording(Subscription::durable("billing", "orders").unordered().concurrency(1), &log);
    let running = world.bus(&transport).await.subscribe(orders).await.unwrap();
    for (order, codec) in [(1, Codec::Json), (2, Codec::MessagePack)] {
        let bus = EventBus::new(&with_codec(&transport, codec)).await.unwrap();
        bus.publish(&Created { order }).await.unwrap();
    }
    for body in [
        r#"{"event_id":17,"event_type":"order.created","aggregate_id":3,"data":{"order":3},"timestamp":1767225600,"version":1,"metadata":{"a":[1]}}"#,
        r#"{"data":{"order":3}}"#,
    ] {
        let address = Address::exchange("event_bus", "order.created");
        publish(&*transport, address, Message::new(body)).await;
    }
    eventually(|| running.stats(), |stats| stats.acked == 4).await;
    assert_eq!(log.items(), [1, 2, 3, 3]);
}

async fn rejects_invalid_subscriptions(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let orders =
        || recording(Subscription::durable("billing", "orders").unordered(), &Log::default());
    let over_the_limit =
        RetryPolicy::never().with_class(ErrorClass::Unavailable, Retries::new(0, 30));
    for subscription in [
        Subscription::durable("billing", "orders").unordered(),
        orders().retry(RetryPolicy::default().with_delayed(100)),
        orders().retry(over_the_limit),
        orders().concurrency(0),
        orders().on_gap(|_| async { Ok(()) }),
        // Its queue would be that of the subscription 'eu.orders' of the service 'shop'.
        recording(Subscription::durable("shop.eu", "orders").unordered(), &Log::default()),
    ] {
        let error = bus.subscribe(subscription).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
}
