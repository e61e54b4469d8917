//! Relays in several processes.

use std::{sync::Arc, time::Duration};

use postrider_core::{Consumer, Env, ErrorKind};
use postrider_patterns::{OutboxRelay, Store};
use tokio::time::sleep;

use crate::{
    outbox::{declare, new_store, publish, receive, store::RemoteStore, wait_until_empty},
    support::{SECOND, World, eventually, tests},
};

/// The relay looks for messages of other processes twice a second.
const SCAN_PAUSE: Duration = Duration::from_millis(501);

const LEASE: Duration = Duration::from_secs(10);

tests! {
    in_memory:
        publishes_at_once_after_a_commit_in_the_same_process,
        publishes_commits_of_other_processes_soon,
        publishes_messages_whose_transaction_took_longer,
        takes_over_when_the_active_relay_loses_its_database,
        takes_over_at_once_after_a_stop,
        rejects_short_leases;
}

/// Receives a message with this number, and returns how long that took.
async fn time_to_receive(consumer: &mut Consumer, number: u32) -> Duration {
    let start = Env::system().now();
    assert_eq!(receive(consumer).await, ("a".to_owned(), number));
    start.elapsed()
}

async fn publishes_at_once_after_a_commit_in_the_same_process(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    let store = new_store(&transport);
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    for number in 1..10 {
        sleep(SECOND / 3).await;
        publish(&*store, "q", "a", number).await;
        assert!(time_to_receive(&mut consumer, number).await < Duration::from_millis(5));
    }
}

async fn publishes_commits_of_other_processes_soon(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    let store = new_store(&transport);
    let remote: Arc<dyn Store> = RemoteStore::new(&store);
    let _relay = OutboxRelay::new(&remote).start(&transport).await.unwrap();
    for number in 1..10 {
        sleep(SECOND / 3).await;
        publish(&*store, "q", "a", number).await;
        assert!(time_to_receive(&mut consumer, number).await <= SCAN_PAUSE);
    }
}

async fn publishes_messages_whose_transaction_took_longer(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    let store = new_store(&transport);
    let remote = RemoteStore::new(&store);
    remote.set_uncommitted(1);
    let shared: Arc<dyn Store> = remote.clone();
    let _relay = OutboxRelay::new(&shared).start(&transport).await.unwrap();
    publish(&*store, "q", "late", 1).await;
    publish(&*store, "q", "a", 2).await;
    time_to_receive(&mut consumer, 2).await;
    remote.set_uncommitted(0);
    assert_eq!(receive(&mut consumer).await, ("late".to_owned(), 1));
    wait_until_empty(&*store).await;
}

async fn takes_over_when_the_active_relay_loses_its_database(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    let store = new_store(&transport);
    // The first relay would be faster if it stayed active.
    let stores = [RemoteStore::with_notifications(&store), RemoteStore::new(&store)];
    let [first, second] = stores.clone().map(|store| OutboxRelay::new(&(store as Arc<dyn Store>)));
    let first = first.lease(LEASE).start(&transport).await.unwrap();
    publish(&*store, "q", "a", 1).await;
    time_to_receive(&mut consumer, 1).await;
    let second = second.lease(LEASE).start(&transport).await.unwrap();
    // The first relay renews its lease.
    sleep(3 * LEASE).await;
    publish(&*store, "q", "a", 2).await;
    assert!(time_to_receive(&mut consumer, 2).await <= SCAN_PAUSE);
    eventually(|| first.stats().acked, |acked| *acked == 2).await;

    stores[0].set_reachable(false);
    publish(&*store, "q", "a", 3).await;
    let elapsed = time_to_receive(&mut consumer, 3).await;
    assert!(elapsed > LEASE / 2 && elapsed <= LEASE + SCAN_PAUSE, "{elapsed:?}");
    stores[0].set_reachable(true);
    for number in 4..10 {
        sleep(LEASE / 3).await;
        publish(&*store, "q", "a", number).await;
        time_to_receive(&mut consumer, number).await;
    }
    assert_eq!([first.stats().acked, second.stats().acked], [2, 7]);
}

async fn takes_over_at_once_after_a_stop(world: &World) {
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    let store = new_store(&transport);
    let mut relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    for number in 1..6 {
        let next = OutboxRelay::new(&store).start(&transport).await.unwrap();
        publish(&*store, "q", "a", number).await;
        time_to_receive(&mut consumer, number).await;
        // Drops it without a stop.
        if number % 2 == 0 {
            drop(relay);
        } else {
            assert_eq!(relay.stop(SECOND).await.still_running, 0);
        }
        relay = next;
        publish(&*store, "q", "a", 10 + number).await;
        assert!(time_to_receive(&mut consumer, 10 + number).await <= SCAN_PAUSE);
    }
}

async fn rejects_short_leases(world: &World) {
    let transport = world.transport().await;
    let relay = OutboxRelay::new(&new_store(&transport)).lease(SECOND / 2);
    assert_eq!(relay.start(&transport).await.unwrap_err().kind(), ErrorKind::Invalid);
}
