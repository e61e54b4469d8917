//! Events with one key overtake each other only where a subscription has allowed that.

use postrider_core::ErrorKind;
use postrider_patterns::{Batch, BatchLimits, Context, HandlerError, Subscription, codes};
use tokio::time::sleep;

use crate::{
    events::recording,
    support::{Created, HOUR, Log, Paid, Patterns, SECOND, World, tests, wait_for_dead_letters},
};

tests! {
    in_memory:
        a_durable_subscription_to_keys_or_patterns_must_choose,
        a_key_that_the_type_does_not_show_waits_for_the_choice,
        an_ephemeral_subscription_runs_one_event_of_a_key_at_a_time,
        a_busy_key_does_not_wait_for_full_batches;
}

fn orders() -> Subscription {
    Subscription::durable("billing", "orders")
}

async fn a_durable_subscription_to_keys_or_patterns_must_choose(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let all = orders().on_pattern("order.*", async |_, _| Ok(()));
    for subscription in [recording(orders(), &Log::default()), all] {
        let error = bus.subscribe(subscription).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.message().contains(r#".subscription("orders", |it| it.unordered())"#));
    }
}

async fn a_key_that_the_type_does_not_show_waits_for_the_choice(world: &World) {
    let (transport, log) = (world.transport().await, Log::default());
    let (bus, seen) = (world.bus(&transport).await, log.clone());
    let handler = move |paid: Paid, _| {
        seen.push(paid.order);
        async { Ok(()) }
    };
    let publish = async |order, key| {
        bus.publish_named("order.paid", 1, key, &Paid { order }).await.unwrap();
    };
    let _undecided = bus.subscribe(orders().on(handler.clone())).await.unwrap();
    publish(1, Some("7")).await;
    publish(2, None).await;
    sleep(HOUR).await;
    let queue = world.naming().durable_subscription_queue("billing", "orders");
    let dead = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    assert_eq!((dead[0].code(), log.items()), (Some(codes::ORDER_NOT_CHOSEN), vec![2]));

    publish(3, Some("7")).await;
    sleep(60 * SECOND).await;
    let _decided = bus.subscribe(orders().unordered().on(handler)).await.unwrap();
    sleep(300 * SECOND).await;
    assert_eq!(log.items(), [2, 3]);
}

async fn an_ephemeral_subscription_runs_one_event_of_a_key_at_a_time(world: &World) {
    let bus = world.bus(&world.transport().await).await;
    let screen = || Subscription::ephemeral("screen").concurrency(2);
    for (subscription, expected) in [(screen(), [4, 1, 2, 3]), (screen().unordered(), [2, 3, 4, 1])]
    {
        let log = Log::default();
        let seen = log.clone();
        let subscription = subscription.on(move |paid: Paid, context: Context| {
            let seen = seen.clone();
            async move {
                if paid.order == 1 && context.attempt() == 1 {
                    sleep(SECOND).await;
                    return Err(HandlerError::transient("not yet"));
                }
                seen.push(paid.order);
                Ok(())
            }
        });
        let _running = bus.subscribe(subscription).await.unwrap();
        for (order, key) in [(1, "a"), (2, "a"), (3, "a"), (4, "b")] {
            bus.publish_named("order.paid", 1, Some(key), &Paid { order }).await.unwrap();
        }
        sleep(60 * SECOND).await;
        assert_eq!(log.items(), expected);
    }
}

async fn a_busy_key_does_not_wait_for_full_batches(world: &World) {
    let (bus, log) = (world.bus(&world.transport().await).await, Log::default());
    let (limits, seen) = (BatchLimits::new(10, 60 * SECOND), log.clone());
    let screen =
        Subscription::ephemeral("screen").on_batch(limits, move |batch: Batch<Created>| {
            seen.push(batch.len());
            async { Ok(()) }
        });
    let _running = bus.subscribe(screen).await.unwrap();
    bus.publish_all(&vec![Created { order: 7 }; 4]).await.unwrap();
    sleep(62 * SECOND).await;
    assert_eq!(log.items(), [1; 4]);
}
