use std::{future::pending, time::Duration};

use postrider_core::{Address, Message};
use postrider_patterns::{
    Context, DeadReason, ErrorClass, HandlerError, Jitter, RetryPolicy, Subscription, codes,
    headers,
};

use crate::{
    events::recording,
    support::{
        Created, HOUR, Log, Paid, Patterns, SECOND, TIMEOUT, World, assert_at_most, eventually,
        int, publish, sorted, take, tests, text, three_attempts, wait_for_dead_letters,
    },
};

tests! {
    any_broker:
        ephemeral_subscriptions_count_their_attempts,
        dead_letters_or_ignores_unknown_events,
        dead_letters_undecodable_events_without_retry,
        failing_events_do_not_affect_others,
        ephemeral_subscription_retries_and_dead_letters;
    in_memory:
        dead_letters_an_event_after_the_default_attempts,
        dead_letter_keeps_body_and_headers_without_expiration,
        permanent_errors_are_not_retried,
        handler_timeout_frees_the_slot_of_a_hanging_handler,
        handler_timeout_applies_to_each_attempt_of_an_ephemeral_subscription;
}

fn orders() -> Subscription {
    Subscription::durable("billing", "orders").unordered()
}

async fn dead_letters_or_ignores_unknown_events(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let dashboard = world.name("dashboard");
    let queue = world.naming().durable_subscription_queue("billing", "orders");
    for (subscription, queue, dead) in [
        (Subscription::ephemeral(dashboard.clone()), &dashboard, 0),
        (orders().ignore_unknown_events(), &queue, 0),
        (orders().wait_for_handler(SECOND / 10), &queue, 1),
    ] {
        let log = Log::default();
        let running = bus.subscribe(recording(subscription.concurrency(1), &log)).await.unwrap();
        // The routing key matches, but the type is another.
        let unknown = Message::new(r#"{"event_type":"order.renamed","data":{"order":1}}"#);
        let address = Address::exchange(world.naming().event_exchange(), "order.created");
        publish(&*transport, address, unknown).await;
        bus.publish(&Created { order: 2 }).await.unwrap();
        eventually(|| log.items(), |orders| *orders == [2]).await;
        let dead_letters = world.dead_letters(&transport, queue);
        let dead_letters = wait_for_dead_letters(&dead_letters, dead).await;
        assert!(dead_letters.iter().all(|dead| dead.code() == Some(codes::UNKNOWN_EVENT)));
        eventually(|| running.stats(), |it| (it.ignored, it.dead_lettered) == (1 - dead, dead))
            .await;
        running.stop(TIMEOUT).await;
    }
}

async fn dead_letters_undecodable_events_without_retry(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let running = bus.subscribe(recording(orders(), &log)).await.unwrap();
    for body in [&b"no JSON"[..], b"", br#"{"data":{"order":"seven"}}"#] {
        let message = Message::new(body.to_vec()).with_content_type("application/json");
        let address = Address::exchange(world.naming().event_exchange(), "order.created");
        publish(&*transport, address, message).await;
    }
    bus.publish(&Created { order: 2 }).await.unwrap();
    let dead_letters = world.dead_letters(&transport, running.queue());
    let dead_letters = wait_for_dead_letters(&dead_letters, 3).await;
    assert!(dead_letters.iter().all(|dead| dead.code() == Some(codes::UNDECODABLE)));
    assert!(dead_letters.iter().any(|dead| dead.message().body == b"no JSON"[..]));
    eventually(|| log.items(), |orders| *orders == [2]).await;
    assert_eq!(running.stats().retried, 0);
}

async fn failing_events_do_not_affect_others(world: &World) {
    const ORDERS: u64 = 50;
    let transport = world.transport().await;
    let (bus, attempts, handled) = (world.bus(&transport).await, Log::default(), Log::default());
    let (failing, log) = (attempts.clone(), handled.clone());
    let subscription = orders()
        .retry(three_attempts())
        .handler_timeout(Duration::from_millis(200))
        .concurrency(4)
        .prefetch(8)
        .on(move |event: Created, context: Context| {
            if event.order < 3 {
                failing.push((event.order, context.attempt()));
            } else {
                log.push(event.order);
            }
            async move {
                match event.order {
                    0 => Err(HandlerError::transient("never")),
                    1 => panic!("a bug"),
                    2 => pending().await,
                    _ => Ok(()),
                }
            }
        });
    let running = bus.subscribe(subscription).await.unwrap();
    let started = transport.env().now();
    let events: Vec<_> = (0..ORDERS).map(|order| Created { order }).collect();
    bus.publish_all(&events).await.unwrap();
    eventually(|| running.stats(), |stats| stats.acked == ORDERS - 3).await;
    let took = transport.env().now() - started;
    // The failing handlers use three of four slots for at most three times 200 ms.
    assert_at_most(took, 5 * SECOND);
    let dead_letters = world.dead_letters(&transport, running.queue());
    let dead_letters = wait_for_dead_letters(&dead_letters, 3).await;
    let codes = sorted(dead_letters.iter().map(|dead| dead.code().unwrap()));
    assert_eq!(codes, [codes::HANDLER_TIMEOUT, codes::PANIC, "TRANSIENT"]);
    for dead in &dead_letters {
        assert_eq!((dead.reason(), dead.attempts()), (DeadReason::Failed, Some(3)));
    }
    let expected: Vec<_> = (0..3).flat_map(|order| [(order, 1), (order, 2), (order, 3)]).collect();
    assert_eq!(sorted(attempts.items()), expected);
    assert_eq!(sorted(handled.items()), (3..ORDERS).collect::<Vec<_>>());
}

async fn ephemeral_subscription_retries_and_dead_letters(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let (handled, dashboard) = (log.clone(), world.name("dashboard"));
    let subscription = Subscription::ephemeral(dashboard.clone()).retry(three_attempts());
    let subscription = subscription.on(move |event: Created, _| {
        handled.push(event.order);
        async move { if event.order == 1 { Err(HandlerError::transient("never")) } else { Ok(()) } }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish_all(&[1, 2].map(|order| Created { order })).await.unwrap();
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &dashboard), 1).await;
    assert_eq!(dead[0].class(), Some(ErrorClass::Transient));
    eventually(|| running.stats(), |stats| stats.acked == 1).await;
    assert_eq!(sorted(log.items()), [1, 1, 1, 2]);
}

async fn dead_letters_an_event_after_the_default_attempts(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let (attempts, start) = (log.clone(), transport.env().timestamp());
    let subscription = orders()
        .on(move |_: Created, context: Context| {
            let elapsed = context.env().timestamp() - start;
            attempts.push((context.attempt(), elapsed.num_seconds()));
            async { Err(HandlerError::transient("the ledger is locked").with_code("LOCKED")) }
        })
        .retry(RetryPolicy::default().with_jitter(Jitter::None));
    let running = bus.subscribe(subscription).await.unwrap();
    let id = bus.publish(&Created { order: 7 }).await.unwrap();
    let dead = take(&*transport, "dead_letter_billing.orders").await;
    let expected = [(1, 0), (2, 0), (3, 0), (4, 0), (5, 1), (6, 3), (7, 7), (8, 15), (9, 31)];
    assert_eq!(log.items(), expected);
    assert_eq!(dead.message_id.as_deref(), Some(id.as_str()));
    assert_eq!(dead.content_type.as_deref(), Some("application/msgpack"));
    for (header, value) in [
        (headers::ERROR_CLASS, "TRANSIENT"),
        (headers::ERROR_CODE, "LOCKED"),
        (headers::ERROR_MESSAGE, "the ledger is locked"),
        (headers::ORIGIN_EXCHANGE, "event_bus"),
        (headers::ORIGIN_KEY, "order.created"),
    ] {
        assert_eq!(text(&dead, header), Some(value));
    }
    assert_eq!(int(&dead, headers::ATTEMPTS), Some(9));
    assert_eq!((running.stats().dead_lettered, running.stats().retried), (1, 8));
}

async fn dead_letter_keeps_body_and_headers_without_expiration(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let _running = bus.subscribe(recording(orders(), &Log::default())).await.unwrap();
    let undecodable = Message::new("\u{1}not json")
        .with_content_type("application/json")
        .with_type("order.created")
        .with_ttl(HOUR)
        .with_header("tenant", "north")
        .with_header("tries", 3)
        .with_header("raw", bytes::Bytes::from_static(&[0, 255]));
    let address = Address::exchange("event_bus", "order.created");
    publish(&*transport, address, undecodable.clone()).await;
    let dead = take(&*transport, "dead_letter_billing.orders").await;
    assert_eq!(dead.body, undecodable.body);
    for (name, value) in undecodable.headers.iter() {
        assert_eq!(dead.headers.get(name), Some(value));
    }
    assert_eq!(text(&dead, headers::ERROR_CODE), Some(codes::UNDECODABLE));
    assert_eq!(dead.ttl, None);
}

async fn permanent_errors_are_not_retried(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    for class in [
        ErrorClass::Invalid,
        ErrorClass::Rejected,
        ErrorClass::NotFound,
        ErrorClass::Unauthorized,
        ErrorClass::Unsupported,
    ] {
        let subscription =
            orders().on(move |_: Created, _| async move { Err(HandlerError::new(class, "never")) });
        let running = bus.subscribe(subscription).await.unwrap();
        bus.publish(&Created { order: 1 }).await.unwrap();
        let dead = take(&*transport, "dead_letter_billing.orders").await;
        assert_eq!(text(&dead, headers::ERROR_CLASS), Some(class.as_str()));
        assert_eq!(int(&dead, headers::ATTEMPTS), Some(1));
        running.stop(SECOND).await;
    }
}

async fn handler_timeout_frees_the_slot_of_a_hanging_handler(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let paid = log.clone();
    let subscription = Subscription::durable("ledger", "paid")
        .on(move |event: Paid, _| {
            let paid = paid.clone();
            async move {
                if event.order == 1 {
                    pending::<()>().await;
                }
                paid.push(event.order);
                Ok(())
            }
        })
        .concurrency(1)
        .retry(RetryPolicy::never())
        .handler_timeout(30 * SECOND);
    let running = bus.subscribe(subscription).await.unwrap();
    let started = transport.env().now();
    bus.publish_all(&[1, 2].map(|order| Paid { order })).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [2]).await;
    assert_eq!((transport.env().now() - started).as_secs(), 30);
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, running.queue()), 1).await;
    assert_eq!(dead[0].code(), Some(codes::HANDLER_TIMEOUT));
    assert!(dead[0].error().unwrap().contains("30s"), "{dead:?}");
}

async fn handler_timeout_applies_to_each_attempt_of_an_ephemeral_subscription(world: &World) {
    let transport = world.transport().await;
    let (bus, log) = (world.bus(&transport).await, Log::default());
    let tokens = log.clone();
    let subscription = Subscription::ephemeral("screen")
        .on(move |_: Paid, context: Context| {
            // The timeout of one attempt does not cancel the next.
            assert!(!context.cancellation().is_cancelled());
            tokens.push(context.cancellation().clone());
            pending()
        })
        .retry(RetryPolicy::never().with_immediate(2))
        .handler_timeout(60 * SECOND);
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish(&Paid { order: 1 }).await.unwrap();
    take(&*transport, "dead_letter_screen").await;
    assert_eq!(log.len(), 3);
    assert!(log.items().iter().all(|token| token.is_cancelled()));
    assert_eq!(running.stats().dead_lettered, 1);
}

async fn ephemeral_subscriptions_count_their_attempts(world: &World) {
    let (transport, attempts) = (world.transport().await, Log::default());
    let log = attempts.clone();
    let subscription = Subscription::ephemeral("screen").retry(three_attempts());
    let subscription = subscription.on(move |_: Created, context| {
        log.push(context.attempt());
        async { Err(HandlerError::transient("busy")) }
    });
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    world.bus(&transport).await.publish(&Created { order: 1 }).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    assert_eq!(attempts.items(), [1, 2, 3]);
}
