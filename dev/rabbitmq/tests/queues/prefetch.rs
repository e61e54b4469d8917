//! A prefetch that follows the speed of the handlers.

use std::collections::HashSet;

use postrider::core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology};

use crate::{
    support::{next, publish, soon, until},
    virtual_host::on_both,
};

const PREFETCH: u16 = 1;
const BACKLOG: usize = 200;

#[tokio::test(flavor = "multi_thread")]
async fn grows_with_a_fast_consumer_and_returns_what_a_slow_one_would_hoard() {
    on_both(async |host| {
        let transport = host.connect().await;
        transport.declare(&Topology::new().queue(Queue::durable("q"))).await.unwrap();
        let options = ConsumerOptions::default().with_prefetch(PREFETCH).with_max_prefetch(64);
        let mut consumer = transport.consumer("q", options).await.unwrap();
        let unread = || transport.health().consumers[0].buffered;
        let (mut open, mut numbers) = (HashSet::new(), 0_u32..);
        soon(async {
            while unread() < 4 {
                if open.len() < BACKLOG {
                    let bodies: Vec<_> = numbers
                        .by_ref()
                        .take(BACKLOG)
                        .map(|it| it.to_be_bytes().to_vec())
                        .collect();
                    open.extend(bodies.clone());
                    let envelope = |body| Envelope::new(Address::queue("q"), Message::new(body));
                    publish(&transport, bodies.into_iter().map(envelope).collect()).await.unwrap();
                }
                let delivery = next(&mut consumer).await;
                assert!(open.remove(&delivery.message().body[..]));
                delivery.ack();
            }
        })
        .await;

        let slow = next(&mut consumer).await;
        assert!(open.remove(&slow.message().body[..]));
        until(async || {
            let info = transport.queue_info("q").await.unwrap().unwrap();
            info.ready + u64::from(PREFETCH) == open.len() as u64
        })
        .await;
        slow.ack();
        while !open.is_empty() {
            let delivery = next(&mut consumer).await;
            assert!(open.remove(&delivery.message().body[..]));
            assert_eq!(delivery.info().failures, 0);
            delivery.ack();
        }
        until(async || host.list("queues")[0]["messages"] == 0).await;
        // The prefetch may be changing, which needs a second consumer for a moment.
        until(async || transport.queue_info("q").await.unwrap().unwrap().consumers == 1).await;
    })
    .await;
}
