//! Behaviour that is specific to RabbitMQ over AMQP 0.9.1.

mod logs;

use std::{env, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Envelope, ErrorKind, Message, PublisherExt,
    PublisherOptions, Queue, Topology, Transport, TransportEvent,
};
use postrider_testkit::rabbitmq::Management;
use postrider_transport_amqp091::{Amqp091, AmqpTransport, Options};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);

fn variable(name: &str) -> String {
    env::var(name)
        .unwrap_or_else(|_| panic!("{name} is not set; run eval \"$(scripts/brokers up --all)\""))
}

async fn connect() -> AmqpTransport {
    Amqp091::connect(&variable("POSTRIDER_AMQP_URL")).await.unwrap()
}

fn url_with(credentials: &str, path: &str) -> String {
    let url = variable("POSTRIDER_AMQP_URL");
    let (_, host) = url.rsplit_once('@').expect("a URL with credentials");
    format!("amqp://{credentials}@{}{path}", host.split('/').next().unwrap())
}

async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn reports_refused_connections_without_the_password() {
    for (url, kind) in [
        (url_with("guest:s3cret", ""), ErrorKind::Unauthorized),
        (url_with("guest:guest", "/missing"), ErrorKind::NotFound),
        ("amqp://guest:s3cret@127.0.0.1:1".to_owned(), ErrorKind::Unavailable),
        ("http://guest:s3cret@127.0.0.1".to_owned(), ErrorKind::Invalid),
    ] {
        let options = Options::default().with_connect_timeout(Duration::from_secs(20));
        let error = Amqp091::connect_with(&url, options).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error:?}");
        assert!(!format!("{error} {error:?}").contains("s3cret"), "{error:?}");
    }
}

#[tokio::test]
async fn shows_the_url_without_the_password() {
    let transport = Amqp091::connect(&url_with("guest:guest", "")).await.unwrap();
    assert!(!transport.url().contains(":guest"), "{}", transport.url());
    assert!(!format!("{transport:?}").contains(":guest"));
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn rejects_unsupported_options() {
    let transport = connect().await;
    let name = format!("test-unsupported-{}", transport.env().new_id());
    let topology = Topology::new().queue(Queue::durable(name.clone()));
    transport.declare(&topology).await.unwrap();
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let message = Message::new("x").with_ttl(Duration::from_secs(9));
    let delayed =
        Envelope::new(Address::queue(name.clone()), message).after(Duration::from_secs(1));
    let error = publisher.publish(delayed).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    // Quorum queues have no exclusive consumers.
    let exclusive = ConsumerOptions::default().exclusive();
    let error = transport.consumer(&name, exclusive).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    transport.remove(&topology).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn applies_the_retry_delay_after_a_crash() {
    let delay = Duration::from_secs(2);
    let crashing = connect().await;
    let name = format!("test-retry-delay-{}", crashing.env().new_id());
    let topology =
        Topology::new().queue(Queue::durable(name.clone()).with_retry_delay(delay, delay));
    crashing.declare(&topology).await.unwrap();
    let publisher = crashing.publisher(PublisherOptions::default()).await.unwrap();
    let envelope = Envelope::new(Address::queue(name.clone()), Message::new("x"));
    publisher.publish(envelope).await.unwrap();
    let mut consumer = crashing.consumer(&name, ConsumerOptions::default()).await.unwrap();
    let unsettled = next(&mut consumer).await;
    let start = crashing.env().now();
    crashing.close(Duration::ZERO).await.expect_err("one delivery is unsettled");
    drop(unsettled);

    let transport = connect().await;
    let mut consumer = transport.consumer(&name, ConsumerOptions::default()).await.unwrap();
    let redelivered = next(&mut consumer).await;
    assert_eq!(redelivered.info().failures, 1, "{:?}", redelivered.info());
    assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
    redelivered.ack();
    transport.remove(&topology).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn reports_a_different_retry_delay_by_the_name_of_the_option() {
    let transport = connect().await;
    let name = format!("test-mismatch-{}", transport.env().new_id());
    let delay = Duration::from_secs(2);
    let topology =
        Topology::new().queue(Queue::durable(name.clone()).with_retry_delay(delay, delay));
    transport.declare(&topology).await.unwrap();
    let other = Topology::new().queue(Queue::durable(name));
    let error = transport.declare(&other).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Mismatch, "{error}");
    assert!(error.to_string().contains("retry_delay"), "{error}");
    transport.remove(&topology).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn resumes_after_the_consumer_timeout() {
    let transport = connect().await;
    let name = format!("test-consumer-timeout-{}", transport.env().new_id());
    let arguments = serde_json::json!({ "x-queue-type": "quorum", "x-consumer-timeout": 1000 });
    let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
    management.declare_queue(&name, arguments).await.unwrap();
    let mut events = transport.events();
    let mut consumer = transport.consumer(&name, ConsumerOptions::default()).await.unwrap();
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let envelope = Envelope::new(Address::queue(name.clone()), Message::new("x"));
    publisher.publish(envelope.clone()).await.unwrap();
    let unsettled = next(&mut consumer).await;
    // The consumer is cancelled and attached again.
    let redelivered = next(&mut consumer).await;
    assert!(redelivered.info().redelivered, "{:?}", redelivered.info());
    assert!(unsettled.is_revoked() && !redelivered.is_revoked());
    redelivered.ack();
    unsettled.ack();
    let event = timeout(TIMEOUT, events.next()).await.unwrap().unwrap();
    assert_eq!(event, TransportEvent::StaleSettlement { queue: name.clone() });
    publisher.publish(envelope).await.unwrap();
    next(&mut consumer).await.ack();
    transport.remove(&Topology::new().queue(Queue::durable(name))).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}
