//! Limits are reported, and lose nothing that was accepted.

use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{Overflow, Queue, Transport, Verdict};

use crate::support::{Database, consume, next, send};

#[tokio::test]
async fn a_message_over_the_limit_of_the_broker_does_not_affect_its_batch() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    database.execute("update postrider_broker.settings set max_message_size = 3").await;
    let verdicts = send(&transport, "q", ["123", "1234", "1"]).await;
    let too_large = Verdict::TooLarge("the broker accepts at most 3 bytes".into());
    assert_eq!(verdicts, [Verdict::Accepted, too_large, Verdict::Accepted]);
    assert_eq!(database.count("postrider_broker.messages").await, 2);
    database.delete().await;
}

#[tokio::test]
async fn competing_publishers_fill_a_queue_exactly() {
    let database = Database::create().await;
    let queue = Queue::durable("q").with_max_length(700).with_overflow(Overflow::RejectPublish);
    let transports = join_all([0, 1].map(|_| database.transport_with(queue.clone()))).await;
    let verdicts = join_all(transports.iter().map(|it| send(it, "q", 0..500))).await.concat();
    let full = Verdict::Rejected("queue 'q' is full".into());
    assert_eq!(verdicts.iter().filter(|verdict| **verdict == full).count(), 300);
    assert_eq!(verdicts.iter().filter(|verdict| verdict.is_accepted()).count(), 700);
    assert_eq!(database.count("postrider_broker.messages").await, 700);
    database.delete().await;
}

/// A trigger raises the error of a full disk for each new version of a row.
#[tokio::test]
async fn a_full_disk_rejects_messages_and_takes_acknowledgements() {
    let database = Database::create().await;
    let transport = database.transport_with(Queue::durable("q")).await;
    send(&transport, "q", ["done", "retried"]).await;
    let mut consumer = consume(&transport, "q").await;
    let (done, retried) = (next(&mut consumer).await, next(&mut consumer).await);
    database
        .execute(
            "create function fail() returns trigger language plpgsql as $$ begin
                raise 'No space left on device' using errcode = 'disk_full';
            end $$;
            create trigger full_disk before insert or update on postrider_broker.messages
            for each row execute function fail()",
        )
        .await;
    let rejected = Verdict::Rejected("No space left on device".into());
    assert_eq!(send(&transport, "q", ["lost"]).await, [rejected]);
    retried.retry(Duration::ZERO);
    done.ack();
    database.wait_for_count("postrider_broker.messages", 1).await;
    database.execute("drop trigger full_disk on postrider_broker.messages").await;
    let again = next(&mut consumer).await;
    assert_eq!((&again.message().body[..], again.info().failures), (&b"retried"[..], 1));
    assert!(transport.health().is_ready());
    database.delete().await;
}
