//! Delayed messages for destinations of each kind.

use std::collections::HashMap;

use postrider::core::{
    Address, Binding, ErrorKind, Exchange, HeaderValue, Overflow, Queue, Topology,
};
use serde_json::json;

use crate::{
    support::{SECOND, consume, delayed, next, publish, until},
    virtual_host::{VirtualHost, on_both},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_full_destination_loses_nothing_and_holds_up_no_other() {
    on_both(async |host| {
        let transport = host.connect().await;
        let mut healthy = consume(&transport, Queue::durable("healthy")).await;
        let full = Queue::classic("full").with_max_length(1).with_overflow(Overflow::RejectPublish);
        let topology = Topology::new()
            .queue(full)
            .exchange(Exchange::direct("events"))
            .bind(Binding::queue("events", "healthy", "bound"));
        transport.declare(&topology).await.unwrap();
        for stuck in [
            Address::queue("missing"),
            Address::queue("full"),
            Address::exchange("events", "unbound"),
        ] {
            publish(&transport, vec![delayed(stuck, SECOND); 100]).await.unwrap();
        }
        for address in [Address::queue("healthy"), Address::exchange("events", "bound")] {
            publish(&transport, vec![delayed(address.clone(), SECOND)]).await.unwrap();
            let delivery = next(&mut healthy).await;
            assert_eq!(*delivery.address(), address);
            assert!(delivery.message().headers.is_empty(), "{delivery:?}");
            delivery.ack();
        }
        until(async || host.delayed_messages() == 299).await;
        assert!(host.delay_queues().iter().all(|queue| queue["arguments"]["x-expires"].is_null()));

        let mut missing = consume(&transport, Queue::durable("missing")).await;
        // A new policy makes the broker try again at once.
        host.set_policy("^postrider", &json!({ "delivery-limit": 10 }));
        for _ in 0..100 {
            next(&mut missing).await.ack();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_reports_a_deleted_exit_queue_and_recovers_its_later_messages() {
    on_both(async |host| {
        let (transport, publishing) = (host.connect().await, host.connect().await);
        let mut healthy = consume(&transport, Queue::durable("healthy")).await;
        let mut orders = consume(&publishing, Queue::durable("orders")).await;
        let to = |queue, count| vec![delayed(Address::queue(queue), SECOND / 8); count];
        publish(&publishing, [to("orders", 1), to("retired", 1)].concat()).await.unwrap();
        let failed = next(&mut orders).await;
        drop(orders);
        let exits = ["orders", "retired"].map(|it| format!("postrider.delay.queue.{it}.due"));
        for exit in exits.clone() {
            transport.remove(&Topology::new().queue(Queue::durable(exit))).await.unwrap();
        }
        let mut later = [to("retired", 150), to("orders", 100), to("healthy", 1)].concat();
        for (number, envelope) in later.iter_mut().enumerate() {
            envelope.message.body = number.to_string().into();
        }
        publish(&publishing, later).await.unwrap();
        failed.retry(SECOND / 8);
        publishing.close(30 * SECOND).await.unwrap();
        next(&mut healthy).await.ack();

        let mut orders = consume(&transport, Queue::durable("orders")).await;
        // By body, because each step of a delay may duplicate a message.
        let mut failures = HashMap::new();
        while failures.len() < 101 {
            let delivery =
                tokio::time::timeout(90 * SECOND, orders.recv()).await.unwrap().unwrap().unwrap();
            assert!(delivery.message().headers.is_empty(), "{delivery:?}");
            assert_eq!(delivery.envelope().address, Address::queue("orders"));
            failures.insert(delivery.message().body.clone(), delivery.info().failures);
            delivery.ack();
        }
        assert_eq!(failures.values().sum::<u32>(), 1, "{failures:?}");
        assert_eq!(transport.health().vanished, exits);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclusive_destination_leaves_no_lasting_queues() {
    on_both(async |host| {
        let (owner, other) = (host.connect().await, host.connect().await);
        let mut replies = consume(&owner, Queue::exclusive("replies")).await;
        publish(&other, vec![delayed(Address::queue("replies"), SECOND / 2)]).await.unwrap();
        next(&mut replies).await.retry(SECOND / 4);
        assert_eq!(next(&mut replies).await.info().failures, 1);
        let queues = host.delay_queues();
        assert_eq!(queues.len(), 2);
        assert!(queues.iter().all(|queue| queue["arguments"]["x-expires"].is_u64()), "{queues:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refuses_further_queues_that_would_receive_the_message_at_once() {
    let host = VirtualHost::new("", "amqp");
    let mut envelope = delayed(Address::queue("orders"), SECOND);
    envelope.message.headers.set("CC", vec![HeaderValue::from("audit")]);
    let error = publish(&host.connect().await, vec![envelope]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_can_wait_for_a_year() {
    on_both(async |host| {
        let (transport, year) = (host.connect().await, 366 * 86_400 * SECOND);
        publish(&transport, vec![delayed(Address::queue("q"), year)]).await.unwrap();
        until(async || host.delayed_messages() == 1).await;
        let holder = host.delay_queues().into_iter().find(|queue| queue["messages"] == 1).unwrap();
        assert_eq!(holder["arguments"]["x-message-ttl"], 125_u64 << 27);
        let refused = publish(&transport, vec![delayed(Address::queue("q"), year + SECOND)]).await;
        assert!(refused.unwrap_err().to_string().contains("366 days"));
    })
    .await;
}

/// A message must not wait for one of another priority that entered its queue later.
async fn priorities_keep_their_times(host: &VirtualHost) {
    let transport = host.connect().await;
    let mut consumer = consume(&transport, Queue::classic("q")).await;
    let with_priority = |priority| {
        let mut envelope = delayed(Address::queue("q"), 4 * SECOND);
        envelope.message.priority = Some(priority);
        vec![envelope]
    };
    publish(&transport, with_priority(1)).await.unwrap();
    tokio::time::sleep(3 * SECOND).await;
    publish(&transport, with_priority(9)).await.unwrap();
    for priority in [1, 9] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.message().priority, Some(priority));
        delivery.ack();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_priority_does_not_prolong_a_delay() {
    on_both(priorities_keep_their_times).await;
}

mod tag_rabbitmq_4_0 {
    #[tokio::test(flavor = "multi_thread")]
    async fn a_higher_priority_does_not_prolong_a_delay() {
        super::priorities_keep_their_times(&super::VirtualHost::new("_40", "amqp")).await;
    }
}
