use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::BoxStream};
use postrider_core::{
    Address, Binding, Consumer, ConsumerOptions, Delivery, Envelope, ErrorKind, Exchange, Message,
    PublisherOptions, Queue, Topology, Transport, TransportEvent, Verdict,
};
use postrider_testkit::{
    nats::Server,
    proxy::FaultProxy,
    wait::{TIMEOUT, eventually, eventually_async},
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

pub(crate) async fn edit_stream(server: &Server, stream: &str, setting: &str, value: Value) {
    let mut config = stream_config(server, stream).await;
    config[setting] = value;
    request(server, &format!("$JS.API.STREAM.UPDATE.{stream}"), config.to_string()).await;
}

pub(crate) async fn limit_stream(server: &Server, stream: &str, messages: u64) {
    edit_stream(server, stream, "max_msgs", messages.into()).await;
}

pub(crate) async fn create_stream(server: &Server, config: &Value) {
    request(
        server,
        &format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().unwrap()),
        config.to_string(),
    )
    .await;
}

/// Waits until all messages of a queue are acknowledged.
pub(crate) async fn empties(transport: &Nats, queue: &str) {
    let count = async || {
        transport.queue_info(queue).await.ok().flatten().map(|it| (it.ready, it.unsettled))
    };
    eventually_async(count, |it| *it == Some((0, Some(0)))).await;
}

pub(crate) async fn through_proxy(server: &Server, query: &str) -> (FaultProxy, Nats) {
    let proxy = FaultProxy::start(server.address()).await.unwrap();
    let transport = Nats::connect(&format!("nats://{}{query}", proxy.address())).await.unwrap();
    (proxy, transport)
}

/// Returns the causes of the lost connections among the events so far.
pub(crate) fn losses(events: &mut BoxStream<'static, TransportEvent>) -> Vec<String> {
    let events = std::iter::from_fn(|| events.next().now_or_never().flatten());
    events
        .filter_map(|it| if let TransportEvent::Lost { cause } = it { Some(cause) } else { None })
        .collect()
}

pub(crate) fn account(settings: &str) -> String {
    format!("accounts {{ shop {{ {settings}, users: [{{ user: ann }}] }} }}\nno_auth_user: ann")
}

pub(crate) async fn works(url: &str) -> Nats {
    let transport = Nats::connect(url).await.unwrap();
    transport.declare(&topology(&[Queue::durable("q")])).await.unwrap();
    publish(&transport, event("q", "hello")).await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "hello");
    transport
}

pub(crate) async fn is_refused(url: &str, kind: ErrorKind, cause: &str) {
    let error = Nats::connect(url).await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(error.kind() == kind && text.contains(cause) && !text.contains("s3cret"), "{text}");
}
