//! Empty queues and idle consumers cost the server nothing.

use futures_util::future::{join_all, select_all};
use postrider_core::{Queue, Topology, Transport};
use postrider_transport_postgres::Postgres;

use crate::support::{Database, PATIENCE, consume, next, send};

#[tokio::test]
async fn a_clean_up_and_a_poll_read_nothing_of_empty_queues_and_write_nothing() {
    let database = Database::create().await;
    let transport = Postgres::connect(&database.url).await.unwrap();
    let queues = (0..200).map(|it| Queue::durable(it.to_string()).with_expires(10 * PATIENCE));
    transport.declare(&queues.fold(Topology::new(), Topology::queue)).await.unwrap();
    transport.close(PATIENCE).await.unwrap();
    let others =
        "pg_stat_activity where datname = current_database() and application_name = 'postrider'";
    database.wait_for_count(others, 0).await;
    for sql in [
        "set search_path = postrider_broker; set enable_seqscan = off; select publish('1', name) from queues",
        "delete from messages where key <> '7'; select tidy_usage(); update clean_ups set due = 0",
        "begin",
    ] {
        database.execute(sql).await;
    }
    let sql = "select sum(seq_scan + seq_tup_read + idx_scan + idx_tup_fetch)::bigint from pg_stat_xact_user_tables";
    let reads = async || database.client.query_one(sql, &[]).await.unwrap().get::<_, i64>(0);
    let before = reads().await;
    database.execute("select clean_up(0)").await;
    assert_eq!(
        database
            .count("unnest(poll_messages(0, array(select generate_series(1::bigint, 200))))")
            .await,
        1
    );
    let reads = reads().await - before;
    assert!((1..100).contains(&reads), "{reads} reads");
    assert_eq!(database.count("pg_current_xact_id_if_assigned() id where id is not null").await, 0);
    database.delete().await;
}

#[tokio::test]
async fn a_message_wakes_one_of_eight_consumers() {
    const MESSAGES: usize = 40;
    let database = Database::create().await;
    let publisher = database.transport_with(Queue::durable("q")).await;
    // How often polls find a message first depends on the load of the machine.
    database
        .execute(
            "create or replace function postrider_broker.poll_messages(session_id bigint, queue_ids bigint[])
            returns bigint[] language sql as $$ select '{}'::bigint[] $$",
        )
        .await;
    let url = format!("{}?options=-ctrack_functions%3Dpl", database.url);
    let workers = join_all([0, 1].map(async |_| Postgres::connect(&url).await.unwrap())).await;
    let mut consumers = join_all((0..8).map(|it| consume(&workers[it % 2], "q"))).await;
    let mut shares = [0; 8];
    for sender in [&publisher, &workers[0]].repeat(MESSAGES / 2) {
        send(sender, "q", [1]).await;
        let (delivery, consumer, _) =
            select_all(consumers.iter_mut().map(|it| Box::pin(next(it)))).await;
        delivery.ack();
        shares[consumer] += 1;
        database.wait_for_count("postrider_broker.messages", 0).await;
    }
    assert!(!shares.contains(&0), "{shares:?}");
    // Processes report their statistics when they end.
    drop((consumers, workers, publisher));
    let own =
        "pg_stat_activity where datname = current_database() and application_name = 'postrider'";
    database.wait_for_count(own, 0).await;
    // At most one call claims, and one acknowledges. Each consumer also makes one at its start and its end.
    let calls = "pg_stat_user_functions, generate_series(1, calls) where funcname = 'take'";
    let calls = database.count(calls).await as usize;
    assert!((1..4 * MESSAGES).contains(&calls), "{calls} calls");
    database.delete().await;
}
