//! How the consumers of a queue share its messages.

use std::time::Duration;

use postrider_core::{Delivery, Env, Queue};
use postrider_transport_postgres::Postgres;

use crate::support::{Database, consume, next, send};

/// The other consumer cannot claim, so this measures how long it would have had.
#[tokio::test]
async fn a_returned_message_waits_half_a_second_for_a_slow_consumer() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    let mut busy = consume(&transport, "q").await;
    send(&transport, "q", [1]).await;
    let mut delivery = next(&mut busy).await;

    let other = Postgres::connect(&database.url).await.unwrap();
    let _slow = consume(&other, "q").await;
    let freeze =
        "begin; select from postrider_broker.consumers order by id desc limit 1 for update";
    database.execute(freeze).await;
    for give_back in [Delivery::release, |it: Delivery| it.retry(Duration::ZERO)] {
        let before = Env::system().now();
        give_back(delivery);
        delivery = next(&mut busy).await;
        assert!(before.elapsed() >= Duration::from_millis(500), "{:?}", before.elapsed());
    }
    delivery.ack();
    database.execute("rollback").await;
    database.delete().await;
}
