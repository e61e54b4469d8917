//! A message with each property, and messages that consumers have returned to their queues.

use std::{sync::Arc, time::Duration};

use chrono::DateTime;
use postrider::{
    Transport,
    core::{
        Address, Binding, ConsumerOptions, Delivery, Envelope, HeaderValue, Message, PublisherExt,
        PublisherOptions, Queue, Topology,
    },
};
use postrider_compat_jobs::support::{DAY, TIMEOUT};
use tokio::time::timeout;

fn order() -> Envelope {
    let time = |seconds| DateTime::from_timestamp(seconds, 0).unwrap();
    let message = Message::new("7")
        .with_message_id("full")
        .with_correlation_id("correlation")
        .with_causation_id("cause")
        .with_reply_to("replies")
        .with_content_type("text/plain")
        .with_content_encoding("identity")
        .with_app_id("shop")
        .with_type("order")
        .with_key(" quoted ")
        .with_timestamp(time(1_700_000_000))
        .with_deadline(time(4_000_000_000))
        .with_ttl(DAY)
        .with_priority(3)
        .transient()
        .with_header("country", 49)
        .with_header("plain", "text")
        .with_header("values", HeaderValue::List(vec![true.into(), HeaderValue::Null]));
    Envelope::new(Address::exchange("shop.orders", "order.placed"), message)
}

async fn publish(transport: &Arc<dyn Transport>, envelope: Envelope) {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(envelope).await.unwrap();
}

/// Its consumer has ended, so the message is not delivered again.
async fn receive(transport: &Arc<dyn Transport>, queue: &str) -> Delivery {
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut consumer = transport.consumer(queue, options).await.unwrap();
    timeout(TIMEOUT, consumer.recv()).await.expect(queue).unwrap().unwrap()
}

pub(super) async fn write(transport: &Arc<dyn Transport>) {
    publish(transport, order()).await;
    publish(transport, order().after(DAY)).await;
    for queue in ["returning", "rejecting"] {
        publish(transport, Envelope::new(Address::queue(queue), Message::new(queue))).await;
    }
    receive(transport, "returning").await.retry(Duration::ZERO);
    // No queue is bound for its dead letter yet.
    receive(transport, "rejecting").await.reject("no address");
}

pub(super) async fn resume(transport: &Arc<dyn Transport>) {
    // The waiting order, and the delayed one, which only the stored bindings can route.
    for _ in 0..2 {
        let delivery = receive(transport, "orders.ü").await;
        assert_eq!(**delivery.envelope(), order());
        delivery.ack();
    }

    let delivery = receive(transport, "returning").await;
    let info = delivery.info();
    assert_eq!((info.attempt, info.failures, info.first_failed.is_some()), (2, 1, true));
    delivery.ack();

    let dead = Topology::new().queue(Queue::durable("dead"));
    transport.declare(&dead.bind(Binding::queue("direct", "dead", "dead"))).await.unwrap();
    let mut consumer = transport.consumer("rejecting", ConsumerOptions::default()).await.unwrap();
    let delivery = tokio::select! {
        delivery = receive(transport, "dead") => delivery,
        _ = consumer.recv() => panic!("a rejected message was delivered again"),
    };
    assert_eq!(delivery.message().headers.get("postrider-reason"), Some(&"no address".into()));
    delivery.ack();
}
