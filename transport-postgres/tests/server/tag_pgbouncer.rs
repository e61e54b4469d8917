use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use postrider_core::{Queue, Transport};
use postrider_postgres::{Hosts, Url};
use postrider_transport_postgres::{Options, Postgres};

use crate::support::{Database, consume, next, pass, send};

#[tokio::test]
async fn works_by_polling_behind_a_transaction_pooler() {
    let database = Database::create().await;
    let options = Options::default().with_heartbeat(Duration::from_secs(60));
    let pooled = Postgres::connect_with(&database.pooled_url(), options).await.unwrap();
    let direct = database.transport_with(Queue::durable("q")).await;
    pass(&pooled, "q", 2_000).await;
    assert_eq!(database.count("postrider_broker.sessions where backends is null").await, 1);

    let mut consumer = consume(&pooled, "q").await;
    send(&direct, "q", ["polled"]).await;
    let held = next(&mut consumer).await;
    // Although it holds no lock, the session lives until its lease ends.
    database.execute("select postrider_broker.reap(0)").await;
    assert_eq!(direct.queue_info("q").await.unwrap().unwrap().unsettled, Some(1));
    database
        .execute("update postrider_broker.sessions set lease_ends = 0 where backends is null; select postrider_broker.reap(0)")
        .await;
    assert_eq!(next(&mut consumer).await.info().failures, 1);
    drop(held);
    database.delete().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_statements_have_a_transaction_each() {
    let database = Database::create().await;
    let url = Url::parse(&database.pooled_url()).unwrap();
    let connection = Arc::new(Hosts::new(&url).unwrap().connect().await.unwrap());
    let tasks = (0..4).map(|_| {
        let (connection, schema) = (Arc::clone(&connection), url.schema.clone());
        tokio::spawn(async move {
            let sql = "select txid_current(), current_setting('lock_timeout')";
            let statements = (0..250).map(|_| connection.query(&schema, sql, &[]));
            try_join_all(statements).await.unwrap()
        })
    });
    let rows = try_join_all(tasks).await.unwrap().concat().concat();
    assert!(rows.iter().all(|row| row.get::<_, &str>(1) == "5s"));
    let transactions: HashSet<i64> = rows.iter().map(|row| row.get(0)).collect();
    assert_eq!(transactions.len(), 1_000);
    database.delete().await;
}
