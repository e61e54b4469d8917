use std::time::Duration;

use bytes::Bytes;
use postrider_core::{
    Address, Binding, Consumer, ConsumerOptions, Delivery, Envelope, Exchange, Message,
    PublisherOptions, Queue, Topology, Transport, Verdict,
};
use postrider_testkit::{
    nats::Server,
    wait::{TIMEOUT, eventually},
};
use postrider_transport_nats::Nats;
use serde_json::Value;
use tokio::time::timeout;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Binds each queue to the exchange `events` by its name, and by `all`.
pub(crate) fn topology(queues: &[Queue]) -> Topology {
    queues.iter().fold(Topology::new().exchange(Exchange::topic("events")), |all, queue| {
        let bind = |key| Binding::queue("events", queue.name.clone(), key);
        all.queue(queue.clone()).bind(bind(queue.name.clone())).bind(bind("all".into()))
    })
}

pub(crate) async fn start(config: &str, queues: &[Queue]) -> (Server, Nats) {
    let server = Server::start(config).await;
    let transport = Nats::connect(&server.url()).await.unwrap();
    transport.declare(&topology(queues)).await.unwrap();
    (server, transport)
}

pub(crate) fn to(queue: &'static str, body: impl Into<Bytes>) -> Envelope {
    Envelope::new(Address::queue(queue), Message::new(body))
}

pub(crate) fn event(key: &'static str, body: impl Into<Bytes>) -> Envelope {
    Envelope::new(Address::exchange("events", key), Message::new(body))
}

pub(crate) async fn verdict(transport: &Nats, envelope: Envelope) -> Verdict {
    transport
        .publisher(PublisherOptions::default())
        .await
        .unwrap()
        .send(envelope)
        .await
        .unwrap()
        .await
}

pub(crate) async fn publish(transport: &Nats, envelope: Envelope) {
    assert_eq!(verdict(transport, envelope).await, Verdict::Accepted);
}

pub(crate) async fn consume(transport: &Nats, queue: &str) -> Consumer {
    transport.consumer(queue, ConsumerOptions::default().with_prefetch(10)).await.unwrap()
}

pub(crate) async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap()
}

/// Acknowledges the next message, and returns its body.
pub(crate) async fn take(consumer: &mut Consumer) -> Bytes {
    let delivery = next(consumer).await;
    let body = delivery.message().body.clone();
    delivery.ack();
    body
}

pub(crate) async fn reports(transport: &Nats, obstacle: &str) {
    eventually(|| transport.health().obstacle.unwrap_or_default(), |it| it.contains(obstacle))
        .await;
}

/// Sends a request as a plain client, and expects success.
pub(crate) async fn request(server: &Server, subject: &str, body: impl Into<Bytes>) -> Value {
    let client = async_nats::connect(server.url()).await.unwrap();
    let answer = client.request(subject.to_owned(), body.into()).await.unwrap();
    let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
    assert!(answer["error"].is_null(), "{answer}");
    answer
}

pub(crate) async fn stream_config(server: &Server, stream: &str) -> Value {
    request(server, &format!("$JS.API.STREAM.INFO.{stream}"), "").await["config"].take()
}

pub(crate) async fn limit_stream(server: &Server, stream: &str, messages: u64) {
    let mut config = stream_config(server, stream).await;
    config["max_msgs"] = messages.into();
    request(server, &format!("$JS.API.STREAM.UPDATE.{stream}"), config.to_string()).await;
}
