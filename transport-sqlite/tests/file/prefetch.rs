//! The prefetch that grows with fast handlers.

use std::time::Duration;

use postrider_core::{Consumer, ConsumerOptions, Transport};
use postrider_transport_sqlite::Sqlite;
use tokio::time::{sleep, timeout};

use crate::support::{TIMEOUT, consume, next, open, publish, send};

const MESSAGES: u64 = 1_000;
const PREFETCH: u64 = 4;

/// Returns a consumer that holds more than its prefetch, and the number of messages that it has acknowledged.
async fn fast_consumer(transport: &Sqlite) -> (Consumer, u64) {
    for number in 0..MESSAGES - 1 {
        drop(send(transport, number.to_string()).await);
    }
    publish(transport, (MESSAGES - 1).to_string()).await;
    let options = ConsumerOptions::default().with_prefetch(PREFETCH as u16).with_max_prefetch(100);
    let (mut fast, mut handled) = (transport.consumer("jobs", options).await.unwrap(), 0);
    while transport.health().consumers[0].buffered <= PREFETCH {
        next(&mut fast).await.ack();
        handled += 1;
    }
    (fast, handled)
}

async fn wait_for_counts(transport: &Sqlite, ready: u64, unsettled: u64) {
    let counts = async || {
        let info = transport.queue_info("jobs").await.unwrap().unwrap();
        (info.ready, info.unsettled.unwrap())
    };
    let reached = async {
        while counts().await != (ready, unsettled) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(TIMEOUT, reached).await.is_ok(), "{:?}", counts().await);
}

/// Expects the remaining messages in order, and as first attempts.
async fn drain(transport: &Sqlite, first: u64) {
    let mut other = consume(transport).await;
    for number in first..MESSAGES {
        let delivery = next(&mut other).await;
        assert_eq!(delivery.message().body, number.to_string());
        assert_eq!(delivery.info().attempt, 1, "{number}");
        delivery.ack();
    }
}

#[tokio::test]
async fn a_consumer_that_slows_down_puts_its_surplus_back_unmarked() {
    let folder = tempfile::tempdir().unwrap();
    let transport = open(&folder.path().join("shop.db")).await;
    let (mut fast, handled) = fast_consumer(&transport).await;
    wait_for_counts(&transport, MESSAGES - handled - PREFETCH, PREFETCH).await;
    drain(&transport, handled + PREFETCH).await;
    assert_eq!(next(&mut fast).await.message().body, handled.to_string());
}

#[tokio::test]
async fn a_consumer_that_ends_returns_all_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let transport = open(&folder.path().join("shop.db")).await;
    let (fast, handled) = fast_consumer(&transport).await;
    drop(fast);
    wait_for_counts(&transport, MESSAGES - handled, 0).await;
    drain(&transport, handled).await;
}
