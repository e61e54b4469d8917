//! The tables do not keep what is gone, and claims do not read the backlog.

use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{DeadLetter, Overflow, Queue, Topology, Transport, Verdict};
use postrider_transport_postgres::{MIGRATIONS, Postgres};

use crate::support::{Database, connect, consume, next, pass, send};

#[tokio::test]
async fn deleting_queues_during_traffic_rejects_nothing_and_leaves_no_rows() {
    let database = Database::create().await;
    let dead_to = |name: &'static str, other: &'static str| {
        let queue = Queue::classic(name).with_max_length(20).with_overflow(Overflow::DropHead);
        queue.with_dead_letter(DeadLetter::to("").with_routing_key(other))
    };
    let both = Topology::new().queue(dead_to("a", "b")).queue(dead_to("b", "a"));
    let transports = join_all([0, 1, 2].map(|_| database.transport_with(dead_to("a", "b")))).await;
    for _ in 0..5 {
        transports[0].declare(&both).await.unwrap();
        let mut consumer = consume(&transports[1], "a").await;
        let removing = async {
            for _ in 0..10 {
                next(&mut consumer).await.reject("no");
            }
            transports[0].remove(&both).await.unwrap();
        };
        let (a, b) = (send(&transports[1], "a", 0..400), send(&transports[2], "b", 0..400));
        let (a, b, ()) = tokio::join!(a, b, removing);
        for verdict in [a, b].concat() {
            assert!(matches!(verdict, Verdict::Accepted | Verdict::Unroutable), "{verdict:?}");
        }
    }
    database.wait_for_count("postrider_broker.messages", 0).await;
    database.delete().await;
}

#[tokio::test]
async fn a_missing_permission_names_the_schema_and_the_remedy() {
    let database = Database::create().await;
    let url = format!("{}?options=-c%20role%3Dpg_monitor", database.url);
    let error = Postgres::connect(&url).await.unwrap_err().to_string();
    assert!(
        error.contains("as the owner of the tables in the schema 'postrider_broker'"),
        "{error}"
    );
    database.execute(MIGRATIONS[0]).await;
    let error = Postgres::connect(&url).await.unwrap_err().to_string();
    assert!(error.contains("grant this user the use of the schema 'postrider_broker'"), "{error}");
    database.delete().await;
}

#[tokio::test]
async fn vacuums_after_many_messages() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let vacuumed = "pg_stat_user_tables where relname = 'messages' and vacuum_count > 0";
    // A long transaction of another test postpones it.
    pass(&transport, "q", 10_000).await;
    database.wait_for_count(vacuumed, 1).await;
    database.delete().await;
}

#[tokio::test]
async fn plans_for_an_empty_table_do_not_read_a_backlog() {
    const BACKLOG: i64 = 20_000;
    let database = Database::create().await;
    let queue = Queue::durable("q").with_max_length_bytes(1 << 30);
    let transport = database.transport_with(queue).await;
    database
        .execute("alter table postrider_broker.messages set (autovacuum_enabled = off); analyze")
        .await;
    pass(&transport, "q", 10).await;
    send(&transport, "q", 0..BACKLOG).await;
    let mut consumer = consume(&transport, "q").await;
    for _ in 0..1_000 {
        next(&mut consumer).await.ack();
    }
    drop((consumer, transport));
    // Processes report their statistics when they end.
    let own =
        "pg_stat_activity where datname = current_database() and application_name = 'postrider'";
    database.wait_for_count(own, 0).await;
    let read =
        "select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = 'messages'";
    let read: i64 = database.client.query_one(read, &[]).await.unwrap().get(0);
    assert!((1_000..BACKLOG / 2).contains(&read), "read {read} rows");
    database.delete().await;
}

#[tokio::test]
async fn what_has_expired_does_not_wait_for_the_clean_up() {
    let database = Database::create().await;
    let unused = Queue::durable("unused").with_expires(Duration::from_secs(3_600));
    let transport = database.transport_with(unused).await;
    let short = Queue::durable("short").with_max_length(1).with_overflow(Overflow::RejectPublish);
    transport.declare(&Topology::new().queue(short)).await.unwrap();
    let blocker = connect(&database.url).await;
    blocker
        .batch_execute("select pg_advisory_lock(hashtext('postrider_broker'), 3)")
        .await
        .unwrap();
    send(&transport, "short", ["old"]).await;
    database
        .execute("update postrider_broker.queues set used = 0; update postrider_broker.messages set expires = 0")
        .await;
    assert_eq!(send(&transport, "short", ["new"]).await, [Verdict::Accepted]);
    assert_eq!(send(&transport, "unused", ["late"]).await, [Verdict::Unroutable]);
    let from_sql =
        database.client.batch_execute("select postrider_broker.publish('1', 'unused')").await;
    assert_eq!(from_sql.unwrap_err().code().unwrap().code(), "PR404");
    assert_eq!(transport.queue_info("unused").await.unwrap(), None);
    database.delete().await;
}
