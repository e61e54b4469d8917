use std::collections::HashSet;

use futures_util::future::join_all;
use postrider_core::{ConsumerOptions, Queue, Transport};
use postrider_testkit::wait::eventually;

use crate::support::{consume, next, publish, start, take, to};

#[tokio::test]
async fn a_prefetch_grows_and_its_surplus_returns_without_an_attempt() {
    let (_server, transport) = start("", &[Queue::durable("q")]).await;
    join_all((0..1_000).map(|it| publish(&transport, to("q", it.to_string())))).await;
    let options = ConsumerOptions::default().with_prefetch(4).with_max_prefetch(100);
    let (mut first, mut seen) = (transport.consumer("q", options).await.unwrap(), HashSet::new());
    let buffered = || transport.health().consumers[0].buffered;
    while buffered() <= 8 {
        assert!(seen.insert(take(&mut first).await));
    }
    eventually(buffered, |it| *it == 4).await;

    let mut second = consume(&transport, "q").await;
    while seen.len() < 1_000 {
        let delivery = next(if seen.len() < 996 { &mut second } else { &mut first }).await;
        assert_eq!((delivery.info().attempt, delivery.info().failures), (1, 0));
        assert!(seen.insert(delivery.message().body.clone()));
        delivery.ack();
    }
}
