use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use postrider_core::{Consumer, ConsumerOptions, Queue, Transport};
use postrider_testkit::wait::eventually;
use postrider_transport_nats::Nats;

use crate::support::{consume, next, publish, request, start, stream_config, take, to};

const MESSAGES: usize = 1_000;

/// Returns a consumer whose prefetch has grown and then shrunk to 4, and the messages that it has handled.
async fn slowed_down(transport: &Nats) -> (Consumer, HashSet<Bytes>) {
    join_all((0..MESSAGES).map(|it| publish(transport, to("q", it.to_string())))).await;
    let options = ConsumerOptions::default().with_prefetch(4).with_max_prefetch(100);
    let (mut consumer, mut seen) =
        (transport.consumer("q", options).await.unwrap(), HashSet::new());
    let buffered = || transport.health().consumers[0].buffered;
    while buffered() <= 8 {
        assert!(seen.insert(take(&mut consumer).await));
    }
    eventually(buffered, |it| *it == 4).await;
    (consumer, seen)
}

async fn take_first_attempts(consumer: &mut Consumer, seen: &mut HashSet<Bytes>, total: usize) {
    while seen.len() < total {
        let delivery = next(consumer).await;
        assert_eq!((delivery.info().attempt, delivery.info().failures), (1, 0));
        assert!(seen.insert(delivery.message().body.clone()));
        delivery.ack();
    }
}

#[tokio::test]
async fn a_prefetch_grows_and_its_surplus_returns_without_an_attempt() {
    let (_server, transport) = start("", &[Queue::durable("q")]).await;
    let (mut slow, mut seen) = slowed_down(&transport).await;
    take_first_attempts(&mut consume(&transport, "q").await, &mut seen, MESSAGES - 4).await;
    take_first_attempts(&mut slow, &mut seen, MESSAGES).await;
}

#[tokio::test]
async fn a_surplus_stays_if_its_counts_cannot_be_stored() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    let mut config = stream_config(&server, "postrider_returns").await;
    config["max_msg_size"] = 1.into();
    request(&server, "$JS.API.STREAM.UPDATE.postrider_returns", config.to_string()).await;
    let (mut slow, mut seen) = slowed_down(&transport).await;
    take_first_attempts(&mut slow, &mut seen, MESSAGES).await;
}
