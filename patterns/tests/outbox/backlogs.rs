//! Messages that wait in the outbox, for a long time or in large numbers.

use std::{sync::Arc, time::Duration};

use postrider_core::{Env, ErrorKind, Transport};
use postrider_patterns::{
    Changes, Context, OutboxRelay, PublishError, Running, Store, SubmitOptions,
};
use postrider_transport_inmemory::InMemory;
use tokio::time::sleep;

use crate::{
    outbox::{
        declare, message, new_store, publish, receive, receive_in_order, store::RemoteStore,
        wait_until_empty,
    },
    support::{HOUR, Job, Log, Patterns, SECOND, World, eventually, tests},
};

tests! {
    any_broker:
        tasks_that_the_broker_would_refuse_are_not_committed;
    in_memory:
        delayed_tasks_run_at_their_time_although_they_have_waited,
        reads_a_backlog_about_once,
        new_messages_do_not_wait_for_failing_keys,
        messages_do_not_overtake_a_slow_transaction_with_their_key,
        a_failover_does_not_delete_unpublished_messages,
        a_failover_without_an_error_does_not_delete_unpublished_messages;
}

async fn tasks_that_the_broker_would_refuse_are_not_committed(world: &World) {
    let transport = world.transport().await;
    let (tasks, job) = (world.work_queue(&transport).await, Job { number: 1 });
    let (options, years) = (SubmitOptions::default, 20_000 * HOUR);
    for options in [
        options().with_delay(years),
        options().at(transport.env().timestamp_after(years)),
        options().with_delay(HOUR).with_ttl(HOUR),
        options().with_ttl(years),
    ] {
        let kind = |error| match error {
            PublishError::Transport(error) => error.kind(),
            other => panic!("{other}"),
        };
        let stored = tasks.outbox(&job, &options).map(drop).map_err(kind);
        assert_eq!(stored, tasks.submit_with(&job, options).await.map(drop).map_err(kind));
    }
    let late = Changes::new().publish("", message("q", "a", 1).after(years));
    assert_eq!(new_store(&transport).commit(late).await.unwrap_err().kind(), ErrorKind::Invalid);
}

async fn delayed_tasks_run_at_their_time_although_they_have_waited(world: &World) {
    let transport = world.transport().await;
    let (store, tasks) = (new_store(&transport), world.work_queue(&transport).await);
    let (start, runs) = (Env::system().now(), Log::default());
    let log = runs.clone();
    let worker = world.worker().on(move |job: Job, context: Context| {
        assert!(context.message().headers.iter().all(|(name, _)| !name.contains("outbox")));
        log.push((job.number, start.elapsed().as_secs()));
        async { Ok(()) }
    });
    let _worker = worker.start(&transport).await.unwrap();
    let at = |time| SubmitOptions::default().at(transport.env().timestamp_after(time));
    let options = [at(HOUR / 2), at(2 * HOUR), SubmitOptions::default().with_delay(3 * HOUR)];
    for (number, options) in (1..).zip(options) {
        store.commit(tasks.outbox(&Job { number }, &options).unwrap()).await.unwrap();
    }
    sleep(HOUR).await;
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    sleep(3 * HOUR).await;
    assert_eq!(runs.items(), [(1, 3_600), (2, 7_200), (3, 10_800)]);
}

async fn commit_many(store: &dyn Store, queue: &str, keys: u32, per_key: u32) {
    let numbers = (1..=per_key).flat_map(|number| (0..keys).map(move |key| (key, number)));
    let changes = numbers.fold(Changes::new(), |changes, (key, number)| {
        changes.publish(key.to_string(), message(queue, &key.to_string(), number))
    });
    store.commit(changes).await.unwrap();
}

async fn start_relay(remote: Arc<dyn Store>, transport: &Arc<dyn Transport>) -> Running {
    OutboxRelay::new(&remote).start(transport).await.unwrap()
}

async fn reads_a_backlog_about_once(world: &World) {
    const MESSAGES: u32 = 6_000;
    let transport = world.transport().await;
    let mut consumer = declare(&*transport, "q").await;
    for keys in [1, 4, 20, MESSAGES] {
        let store = new_store(&transport);
        let remote = RemoteStore::new(&store);
        commit_many(&*store, "q", keys, MESSAGES / keys).await;
        let relay = start_relay(remote.clone(), &transport).await;
        receive_in_order(&mut consumer, keys as usize, MESSAGES / keys).await;
        wait_until_empty(&*store).await;
        assert_eq!(relay.stats().acked, u64::from(MESSAGES));
        let read = remote.messages_read();
        assert!(read <= 3 * u64::from(MESSAGES), "{read} messages read for {keys} keys");
    }
}

async fn new_messages_do_not_wait_for_failing_keys(world: &World) {
    let transport = world.transport().await;
    let (mut consumer, store) = (declare(&*transport, "q").await, new_store(&transport));
    commit_many(&*store, "missing", 3_000, 1).await;
    let relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    eventually(|| relay.stats().retried, |retried| *retried > 6_000).await;
    let start = Env::system().now();
    publish(&*store, "q", "new", 1).await;
    receive(&mut consumer).await;
    assert!(start.elapsed() < Duration::from_millis(5));

    let mut late = declare(&*transport, "missing").await;
    receive_in_order(&mut late, 3_000, 1).await;
}

async fn messages_do_not_overtake_a_slow_transaction_with_their_key(world: &World) {
    let transport = world.transport().await;
    let (mut consumer, store) = (declare(&*transport, "q").await, new_store(&transport));
    let remote = RemoteStore::with_notifications(&store);
    remote.set_uncommitted(1);
    let _relay = start_relay(remote.clone(), &transport).await;
    publish(&*store, "q", "a", 1).await;
    publish(&*store, "q", "b", 1).await;
    assert_eq!(receive(&mut consumer).await, ("b".to_owned(), 1));
    remote.set_uncommitted(0);
    publish(&*store, "q", "a", 2).await;
    receive_in_order(&mut consumer, 1, 2).await;
}

async fn a_failover_does_not_delete_unpublished_messages(world: &World) {
    let transport = world.transport().await;
    let (mut consumer, primary) = (declare(&*transport, "q").await, new_store(&transport));
    let remote = RemoteStore::with_notifications(&primary);
    let _relay = start_relay(remote.clone(), &transport).await;
    sleep(SECOND).await;
    remote.set_writable(false);
    publish(&*primary, "q", "a", 1).await;
    assert_eq!(receive(&mut consumer).await, ("a".to_owned(), 1));
    sleep(SECOND / 10).await;

    // It lacks the first message, and gives its ID to another one.
    let standby = new_store(&transport);
    publish(&*standby, "q", "b", 1).await;
    remote.replace(&standby);
    remote.set_writable(true);
    sleep(2 * SECOND).await;
    assert_eq!(receive(&mut consumer).await, ("b".to_owned(), 1));
}

async fn a_failover_without_an_error_does_not_delete_unpublished_messages(world: &World) {
    let env = world.transport().await.env().clone();
    let connection = Arc::new(InMemory::connect_with("memory://", env).unwrap());
    let transport: Arc<dyn Transport> = connection.clone();
    let (_consumer, primary) = (declare(&*transport, "q").await, new_store(&transport));
    let remote = RemoteStore::new(&primary);
    connection.broker().hold_confirms();
    // The relay reads no more than these, so it does not use the store while it waits.
    commit_many(&*primary, "q", 2_500, 1).await;
    let _relay = start_relay(remote.clone(), &transport).await;
    sleep(SECOND).await;

    let (mut other, standby) = (declare(&*transport, "other").await, new_store(&transport));
    publish(&*standby, "other", "b", 1).await;
    remote.replace(&standby);
    sleep(SECOND).await;
    connection.broker().release_confirms();
    assert_eq!(receive(&mut other).await, ("b".to_owned(), 1));
}
