//! Work that piles up during an outage is done in steps of a bounded cost.

use postrider_core::{Queue, Transport};

use crate::support::{Database, PATIENCE, connect, consume, next};

const BACKLOG: i64 = 20_000;

/// A queue with a consumer but without a running transport, which would clean up.
async fn idle_queue() -> Database {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("jobs")).await;
    transport.close(PATIENCE).await.unwrap();
    database
        .execute(
            "set enable_seqscan = off; set enable_bitmapscan = off;
            select postrider_broker.open_session(7, null, 600000, null);
            select postrider_broker.subscribe(7, 'jobs', null, 10, false)",
        )
        .await;
    database
}

async fn fill(database: &Database, count: i64, holder: i64, expires: &str, bytes: usize) {
    let sql = format!(
        "insert into postrider_broker.messages (queue, holder, rank, expires, exchange, key, properties, body)
        select id, {holder}, -4, {expires}, '', 'jobs', '{{}}', repeat('x', {bytes})::bytea
        from postrider_broker.queues, generate_series(1, {count})"
    );
    database.execute(&sql).await;
}

const TAKE: &str =
    "select postrider_broker.take(7, id, '{}', '{}', '{}', '{}', 0, 10, false, false, false)
    from postrider_broker.consumers";

async fn rows_read_by_a_claim(database: &Database) -> i64 {
    let sql = "select (seq_tup_read + idx_tup_fetch)::bigint from pg_stat_xact_user_tables where relname = 'messages'";
    let read = async || database.client.query_one(sql, &[]).await.unwrap().get::<_, i64>(0);
    database.execute("begin").await;
    let before = read().await;
    database.execute(TAKE).await;
    let after = read().await;
    database.execute("commit").await;
    after - before
}

#[tokio::test]
async fn a_claim_reads_only_a_part_of_the_due_or_expired_messages() {
    for (holder, expires) in [(-1, "null"), (0, "1")] {
        let database = idle_queue().await;
        fill(&database, BACKLOG, holder, expires, 1).await;
        let read = rows_read_by_a_claim(&database).await;
        assert!((1..BACKLOG / 2).contains(&read), "{read} rows with the holder {holder}");
        database.delete().await;
    }
}

#[tokio::test]
async fn large_due_messages_become_ready_a_few_at_a_time() {
    let database = idle_queue().await;
    fill(&database, 5, -1, "null", 5 << 20).await;
    let tend = "postrider_broker.queues q where postrider_broker.tend(q)";
    assert_eq!(database.count(tend).await, 1);
    assert_eq!(database.count("postrider_broker.messages where holder = 0").await, 2);
    database.delete().await;
}

/// Behind a pooler, the process of the server that is blocked by a frozen client is not known beforehand.
#[tokio::test]
async fn a_claim_that_never_ends_is_undone_after_the_lease() {
    let database = idle_queue().await;
    fill(&database, 1, 0, "null", 1).await;
    let frozen = connect(&database.url).await;
    frozen.batch_execute(&format!("begin; {TAKE}")).await.unwrap();
    database.execute("update postrider_broker.sessions set lease_ends = 0").await;
    let transport = database.transport_with(Queue::durable("jobs")).await;
    assert_eq!(next(&mut consume(&transport, "jobs").await).await.message().body, "x");
    database.delete().await;
}
