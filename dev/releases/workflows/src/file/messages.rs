//! A message with each property, and messages that are held, returned, rejected and expired.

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
    let time = |seconds| DateTime::from_timestamp(seconds, 5).unwrap();
    let values = vec![
        HeaderValue::Bool(true),
        HeaderValue::Int(7),
        HeaderValue::Float(0.5),
        HeaderValue::Bytes(vec![0, 255].into()),
        HeaderValue::Timestamp(time(1_700_000_000)),
        HeaderValue::Map([("null", HeaderValue::Null)].into_iter().collect()),
    ];
    let message = Message::new("7")
        .with_message_id("full")
        .with_correlation_id("correlation")
        .with_causation_id("cause")
        .with_reply_to("replies")
        .with_content_type("text/plain")
        .with_content_encoding("identity")
        .with_app_id("shop")
        .with_type("order")
        .with_key("key")
        .with_timestamp(time(1_700_000_000))
        .with_deadline(time(4_000_000_000))
        .with_ttl(30 * DAY)
        .with_priority(3)
        .transient()
        .with_header("country", 49)
        .with_header("plain", "text")
        .with_header("values", HeaderValue::List(values));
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

/// Returns the message that a consumer holds.
pub(super) async fn write(transport: &Arc<dyn Transport>) -> Delivery {
    publish(transport, order()).await;
    publish(transport, order().after(DAY)).await;
    for queue in ["returning", "rejecting", "held", "limited"] {
        publish(transport, Envelope::new(Address::queue(queue), Message::new(queue))).await;
    }
    receive(transport, "returning").await.retry(Duration::ZERO);
    // No queue is bound for its dead letter yet.
    receive(transport, "rejecting").await.reject("no address");
    transport.flush_pending(TIMEOUT).expect("SQLite can flush").await.unwrap();
    receive(transport, "held").await
}

pub(super) async fn resume_expiring(transport: &Arc<dyn Transport>) {
    // The waiting order, and the delayed one.
    for _ in 0..2 {
        let delivery = receive(transport, "orders.ü").await;
        assert_eq!((&**delivery.envelope(), &delivery.info().malformed), (&order(), &None));
        delivery.ack();
    }

    // Its time to live has ended.
    let delivery = receive(transport, "latest").await;
    assert_eq!(delivery.message().body, "limited");
    delivery.ack();
}

pub(super) async fn resume_lasting(transport: &Arc<dyn Transport>) {
    let delivery = receive(transport, "returning").await;
    let info = delivery.info();
    assert_eq!((info.attempt, info.failures, info.first_failed.is_some()), (2, 1, true));
    delivery.ack();

    let delivery = receive(transport, "held").await;
    assert_eq!((&*delivery.message().body, delivery.info().attempt), (&b"held"[..], 2));
    delivery.ack();

    let dead = Topology::new().queue(Queue::durable("dead"));
    transport.declare(&dead.bind(Binding::queue("direct", "dead", "dead"))).await.unwrap();
    let delivery = receive(transport, "dead").await;
    assert_eq!(delivery.message().headers.get("postrider-reason"), Some(&"no address".into()));
    delivery.ack();
}
