use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use postrider_core::{Address, Message};
use postrider_patterns::{
    DeadLetterFilter, DeadLetters, HandlerError, RedriveOptions, RetryPolicy, Subscription,
};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::{Handled, booked, connect, dead_letters, drain, failing_if, ledger, stop};
use crate::support::{
    Connection, TIMEOUT, World, eventually_async, in_time, publish, receive, tests,
    wait_for_dead_letters,
};

tests! {
    any_broker:
        drained_key_resumes_after_its_dead_letters_are_deleted,
        drains_different_events_with_the_same_id,
        interrupted_drain_removes_copies_of_handled_events,
        redriving_one_dead_letter_drains_one_key,
        other_keys_go_on_while_many_are_drained_together;
    in_memory:
        redriving_drains_a_full_partition;
}

/// Dead-letters each event at the first failure.
fn failing_while(handled: &Handled, is_failing: &Arc<AtomicBool>) -> Subscription {
    let is_failing = Arc::clone(is_failing);
    let subscription = failing_if(handled, move |_| is_failing.load(Ordering::SeqCst));
    subscription.retry(RetryPolicy::never())
}

/// Waits until all partitions together have `count` dead letters.
async fn wait_for_all(partitions: &[DeadLetters], count: u64) {
    let total = async || {
        let mut found = 0;
        for dead_letters in partitions {
            found += dead_letters.count().await.unwrap();
        }
        found
    };
    eventually_async(total, |found| *found == count).await;
}

async fn redriving_drains_a_full_partition(world: &World) {
    const EVENTS: u32 = 1_050;
    let (connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let subscription = failing_while(&handled, &is_failing).ordered_by_key(1);
    let running = bus.subscribe(subscription.prefetch(10).concurrency(2)).await.unwrap();
    let accounts = ["a", "b", "c"];
    let account = |number| accounts[number as usize % accounts.len()];
    let events: Vec<_> = (0..EVENTS).map(|number| booked(account(number), number)).collect();
    bus.publish_all(&events).await.unwrap();
    let dead_letters = &dead_letters(world, &connection.transport)[0];
    // A partition stops consuming at 1,000 dead letters.
    wait_for_dead_letters(dead_letters, 1_000).await;
    is_failing.store(false, Ordering::SeqCst);
    let report = dead_letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().draining, 1_000);
    let draining = async {
        while accounts.iter().map(|account| handled.of(account).len()).sum::<usize>()
            < EVENTS as usize
        {
            sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(3 * TIMEOUT, draining).await.unwrap();
    for (first, account) in (0..).zip(accounts) {
        let expected: Vec<_> = (first..EVENTS).step_by(accounts.len()).collect();
        assert_eq!(handled.of(account), expected);
    }
    wait_for_dead_letters(dead_letters, 0).await;
    stop(running).await;
}

async fn drained_key_resumes_after_its_dead_letters_are_deleted(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let permits = Arc::new(Semaphore::new(0));
    let (log, failing, permit) = (handled.clone(), Arc::clone(&is_failing), Arc::clone(&permits));
    let subscription = ledger(move |event, _| {
        let (log, is_failing) = (log.clone(), failing.load(Ordering::SeqCst));
        let permit = Arc::clone(&permit);
        async move {
            if is_failing {
                return Err(HandlerError::transient("not now"));
            }
            permit.acquire().await?.forget();
            log.push(event);
            Ok(())
        }
    });
    let running = bus.subscribe(subscription.retry(RetryPolicy::never())).await.unwrap();
    bus.publish_all(&[0, 1, 2].map(|number| booked("blocked", number))).await.unwrap();
    let partitions = dead_letters(world, &connection.transport);
    wait_for_all(&partitions, 3).await;
    is_failing.store(false, Ordering::SeqCst);
    drain(&bus, "blocked").await;
    permits.add_permits(2);
    handled.wait_for_account("blocked", &[0, 1]).await;
    // Another consumer holds one of the dead letters, so that it cannot be deleted.
    let mut held = None;
    for dead_letters in &partitions {
        if dead_letters.count().await.unwrap() > 0 {
            held = Some(in_time(receive(&*connection.transport, dead_letters.queue())).await);
        }
    }
    bus.publish(&booked("blocked", 3)).await.unwrap();
    permits.add_permits(2);
    handled.wait_for_account("blocked", &[0, 1, 2]).await;
    wait_for_all(&partitions, 0).await;
    assert_eq!(handled.of("blocked"), [0, 1, 2]);
    held.unwrap().release();
    handled.wait_for_account("blocked", &[0, 1, 2, 3]).await;
    wait_for_all(&partitions, 0).await;
    stop(running).await;
}

/// Publishes a booking of the account `a` with this message ID.
async fn publish_with_id(world: &World, connection: &Connection, number: u32, id: u32) {
    let body = format!(
        r#"{{"event_type":"account.booked","aggregate_id":"a",
            "data":{{"account":"a","number":{number}}}}}"#
    );
    let message = Message::new(body)
        .with_content_type("application/json")
        .with_key("a")
        .with_message_id(id.to_string());
    let address = Address::exchange(world.naming().event_exchange(), "account.booked");
    publish(&*connection.transport, address, message).await;
}

/// Dead letters are stored twice if the connection is lost before their messages are acknowledged.
async fn interrupted_drain_removes_copies_of_handled_events(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, first_failing) = (Handled::default(), Arc::new(AtomicU32::new(0)));
    let first = Arc::clone(&first_failing);
    let subscription =
        failing_if(&handled, move |event| event.number >= first.load(Ordering::SeqCst));
    let subscription = subscription.retry(RetryPolicy::never());
    let running = bus.subscribe(subscription).await.unwrap();
    for number in [0, 1, 0, 1] {
        publish_with_id(world, &connection, number, number).await;
    }
    let partitions = dead_letters(world, &connection.transport);
    wait_for_all(&partitions, 4).await;
    for (first, expected, remaining) in [(1, &[0][..], 2), (2, &[0, 1], 0)] {
        first_failing.store(first, Ordering::SeqCst);
        drain(&bus, "a").await;
        handled.wait_for_account("a", expected).await;
        wait_for_all(&partitions, remaining).await;
    }
    assert_eq!(handled.of("a"), [0, 1]);
    stop(running).await;
}

async fn drains_different_events_with_the_same_id(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let running = bus.subscribe(failing_while(&handled, &is_failing)).await.unwrap();
    // The last one is a copy.
    for number in [0, 1, 1] {
        publish_with_id(world, &connection, number, 1).await;
    }
    let partitions = dead_letters(world, &connection.transport);
    wait_for_all(&partitions, 3).await;
    is_failing.store(false, Ordering::SeqCst);
    drain(&bus, "a").await;
    handled.wait_for_account("a", &[0, 1]).await;
    wait_for_all(&partitions, 0).await;
    assert_eq!(handled.of("a"), [0, 1]);
    stop(running).await;
}

async fn redriving_one_dead_letter_drains_one_key(world: &World) {
    let (connection, bus) = connect(world).await;
    let (handled, is_failing) = (Handled::default(), Arc::new(AtomicBool::new(true)));
    let running = bus.subscribe(failing_while(&handled, &is_failing)).await.unwrap();
    for number in 0..2 {
        let events = ["a", "b", "c", "d", "e"].map(|account| booked(account, number));
        bus.publish_all(&events).await.unwrap();
    }
    let partitions = dead_letters(world, &connection.transport);
    wait_for_all(&partitions, 10).await;
    is_failing.store(false, Ordering::SeqCst);
    let mut drained = 0;
    for dead_letters in &partitions {
        if dead_letters.count().await.unwrap() == 0 {
            continue;
        }
        let one = RedriveOptions::default().with_max_messages(1);
        let report = dead_letters.redrive(&DeadLetterFilter::all(), one).await.unwrap();
        assert_eq!((report.done, report.draining), (0, 1), "{report:?}");
        drained += 2;
        handled.wait_for(drained).await;
        wait_for_all(&partitions, 10 - drained as u64).await;
    }
    assert!(drained >= 2);
    for dead_letters in &partitions {
        let all = DeadLetterFilter::all();
        let report = dead_letters.redrive(&all, RedriveOptions::default()).await;
        assert_eq!(report.unwrap().failed, 0);
    }
    handled.wait_for(10).await;
    handled.assert_in_order();
    stop(running).await;
}

async fn other_keys_go_on_while_many_are_drained_together(world: &World) {
    const KEYS: usize = 600;
    let ((connection, bus), handled) = (connect(world).await, Handled::default());
    let (is_failing, gate) = (Arc::new(AtomicBool::new(true)), Arc::new(Semaphore::new(0)));
    let state = (handled.clone(), Arc::clone(&is_failing), Arc::clone(&gate));
    let subscription = ledger(move |event, _| {
        let (handled, is_failing, gate) = state.clone();
        async move {
            if is_failing.load(Ordering::SeqCst) {
                return Err(HandlerError::invalid("not now"));
            }
            if event.account != "free" {
                gate.acquire().await.unwrap().forget();
            }
            handled.push(event);
            Ok(())
        }
    });
    let running = bus.subscribe(subscription.ordered_by_key(1)).await.unwrap();
    bus.publish_all(&super::bookings(KEYS as u32, 1)).await.unwrap();
    let dead_letters = &dead_letters(world, &connection.transport)[..1];
    wait_for_all(dead_letters, KEYS as u64).await;
    is_failing.store(false, Ordering::SeqCst);
    let report = dead_letters[0].redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    assert_eq!(report.unwrap().draining, KEYS as u64);
    bus.publish_all(&[booked("account-599", 1), booked("free", 0)]).await.unwrap();
    handled.wait_for_account("free", &[0]).await;
    gate.add_permits(KEYS + 1);
    handled.wait_for(KEYS + 2).await;
    handled.assert_in_order();
    stop(running).await;
    wait_for_all(dead_letters, 0).await;
}
