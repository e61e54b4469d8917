//! How the consumers of a queue share its messages.

use std::time::Duration;

use postrider_core::{ConsumerOptions, Delivery, Env, Queue, Transport};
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

#[tokio::test]
async fn a_fast_consumer_claims_more_and_puts_it_back_unmarked_when_it_slows_down() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    send(&transport, "q", 0..5_000).await;
    let options = ConsumerOptions::default().with_prefetch(10).with_max_prefetch(100);
    let mut fast = transport.consumer("q", options).await.unwrap();
    let mut handled = 0;
    while transport.health().consumers[0].buffered <= 10 {
        next(&mut fast).await.ack();
        handled += 1;
    }
    database.wait_for_count("postrider_broker.messages", 5_000 - handled).await;
    database.wait_for_count("postrider_broker.messages where holder > 0", 10).await;
    let info = transport.queue_info("q").await.unwrap().unwrap();
    assert_eq!(info.ready.cast_signed(), 5_000 - handled - 10);
    let following = next(&mut consume(&transport, "q").await).await;
    assert_eq!(following.message().body, (handled + 10).to_string());
    assert_eq!((following.info().attempt, following.info().redelivered), (1, false));
    database.delete().await;
}
