//! The locks of an administrator stop only what they lock, and are named.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, future::join_all};
use postrider_core::{Queue, Topology, Transport, Verdict};
use postrider_testkit::wait::eventually;
use postrider_transport_postgres::{Options, Postgres};
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use crate::support::{Database, PATIENCE, connect, consume, next, pass, send};

const HEARTBEAT: Duration = Duration::from_secs(6);

const LOCK_ROWS: &str = "select from messages where key = 'locked' for update";

/// Leaves the transaction open.
async fn administrator(database: &Database, sql: &str) -> Client {
    let client = connect(&format!("{}?application_name=admin", database.url)).await;
    client
        .batch_execute(&format!("begin; set local search_path = postrider_broker; {sql}"))
        .await
        .unwrap();
    client
}

async fn wait_until_named(transport: &Postgres, application: &str) {
    let is_named = |it: &Option<String>| {
        it.as_ref().is_some_and(|it| it.contains(&format!("('{application}'")))
    };
    eventually(|| transport.health().obstacle, is_named).await;
}

async fn with_two_queues(database: &Database, locked: Queue) -> Postgres {
    let transport = database.transport_with(locked).await;
    transport.declare(&Topology::new().queue(Queue::durable("free"))).await.unwrap();
    transport
}

/// `waiting` is a statement that waits for the transaction with `sql`.
async fn holds_a_message_beyond_its_lease(
    database: &Database,
    url: &str,
    sql: &str,
    waiting: &str,
) {
    let rival = database.transport_with(Queue::durable("q")).await;
    let worker =
        Postgres::connect_with(url, Options::default().with_heartbeat(HEARTBEAT)).await.unwrap();
    let (mut consumer, mut events) = (consume(&worker, "q").await, worker.events());
    send(&rival, "q", ["running"]).await;
    let running = next(&mut consumer).await;
    let admin = administrator(database, sql).await;
    let wait = async {
        tokio::join!(wait_until_named(&worker, "admin"), sleep(2 * HEARTBEAT));
        admin.batch_execute("rollback").await.unwrap();
    };
    tokio::join!(database.execute(waiting), wait);
    eventually(|| worker.health().obstacle, Option::is_none).await;
    running.ack();
    database.wait_for_count("postrider_broker.messages", 0).await;
    assert_eq!(events.next().now_or_never(), None, "{sql}");
}

#[tokio::test]
async fn no_lock_ends_a_session() {
    let cases = [
        ("select from messages", "vacuum full postrider_broker.messages"),
        ("lock table sessions, intact_sessions, consumers, queues, usage, clean_ups", ""),
        ("select from sessions for update", ""),
    ];
    join_all(cases.map(async |(sql, waiting)| {
        let database = Database::create().await;
        holds_a_message_beyond_its_lease(&database, &database.url, sql, waiting).await;
        database.delete().await;
    }))
    .await;
}

mod tag_pgbouncer {
    use super::*;

    #[tokio::test]
    async fn no_lock_ends_a_session_behind_a_pooler() {
        let database = Database::create().await;
        holds_a_message_beyond_its_lease(
            &database,
            &database.pooled_url(),
            "lock table sessions",
            "",
        )
        .await;
        database.delete().await;
    }
}

#[tokio::test]
async fn a_publisher_waits_for_a_locked_table() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let admin = administrator(&database, "lock table messages in share mode").await;
    let unlock = async {
        wait_until_named(&transport, "admin").await;
        drop(admin);
    };
    assert_eq!(tokio::join!(send(&transport, "q", [1]), unlock).0, [Verdict::Accepted]);
    database.delete().await;
}

#[tokio::test]
async fn locked_messages_delay_only_their_queue() {
    join_all([false, true].map(async |is_held| {
        let database = Database::create().await;
        let transport = with_two_queues(&database, Queue::durable("locked")).await;
        send(&transport, "locked", [1]).await;
        let early = if is_held { None } else { Some(administrator(&database, LOCK_ROWS).await) };
        let mut consumer = consume(&transport, "locked").await;
        let admin = if let Some(admin) = early {
            admin
        } else {
            let held = next(&mut consumer).await;
            let admin = administrator(&database, LOCK_ROWS).await;
            held.release();
            admin
        };
        wait_until_named(&transport, "admin").await;
        // With 5 seconds behind the locked queue for each claim, it would not be done in time.
        timeout(PATIENCE, pass(&transport, "free", 3_000)).await.unwrap();
        drop(admin);
        assert_eq!(next(&mut consumer).await.message().body, "1");
        database.delete().await;
    }))
    .await;
}

#[tokio::test]
async fn no_message_overtakes_a_locked_one_on_its_way_to_a_single_active_consumer() {
    let database = Database::create().await;
    let mut queue = Queue::durable("locked");
    queue.single_active_consumer = true;
    let transport = database.transport_with(queue).await;
    send(&transport, "locked", [1]).await;
    let admin = administrator(&database, LOCK_ROWS).await;
    send(&transport, "locked", [2]).await;
    let mut consumer = consume(&transport, "locked").await;
    wait_until_named(&transport, "admin").await;
    drop(admin);
    assert_eq!(next(&mut consumer).await.message().body, "1");
    database.delete().await;
}

#[tokio::test]
async fn the_unlocked_messages_of_an_ended_session_return() {
    let database = Database::create().await;
    let transport = with_two_queues(&database, Queue::durable("locked")).await;
    database
        .execute(
            "set search_path = postrider_broker; select open_session(7, null, 600000, null);
            select publish('1', name), subscribe(7, name, null, 1, false) from queues;
            select take(7, id, '{}', '{}', '{}', '{}', 0, 1, false, false, false) from consumers",
        )
        .await;
    let admin = administrator(&database, LOCK_ROWS).await;
    database.execute("update sessions set lease_ends = 1 where id = 7").await;
    next(&mut consume(&transport, "free").await).await.ack();
    wait_until_named(&transport, "admin").await;
    drop(admin);
    assert_eq!(next(&mut consume(&transport, "locked").await).await.info().failures, 1);
    database.delete().await;
}
