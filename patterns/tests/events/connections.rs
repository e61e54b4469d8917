use std::sync::atomic::{AtomicBool, Ordering};

use postrider_core::ErrorKind;
use postrider_patterns::{PublishError, Subscription};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{
    events::recording,
    support::{
        Created, Log, Paid, Patterns, SECOND, World, eventually, in_time, ready, remove_queue,
        tests,
    },
};

tests! {
    any_broker:
        confirmed_events_arrive_while_other_subscriptions_end,
        ephemeral_subscription_reports_a_gap_after_each_connection_loss,
        durable_subscription_survives_connection_loss_and_ends_without_its_queue;
    in_memory:
        panicking_gap_handler_receives_the_next_gap,
        subscription_ends_when_its_transport_closes,
        closing_the_transport_waits_for_running_handlers;
}

async fn ephemeral_subscription_reports_a_gap_after_each_connection_loss(world: &World) {
    let (connection, other) = (world.connect().await, world.transport().await);
    let (log, (sender, mut gaps)) = (Log::default(), mpsc::unbounded_channel());
    let subscription = recording(Subscription::ephemeral(world.name("dashboard")), &log);
    let subscription = subscription.on_gap(move |gap| {
        let sent = sender.send(gap);
        async move { Ok(sent?) }
    });
    let running = world.bus(&connection.transport).await.subscribe(subscription).await.unwrap();
    let bus = world.bus(&other).await;
    for order in 1..4 {
        bus.publish(&Created { order }).await.unwrap();
        eventually(|| log.items(), |orders| orders.last() == Some(&order)).await;
        assert!(gaps.try_recv().is_err(), "a gap without a connection loss");
        connection.cut().await;
        let gap = in_time(gaps.recv()).await.unwrap();
        assert!(!gap.cause.is_empty() && gap.restored_at >= gap.lost_at, "{gap:?}");
    }
    bus.publish(&Created { order: 4 }).await.unwrap();
    eventually(|| log.items(), |orders| *orders == [1, 2, 3, 4]).await;
    assert!(running.is_running());
}

async fn durable_subscription_survives_connection_loss_and_ends_without_its_queue(world: &World) {
    let (connection, other) = (world.connect().await, world.transport().await);
    let (bus, log) = (world.bus(&other).await, Log::default());
    let subscription = recording(Subscription::durable("billing", "orders").unordered(), &log);
    let running = world.bus(&connection.transport).await.subscribe(subscription).await.unwrap();
    for order in 1..4 {
        connection.cut().await;
        bus.publish(&Created { order }).await.unwrap();
        eventually(|| log.items(), |orders| orders.contains(&order)).await;
    }
    assert!(running.is_running());
    remove_queue(&*other, running.queue().to_owned()).await;
    let error = in_time(running.ended()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(!running.is_running());
}

async fn panicking_gap_handler_receives_the_next_gap(world: &World) {
    let connection = world.connect().await;
    let (sender, mut gaps) = mpsc::unbounded_channel();
    let subscription = recording(Subscription::ephemeral("dashboard"), &Log::default());
    let subscription = subscription.on_gap(move |gap| {
        sender.send(gap).unwrap();
        async { panic!("a bug in the handler") }
    });
    let running = world.bus(&connection.transport).await.subscribe(subscription).await.unwrap();
    for _ in 0..2 {
        connection.cut().await;
        gaps.recv().await.unwrap();
    }
    running.stop(SECOND).await;
    assert!(gaps.recv().await.is_none(), "its task ends with the subscription");
}

async fn subscription_ends_when_its_transport_closes(world: &World) {
    let transport = world.transport().await;
    let subscription =
        recording(Subscription::durable("billing", "orders").unordered(), &Log::default());
    let running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    let ending = timeout(SECOND, running.ended());
    let (ended, closed) = tokio::join!(ending, transport.close(5 * SECOND));
    closed.unwrap();
    ended.unwrap().unwrap();
    assert!(!running.is_running());
}

async fn closing_the_transport_waits_for_running_handlers(world: &World) {
    let (transport, other) = (world.transport().await, world.transport().await);
    let bus = world.bus(&transport).await;
    let (next, (sender, mut started)) = (bus.clone(), mpsc::channel(1));
    let orders =
        Subscription::durable("billing", "orders").unordered().on(move |event: Created, _| {
            let (sender, next) = (sender.clone(), next.clone());
            async move {
                sender.send(()).await?;
                sleep(SECOND).await;
                next.publish(&Paid { order: event.order }).await?;
                Ok(())
            }
        });
    let running = bus.subscribe(orders).await.unwrap();
    bus.publish(&Created { order: 1 }).await.unwrap();
    started.recv().await.unwrap();
    transport.close(5 * SECOND).await.unwrap();
    timeout(SECOND, running.ended()).await.unwrap().unwrap();
    assert_eq!(running.stats().acked, 1);
    assert_eq!(ready(&*other, "billing.orders").await, 0);
}

async fn confirmed_events_arrive_while_other_subscriptions_end(world: &World) {
    let (one, other) = (world.transport().await, world.transport().await);
    let (bus, dashboards) = (world.bus(&one).await, world.bus(&other).await);
    let (log, is_done) = (Log::default(), AtomicBool::new(false));
    let durable = recording(Subscription::durable("mail", "all").unordered(), &log);
    let _running = bus.subscribe(durable).await.unwrap();
    let subscribing = async {
        for _ in 0..10 {
            let ephemeral = recording(Subscription::ephemeral("dashboard"), &Log::default());
            drop(dashboards.subscribe(ephemeral).await.unwrap());
            sleep(SECOND / 200).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let publishing = async {
        let mut confirmed = Vec::new();
        for order in 0.. {
            match bus.publish(&Created { order }).await {
                Ok(_) => confirmed.push(order),
                // RabbitMQ reports this for a queue that has stopped, but is still bound.
                Err(PublishError::Transport(error)) if error.kind() == ErrorKind::Rejected => {}
                Err(error) => panic!("{error}"),
            }
            if is_done.load(Ordering::Relaxed) && !confirmed.is_empty() {
                break;
            }
            sleep(SECOND / 1_000).await;
        }
        confirmed
    };
    let ((), confirmed) = tokio::join!(subscribing, publishing);
    eventually(|| log.items(), |orders| confirmed.iter().all(|it| orders.contains(it))).await;
}
