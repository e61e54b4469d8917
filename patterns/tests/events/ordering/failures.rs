use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, Transport};
use postrider_patterns::{
    CircuitBreaker, DeadLetterFilter, HandlerError, KeyFailure, RedriveOptions, Subscription,
    headers,
};
use tokio::{sync::Notify, time::sleep};

use super::{
    Handled, booked, bookings, connect, dead_lettered, dead_letters, drain, error_codes,
    failing_if, four_attempts, ledger, recording, stop, subscribe,
};
use crate::support::{
    HOUR, Log, Patterns, SECOND, TIMEOUT, TestTransport, World, eventually, eventually_async,
    sorted, tests,
};

tests! {
    any_broker:
        failing_event_delays_only_its_key,
        dead_lettered_event_blocks_its_key_until_it_is_drained,
        key_stays_blocked_after_a_restart_and_a_connection_loss,
        stopping_while_a_key_drains_keeps_the_order,
        skip_ahead_continues_without_the_dead_lettered_event,
        stopping_during_a_retry_delay_keeps_the_order,
        random_failures_do_not_change_the_order;
    in_memory:
        event_that_middleware_releases_stays_before_later_ones,
        end_of_another_consumer_does_not_abort_handlers;
}

async fn event_that_middleware_releases_stays_before_later_ones(world: &World) {
    let (_connection, bus) = connect(world).await;
    let (handled, has_failed) = (Handled::default(), AtomicBool::new(false));
    let log = handled.clone();
    let subscription = ledger(move |event, _| {
        let result = if has_failed.swap(true, Ordering::SeqCst) {
            log.push(event);
            Ok(())
        } else {
            Err(HandlerError::transient("not yet"))
        };
        async { result }
    });
    // Middleware releases messages that wait for more than 5 minutes.
    let circuit = CircuitBreaker::after_failures(1).open_for(360 * SECOND);
    let running = bus.subscribe(subscription.with(circuit)).await.unwrap();
    bus.publish_all(&[0, 1, 2].map(|number| booked("a", number))).await.unwrap();
    sleep(600 * SECOND).await;
    assert_eq!(handled.of("a"), [0, 1, 2]);
    stop(running).await;
}

async fn end_of_another_consumer_does_not_abort_handlers(world: &World) {
    let test = TestTransport::new(world.transport().await);
    let transport: Arc<dyn Transport> = test.clone();
    let (bus, handled) = (world.bus(&transport).await, Handled::default());
    let log = handled.clone();
    let subscription = ledger(move |event, _| {
        log.push(event);
        async {
            sleep(10 * SECOND).await;
            Ok(())
        }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish(&booked("a", 0)).await.unwrap();
    handled.wait_for(1).await;
    test.cancel_consumer("another");
    sleep(30 * SECOND).await;
    assert_eq!(handled.of("a"), [0]);
    stop(running).await;
}

async fn failing_event_delays_only_its_key(world: &World) {
    let (_connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let (log, failing) = (handled.clone(), Arc::clone(&is_failing));
    let subscription = ledger(move |event, context| {
        let result = if event.account != "failing" {
            Ok(())
        } else if event.number == 1 && failing.load(Ordering::SeqCst) {
            Err(HandlerError::transient("not yet"))
        } else {
            assert_eq!(context.attempt() > 1, event.number == 1);
            Ok(())
        };
        if result.is_ok() {
            log.push(event);
        }
        async { result }
    });
    let ten_delayed = four_attempts().with_immediate(0).with_delayed(10);
    let policy = ten_delayed.with_delay(SECOND, 1.0, SECOND);
    // An event that waits for its next attempt does not use the only slot.
    let subscription = subscription.concurrency(1).prefetch(20).retry(policy);
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish_all(&[0, 1, 2, 3].map(|number| booked("failing", number))).await.unwrap();
    bus.publish_all(&bookings(10, 2)).await.unwrap();
    handled.wait_for(21).await;
    assert_eq!(handled.of("failing"), [0]);
    eventually(|| running.stats(), |stats| stats.retried >= 1).await;
    is_failing.store(false, Ordering::SeqCst);
    handled.wait_for_account("failing", &[0, 1, 2, 3]).await;
    stop(running).await;
}

const NONE: u32 = u32::MAX;

/// Fails the event of the account "blocked" with this number.
fn failing_at(handled: &Handled, number: &Arc<AtomicU32>) -> Subscription {
    let number = Arc::clone(number);
    failing_if(handled, move |event| {
        event.account == "blocked" && event.number == number.load(Ordering::SeqCst)
    })
}

async fn dead_lettered_event_blocks_its_key_until_it_is_drained(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, failing) = (Handled::default(), Arc::new(AtomicU32::new(1)));
    let running = bus.subscribe(failing_at(&handled, &failing)).await.unwrap();
    bus.publish_all(&[0, 1, 2, 3].map(|number| booked("blocked", number))).await.unwrap();
    bus.publish_all(&bookings(6, 3)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == 3).await;
    handled.wait_for(19).await;
    assert_eq!(handled.of("blocked"), [0]);
    let codes = sorted(error_codes(world, &connection.transport).await);
    assert_eq!(codes, ["KEY_BLOCKED", "KEY_BLOCKED", "TRANSIENT"]);
    for dead_letters in dead_letters(world, &connection.transport) {
        for dead in dead_letters.list(&DeadLetterFilter::all()).await.unwrap() {
            assert_eq!(dead.original().headers.get(headers::BLOCKED_KEY), None);
        }
    }

    // The next event fails while the key drains: it and the later ones stay.
    failing.store(2, Ordering::SeqCst);
    drain(&bus, "blocked").await;
    handled.wait_for_account("blocked", &[0, 1]).await;
    bus.publish(&booked("blocked", 4)).await.unwrap();
    let blocked = async || dead_lettered(world, &connection.transport, "blocked").await;
    eventually_async(blocked, |numbers| numbers.len() == 3).await;

    failing.store(NONE, Ordering::SeqCst);
    drain(&bus, "blocked").await;
    bus.publish(&booked("blocked", 5)).await.unwrap();
    handled.wait_for_account("blocked", &[0, 1, 2, 3, 4, 5]).await;
    stop(running).await;
    assert_eq!(dead_lettered(world, &connection.transport, "blocked").await, [0; 0]);
}

async fn key_stays_blocked_after_a_restart_and_a_connection_loss(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, failing) = (Handled::default(), Arc::new(AtomicU32::new(0)));
    let running = bus.subscribe(failing_at(&handled, &failing)).await.unwrap();
    bus.publish(&booked("blocked", 0)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    stop(running).await;

    failing.store(NONE, Ordering::SeqCst);
    let (lossy, other) = connect(world).await;
    let running = subscribe(&other, || failing_at(&handled, &failing)).await;
    bus.publish_all(&[1, 2].map(|number| booked("blocked", number))).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered == 2).await;
    lossy.cut().await;
    bus.publish(&booked("blocked", 3)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.dead_lettered >= 3).await;
    assert_eq!(handled.of("blocked"), [0; 0]);

    // Redriving the dead letters drains their key.
    let mut draining = 0;
    for dead_letters in dead_letters(world, &connection.transport) {
        let all = DeadLetterFilter::all();
        let report = dead_letters.redrive(&all, RedriveOptions::default()).await.unwrap();
        assert_eq!((report.done, report.failed), (0, 0));
        draining += report.draining;
    }
    assert!(draining >= 4, "{draining} dead letters");
    handled.wait_for_account("blocked", &[0, 1, 2, 3]).await;
    bus.publish(&booked("blocked", 4)).await.unwrap();
    handled.wait_for_account("blocked", &[0, 1, 2, 3, 4]).await;
    stop(running).await;
}

async fn stopping_while_a_key_drains_keeps_the_order(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, failing) = (Handled::default(), Arc::new(AtomicU32::new(0)));
    let running = bus.subscribe(failing_at(&handled, &failing)).await.unwrap();
    for number in 0..6 {
        bus.publish(&booked("blocked", number)).await.unwrap();
    }
    eventually(|| running.stats(), |stats| stats.dead_lettered == 6).await;
    stop(running).await;

    let (log, reached) = (handled.clone(), Arc::new(Notify::new()));
    let reaches = Arc::clone(&reached);
    let hanging = ledger(move |event, _| {
        let (log, reaches) = (log.clone(), Arc::clone(&reaches));
        async move {
            if event.number == 2 {
                reaches.notify_one();
                std::future::pending::<()>().await;
            }
            log.push(event);
            Ok(())
        }
    });
    let hanging = bus.subscribe(hanging).await.unwrap();
    drain(&bus, "blocked").await;
    reached.notified().await;
    assert_eq!(hanging.stop(Duration::from_millis(100)).await.still_running, 0);

    let running = subscribe(&bus, || recording(&handled)).await;
    bus.publish(&booked("blocked", 6)).await.unwrap();
    handled.wait_for(7).await;
    handled.assert_in_order();
    stop(running).await;
    assert_eq!(dead_lettered(world, &connection.transport, "blocked").await, [0; 0]);
}

async fn skip_ahead_continues_without_the_dead_lettered_event(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let (log, failing) = (handled.clone(), Arc::clone(&is_failing));
    let attempts = Log::default();
    let failed = attempts.clone();
    let subscription = ledger(move |event, context| {
        let result = if event.number == 1 && failing.load(Ordering::SeqCst) {
            failed.push(context.attempt());
            Err(HandlerError::transient("never"))
        } else {
            log.push(event);
            Ok(())
        };
        async { result }
    });
    let running = bus.subscribe(subscription.key_failure(KeyFailure::SkipAhead)).await.unwrap();
    bus.publish_all(&[0, 1, 2].map(|number| booked("a", number))).await.unwrap();
    handled.wait_for_account("a", &[0, 2]).await;
    assert_eq!(attempts.items(), [1, 2, 3, 4]);
    eventually(|| running.stats(), |stats| stats.dead_lettered == 1).await;
    assert_eq!(dead_lettered(world, &connection.transport, "a").await, [1]);

    is_failing.store(false, Ordering::SeqCst);
    let mut done = 0;
    for dead_letters in dead_letters(world, &connection.transport) {
        let all = DeadLetterFilter::all();
        done += dead_letters.redrive(&all, RedriveOptions::default()).await.unwrap().done;
    }
    assert_eq!(done, 1);
    handled.wait_for_account("a", &[0, 2, 1]).await;
    stop(running).await;
}

async fn stopping_during_a_retry_delay_keeps_the_order(world: &World) {
    let (_connection, bus) = connect(world).await;
    let failing = ledger(|event, _| async move {
        match event.number {
            0 => Err(HandlerError::transient("for an hour")),
            number => panic!("{number} came before 0"),
        }
    });
    let policy = four_attempts().with_immediate(0).with_delay(HOUR, 1.0, HOUR);
    let running = bus.subscribe(failing.retry(policy)).await.unwrap();
    bus.publish_all(&bookings(3, 5)).await.unwrap();
    eventually(|| running.stats(), |stats| stats.retried == 3).await;
    let report = running.stop(TIMEOUT).await;
    assert_eq!((report.finished, report.still_running), (0, 0));

    let handled = Handled::default();
    let running = bus.subscribe(recording(&handled)).await.unwrap();
    handled.wait_for(15).await;
    handled.assert_in_order();
    stop(running).await;
}

async fn random_failures_do_not_change_the_order(world: &World) {
    let (_connection, bus) = connect(world).await;
    let (mut expected, handled) = (0, Handled::default());
    for seed in 0..3_u32 {
        let (log, random) = (handled.clone(), Arc::new(Env::simulated(seed.into())));
        let subscription = ledger(move |event, context| {
            let (log, random) = (log.clone(), Arc::clone(&random));
            async move {
                sleep(Duration::from_millis(3).mul_f64(random.random_unit())).await;
                // The last attempt succeeds, so that no key is blocked.
                if context.attempt() < 4 && random.random_unit() < 0.3 {
                    return Err(HandlerError::transient("by chance"));
                }
                log.push(event);
                Ok(())
            }
        });
        let running = bus.subscribe(subscription).await.unwrap();
        let mut round = bookings(12, 5);
        round.iter_mut().for_each(|event| event.number += 5 * seed);
        bus.publish_all(&round).await.unwrap();
        expected += round.len();
        handled.wait_for(expected).await;
        stop(running).await;
    }
    handled.assert_in_order();
}
