//! Batch handlers of ordered subscriptions.

use std::{collections::BTreeSet, future::pending, time::Duration};

use postrider_patterns::{Batch, BatchLimits, HandlerError, Subscription, codes};
use tokio::time::sleep;

use super::{
    Booked, Handled, PARTITIONS, booked, bookings, connect, dead_lettered, drain, error_codes,
    four_attempts, stop,
};
use crate::support::{Log, SECOND, World, eventually, tests};

tests! {
    in_memory:
        batches_have_one_event_of_each_key_and_do_not_wait_for_busy_keys,
        a_bad_event_blocks_only_its_key,
        a_lost_connection_cancels_the_call,
        crashes_block_only_the_key_of_their_cause;
}

/// Longer than a test waits for anything.
const LONG: Duration = Duration::from_secs(240);

/// Records the events of the calls that `check` lets succeed.
fn batched<F>(
    limits: BatchLimits,
    handled: &Handled,
    check: impl Fn(&[Booked]) -> F + Send + Sync + 'static,
) -> Subscription
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let handled = handled.clone();
    let subscription = Subscription::durable("ledger", "accounts").ordered_by_key(PARTITIONS);
    subscription.retry(four_attempts()).on_batch(limits, move |events: Batch<Booked>| {
        let (checking, handled) = (check(&events), handled.clone());
        async move {
            checking.await?;
            events.into_iter().for_each(|event| handled.push(event));
            Ok(())
        }
    })
}

async fn batches_have_one_event_of_each_key_and_do_not_wait_for_busy_keys(world: &World) {
    let ((_connection, bus), handled, calls) =
        (connect(world).await, Handled::default(), Log::default());
    let log = calls.clone();
    let subscription = batched(BatchLimits::new(100, LONG), &handled, move |events| {
        let keys: BTreeSet<_> = events.iter().map(|event| &event.account).collect();
        log.push((events.len(), keys.len()));
        async { Ok(()) }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish_all(&bookings(30, 5)).await.unwrap();
    handled.wait_for(120).await;
    // No event waits behind the last ones, so only the stop ends their wait.
    stop(running).await;
    handled.assert_in_order();
    assert_eq!(calls.items(), [(30, 30); 5]);
}

async fn a_bad_event_blocks_only_its_key(world: &World) {
    let ((connection, bus), handled, repairs) =
        (connect(world).await, Handled::default(), Log::default());
    let log = repairs.clone();
    let subscription = batched(BatchLimits::new(100, 10 * SECOND), &handled, move |events| {
        let fails = log.len() == 0 && events.contains(&booked("account-3", 1));
        async move { if fails { Err("violates a constraint".into()) } else { Ok(()) } }
    });
    let running = bus.subscribe(subscription).await.unwrap();
    bus.publish_all(&bookings(10, 10)).await.unwrap();
    handled.wait_for(91).await;
    eventually(|| running.stats(), |stats| stats.dead_lettered == 9).await;
    assert!(dead_lettered(world, &connection.transport, "account-3").await.into_iter().eq(1..10));
    repairs.push(());
    // With a wait for each event, this would take longer than the test waits.
    drain(&bus, "account-3").await;
    handled.wait_for(100).await;
    handled.assert_in_order();
}

async fn a_lost_connection_cancels_the_call(world: &World) {
    let ((connection, bus), handled, calls) =
        (connect(world).await, Handled::default(), Log::default());
    let log = calls.clone();
    let subscription = batched(BatchLimits::new(5, LONG), &handled, move |events| {
        log.push(events.len());
        async {
            sleep(20 * SECOND).await;
            Ok(())
        }
    });
    let _running = bus.subscribe(subscription).await.unwrap();
    bus.publish_all(&bookings(5, 1)).await.unwrap();
    eventually(|| calls.len(), |count| *count == 1).await;
    connection.cut().await;
    sleep(60 * SECOND).await;
    assert_eq!((calls.items(), handled.of("account-0")), (vec![5, 5], vec![0]));
}

async fn crashes_block_only_the_key_of_their_cause(world: &World) {
    const DELIVERY_LIMIT: u32 = 60;
    let ((connection, bus), handled, crashes) =
        (connect(world).await, Handled::default(), Log::default());
    let log = crashes.clone();
    let subscription = batched(BatchLimits::new(100, SECOND), &handled, move |events| {
        let crashes = events.contains(&booked("account-3", 0));
        if crashes {
            log.push(());
        }
        async move { if crashes { pending().await } else { Ok(()) } }
    });
    let running = bus.subscribe(subscription.delivery_limit(DELIVERY_LIMIT)).await.unwrap();
    bus.publish_all(&bookings(10, 1)).await.unwrap();
    for crash in 1..=DELIVERY_LIMIT as usize {
        eventually(|| crashes.len(), |count| *count >= crash).await;
        connection.cut().await;
    }
    eventually(|| running.stats(), |stats| stats.dead_lettered > 0).await;
    handled.wait_for(9).await;
    assert_eq!(error_codes(world, &connection.transport).await, [codes::DELIVERY_LIMIT]);
}
