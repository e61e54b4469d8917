use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::Transport;
use postrider_patterns::Defaults;
use tokio::{sync::Notify, time::sleep};

use super::{Handled, booked, bookings, connect, error_codes, ledger, recording, stop, subscribe};
use crate::support::{Gate, Patterns, TestTransport, World, eventually, in_time, tests};

tests! {
    any_broker:
        keeps_the_order_while_instances_start_and_stop,
        connection_loss_does_not_change_the_order,
        missed_transport_events_do_not_change_the_order,
        handlers_are_cancelled_before_another_instance_takes_over,
        event_that_crashes_each_instance_blocks_its_key;
}

const ACCOUNTS: u32 = 12;
const ROUNDS: u32 = 8;

async fn keeps_the_order_while_instances_start_and_stop(world: &World) {
    let (_connection, bus) = connect(world).await;
    let handled = Handled::default();
    let mut instances = Vec::new();
    for round in 0..ROUNDS {
        let (connection, other) = connect(world).await;
        let running = subscribe(&other, || recording(&handled)).await;
        instances.push((connection, running));
        for number in 5 * round..5 * (round + 1) {
            for of in 0..ACCOUNTS {
                bus.publish(&booked(&format!("account-{of}"), number)).await.unwrap();
            }
        }
        if round % 2 == 1 {
            // The oldest instance consumes the partitions.
            let (_connection, running) = instances.remove(0);
            stop(running).await;
        }
    }
    handled.wait_for((ACCOUNTS * 5 * ROUNDS) as usize).await;
    handled.assert_in_order();
    for (_connection, running) in instances {
        stop(running).await;
    }
}

async fn connection_loss_does_not_change_the_order(world: &World) {
    let ((_connection, bus), handled) = (connect(world).await, Handled::default());
    let ((lossy, first), (_standby, second)) = (connect(world).await, connect(world).await);
    let running = first.subscribe(recording(&handled)).await.unwrap();
    let standby = second.subscribe(recording(&handled)).await.unwrap();
    let all = bookings(ACCOUNTS, 5 * ROUNDS);
    for part in all.chunks(all.len() / 4) {
        bus.publish_all(part).await.unwrap();
        sleep(Duration::from_millis(2)).await;
        lossy.cut().await;
    }
    handled.wait_for(all.len()).await;
    handled.assert_in_order();
    stop(running).await;
    stop(standby).await;
}

async fn handlers_are_cancelled_before_another_instance_takes_over(world: &World) {
    let (_connection, bus) = connect(world).await;
    let ((lossy, first), (_standby, second)) = (connect(world).await, connect(world).await);
    let (late, resume, started) =
        (Handled::default(), Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (log, resumed, starts) = (late.clone(), Arc::clone(&resume), Arc::clone(&started));
    let subscription = ledger(move |event, _| {
        let (log, resumed, starts) = (log.clone(), Arc::clone(&resumed), Arc::clone(&starts));
        async move {
            starts.notify_one();
            resumed.notified().await;
            log.push(event);
            Ok(())
        }
    });
    let running = first.subscribe(subscription).await.unwrap();
    let handled = Handled::default();
    let standby = second.subscribe(recording(&handled)).await.unwrap();
    bus.publish_all(&bookings(1, 3)).await.unwrap();
    started.notified().await;
    lossy.cut().await;
    handled.wait_for_account("account-0", &[0, 1, 2]).await;
    resume.notify_waiters();
    stop(running).await;
    assert_eq!(late.of("account-0"), [0; 0]);
    stop(standby).await;
}

async fn event_that_crashes_each_instance_blocks_its_key(world: &World) {
    let ((connection, bus), (lossy, other)) = (connect(world).await, connect(world).await);
    let started = Arc::new(Notify::new());
    let starts = Arc::clone(&started);
    let subscription = ledger(move |_, _| {
        starts.notify_one();
        pending()
    });
    let running = other.subscribe(subscription.delivery_limit(5)).await.unwrap();
    bus.publish_all(&bookings(1, 2)).await.unwrap();
    for _ in 0..5 {
        in_time(started.notified()).await;
        lossy.cut().await;
    }
    eventually(|| running.stats(), |stats| stats.dead_lettered == 2).await;
    let codes = error_codes(world, &connection.transport).await;
    assert_eq!(codes, ["DELIVERY_LIMIT", "KEY_BLOCKED"]);
    stop(running).await;
}

async fn missed_transport_events_do_not_change_the_order(world: &World) {
    let (inner, gate, handled) = (world.transport().await, Gate::default(), Handled::default());
    let test = TestTransport::new(Arc::clone(&inner));
    let transport: Arc<dyn Transport> = test.clone();
    let bus = world.bus(&Defaults::of(&inner).on(&transport)).await;
    let (waiting, log) = (gate.clone(), handled.clone());
    let subscription = ledger(move |event, _| {
        let (waiting, log) = (waiting.clone(), log.clone());
        async move {
            waiting.pass(0).await?;
            log.push(event);
            Ok(())
        }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish(&booked("a", 0)).await.unwrap();
    gate.wait_for(1).await;
    // The second event is on its way when the first is released.
    let second = booked("a", 1);
    tokio::join!(bus.publish(&second), async { test.miss_events() }).0.unwrap();
    gate.wait_for(2).await;
    gate.open(2);
    handled.wait_for(2).await;
    assert_eq!(handled.of("a"), [0, 1]);
    stop(running).await;
}
