use std::time::Duration;

use postrider_core::{Queue, Transport};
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
