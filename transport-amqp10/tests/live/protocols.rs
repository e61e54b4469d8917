//! Messages between AMQP 0.9.1 and AMQP 1.0, in both directions, on RabbitMQ 4.3 and 4.0.

use std::{env, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::DateTime;
use postrider_core::{
    Address, Binding, Consumer, ConsumerOptions, DeadLetter, Delivery, Env, Envelope, ErrorKind,
    Exchange, HeaderValue, Headers, Message, PublisherExt, PublisherOptions, Queue, QueueKind,
    Topology, Transport,
};
use postrider_testkit::wait::eventually_async;
use postrider_transport_amqp10::Amqp10;
use postrider_transport_amqp091::Amqp091;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

struct Bridge {
    name: String,
    /// Whether messages are published over AMQP 0.9.1 and consumed over AMQP 1.0.
    to_amqp10: bool,
    publishing: Arc<dyn Transport>,
    consuming: Arc<dyn Transport>,
}

impl fmt::Display for Bridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

fn variable(name: &str) -> String {
    env::var(name)
        .unwrap_or_else(|_| panic!("{name} is not set; run eval \"$(scripts/brokers up --all)\""))
}

/// Runs a test on each broker in both directions.
async fn on_each(test: impl AsyncFn(&Bridge)) {
    for (broker, suffix) in [("4.3", ""), ("4.0", "_40")] {
        if !suffix.is_empty() && env::var_os("POSTRIDER_AMQP_URL_40").is_none() {
            continue;
        }
        let amqp091 = Amqp091::connect(&variable(&format!("POSTRIDER_AMQP_URL{suffix}"))).await;
        let amqp10 = Amqp10::connect(&variable(&format!("POSTRIDER_AMQP10_URL{suffix}"))).await;
        let amqp091: Arc<dyn Transport> = Arc::new(amqp091.unwrap());
        let amqp10: Arc<dyn Transport> = Arc::new(amqp10.unwrap());
        for (direction, to_amqp10, publishing, consuming) in
            [("0.9.1 to 1.0", true, &amqp091, &amqp10), ("1.0 to 0.9.1", false, &amqp10, &amqp091)]
        {
            let bridge = Bridge {
                name: format!("RabbitMQ {broker}, {direction}"),
                to_amqp10,
                publishing: publishing.clone(),
                consuming: consuming.clone(),
            };
            test(&bridge).await;
        }
        amqp091.close(TIMEOUT).await.unwrap();
        amqp10.close(TIMEOUT).await.unwrap();
    }
}

impl Bridge {
    async fn declare(&self, topology: &Topology) {
        self.publishing.declare(topology).await.unwrap();
    }

    /// Runs a test with a quorum queue, then with a classic queue.
    async fn with_queues(&self, test: impl AsyncFn(&str, QueueKind)) {
        for kind in [QueueKind::Quorum, QueueKind::Classic] {
            let name = unique();
            let queue = match kind {
                QueueKind::Quorum => Queue::durable(name.clone()),
                _ => Queue::classic(name.clone()),
            };
            let topology = Topology::new().queue(queue);
            self.declare(&topology).await;
            test(&name, kind).await;
            // RabbitMQ can close the connection of a consumer that is cancelled while its quorum queue is deleted.
            let info = async || self.publishing.queue_info(&name).await.unwrap().unwrap();
            eventually_async(info, |it| it.consumers == 0).await;
            self.publishing.remove(&topology).await.unwrap();
        }
    }

    async fn publish(&self, envelope: Envelope) {
        publish(&*self.publishing, envelope).await;
    }

    async fn consume(&self, queue: &str) -> Consumer {
        consume(&*self.consuming, queue).await
    }
}

async fn publish(transport: &dyn Transport, envelope: Envelope) {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.publish(envelope).await.unwrap();
}

async fn consume(transport: &dyn Transport, queue: &str) -> Consumer {
    transport.consumer(queue, ConsumerOptions::default()).await.unwrap()
}

async fn next(consumer: &mut Consumer) -> Delivery {
    let next = timeout(TIMEOUT, consumer.recv()).await;
    next.unwrap().unwrap().unwrap()
}

async fn take(mut consumer: Consumer) -> Delivery {
    next(&mut consumer).await
}

fn unique() -> String {
    format!("test-protocols-{}", Env::system().new_id())
}

fn to(queue: &str, message: Message) -> Envelope {
    Envelope::new(Address::queue(queue.to_owned()), message)
}

/// A timestamp in whole seconds, the resolution of AMQP 0.9.1.
fn timestamp(seconds: i64) -> HeaderValue {
    HeaderValue::Timestamp(DateTime::from_timestamp(seconds, 0).unwrap_or_default())
}

fn full() -> Message {
    let time = |seconds| DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    Message::new(Bytes::from_static(b"\x00body\xff"))
        .with_message_id("018f6f5e-0000-7000-8000-000000000001")
        .with_correlation_id("correlation with spaces and \u{fc}n\u{ef}code")
        .with_causation_id("018f6f5e-0000-7000-8000-000000000000")
        .with_reply_to("answers/of mine")
        .with_content_type("application/json")
        .with_content_encoding("identity")
        .with_app_id("shop")
        .with_type("order.created")
        .with_timestamp(time(1_767_225_600))
        .with_ttl(Duration::from_millis(600_123))
        .with_priority(7)
        .with_key("customer-7")
        .with_deadline(time(4_102_444_800))
}

/// A message with headers of all types that both protocols support.
fn typed() -> Message {
    Message::new("typed")
        .with_header("bool-true", true)
        .with_header("bool-false", false)
        .with_header("null", HeaderValue::Null)
        .with_header("x-null", HeaderValue::Null)
        .with_header("int", 42)
        .with_header("int-negative", -1)
        .with_header("int-min", i64::MIN)
        .with_header("int-max", i64::MAX)
        .with_header("float", 2.5)
        .with_header("float-negative", -0.0)
        .with_header("float-max", f64::MAX)
        .with_header("text", "plain")
        .with_header("text-empty", "")
        .with_header("text-long", "\u{4e16}".repeat(1_000))
        .with_header("bytes", Bytes::from_static(&[0, 159, 146, 150, 255]))
        .with_header("timestamp", timestamp(1_767_225_600))
        .with_header("Case", "upper")
        .with_header("case", "lower")
}

/// Returns the headers without those that the broker added.
fn published_headers(message: &Message, sent: &Message) -> Vec<(String, HeaderValue)> {
    let is_published = |name: &str| !name.starts_with("x-") || sent.headers.get(name).is_some();
    let headers = message.headers.iter().filter(|(name, _)| is_published(name));
    let mut headers: Vec<_> =
        headers.map(|(name, value)| (name.to_owned(), value.clone())).collect();
    headers.sort_by(|one, other| one.0.cmp(&other.0));
    headers
}

fn without_headers(message: &Message) -> Message {
    let mut bare = message.clone();
    bare.headers = Headers::new();
    bare
}

fn assert_same(got: &Message, sent: &Message, on: &str) {
    assert_eq!(without_headers(got), without_headers(sent), "{on}");
    assert_eq!(published_headers(got, sent), published_headers(sent, sent), "{on}");
}

async fn assert_preserves(bridge: &Bridge, sent: Message) {
    bridge
        .with_queues(async |queue, kind| {
            let mut consumer = bridge.consume(queue).await;
            bridge.publish(to(queue, sent.clone())).await;
            let delivery = next(&mut consumer).await;
            assert_same(delivery.message(), &sent, &format!("{bridge}, {kind:?}"));
            assert_eq!(delivery.address(), &Address::queue(queue.to_owned()), "{bridge}");
            let info = delivery.info();
            assert_eq!((info.attempt, info.failures, info.redelivered), (1, 0, false), "{bridge}");
            delivery.ack();
        })
        .await;
}

#[tokio::test]
async fn preserves_all_properties() {
    on_each(async |bridge| assert_preserves(bridge, full()).await).await;
}

#[tokio::test]
async fn preserves_missing_properties() {
    on_each(async |bridge| assert_preserves(bridge, Message::new("bare")).await).await;
}

#[tokio::test]
async fn preserves_all_header_types() {
    on_each(async |bridge| assert_preserves(bridge, typed()).await).await;
}

/// RabbitMQ does not distinguish them reliably; see `docs/amqp10.md`.
#[tokio::test]
async fn converts_long_text_and_utf8_bytes() {
    let text = "x".repeat(5_000);
    let sent = Message::new("mixed")
        .with_header("long-text", text.clone())
        .with_header("bytes", Bytes::from_static(b"as text"));
    on_each(async |bridge| {
        bridge
            .with_queues(async |queue, _| {
                bridge.publish(to(queue, sent.clone())).await;
                let delivery = take(bridge.consume(queue).await).await;
                let [long, bytes] = ["long-text", "bytes"]
                    .map(|name| delivery.message().headers.get(name).cloned());
                let expected = if bridge.to_amqp10 {
                    let long = Bytes::from(text.clone());
                    (HeaderValue::Bytes(long), HeaderValue::Bytes(Bytes::from_static(b"as text")))
                } else {
                    (HeaderValue::from(text.clone()), HeaderValue::from("as text"))
                };
                assert_eq!((long, bytes), (Some(expected.0), Some(expected.1)), "{bridge}");
                delivery.ack();
            })
            .await;
    })
    .await;
}

/// AMQP 1.0 allows only simple values under these names, and RabbitMQ drops others.
#[tokio::test]
async fn drops_or_rejects_nested_headers_without_prefix() {
    on_each(async |bridge| {
        let topology = Topology::new().queue(Queue::durable(unique()));
        let queue = topology.queues[0].name.to_string();
        bridge.declare(&topology).await;
        let sent = Message::new("nested").with_header("list", vec![HeaderValue::Bool(true)]);
        let publisher = bridge.publishing.publisher(PublisherOptions::default()).await;
        let sent = publisher.unwrap().publish(to(&queue, sent)).await;
        if bridge.to_amqp10 {
            sent.unwrap();
            let delivery = take(bridge.consume(&queue).await).await;
            assert_eq!(delivery.message().headers.get("list"), None, "{bridge}");
            delivery.ack();
        } else {
            assert_eq!(sent.unwrap_err().kind(), ErrorKind::Unsupported, "{bridge}");
        }
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn preserves_large_and_empty_bodies() {
    on_each(async |bridge| {
        assert_preserves(bridge, Message::new(vec![0xa5; 3 << 20])).await;
        assert_preserves(bridge, Message::new("")).await;
    })
    .await;
}

#[tokio::test]
async fn preserves_nested_headers_with_prefix() {
    let inner: Headers = [("a", HeaderValue::Int(-1)), ("b", true.into())].into_iter().collect();
    let sent = Message::new("nested")
        .with_header("x-list", vec![HeaderValue::Bool(true), "two".into(), HeaderValue::Int(3)])
        .with_header("x-map", inner)
        .with_header("x-text", "plain");
    on_each(async |bridge| assert_preserves(bridge, sent.clone()).await).await;
}

#[tokio::test]
async fn preserves_transient_messages() {
    on_each(async |bridge| {
        // In quorum queues, all messages are durable.
        let topology = Topology::new().queue(Queue::classic(unique()));
        let queue = topology.queues[0].name.to_string();
        bridge.declare(&topology).await;
        bridge.publish(to(&queue, full().transient())).await;
        let delivery = take(bridge.consume(&queue).await).await;
        assert_same(delivery.message(), &full().transient(), &bridge.name);
        delivery.ack();
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn preserves_the_address() {
    on_each(async |bridge| {
        let (exchange, queue) = (unique(), unique());
        let topology = Topology::new()
            .exchange(Exchange::topic(exchange.clone()))
            .queue(Queue::durable(queue.clone()))
            .bind(Binding::queue(exchange.clone(), queue.clone(), "a.#"));
        bridge.declare(&topology).await;
        let address = Address::exchange(exchange, "a.b/c \u{e9}");
        bridge.publish(Envelope::new(address.clone(), full())).await;
        let delivery = take(bridge.consume(&queue).await).await;
        assert_eq!(delivery.address(), &address, "{bridge}");
        delivery.ack();
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn delays_messages_between_protocols() {
    const DELAY: Duration = Duration::from_millis(600);
    let mut sent = full().with_header("number", 7);
    // A delayed message cannot have a time to live.
    sent.ttl = None;
    on_each(async |bridge| {
        bridge
            .with_queues(async |queue, kind| {
                let mut consumer = bridge.consume(queue).await;
                let start = bridge.consuming.env().now();
                bridge.publish(to(queue, sent.clone()).after(DELAY)).await;
                let delivery = next(&mut consumer).await;
                let took = bridge.consuming.env().now() - start;
                assert!(took >= DELAY, "{bridge}: after {took:?}");
                let on = format!("{bridge}, {kind:?}");
                assert_same(delivery.message(), &sent, &on);
                let info = delivery.info();
                assert_eq!((info.attempt, info.failures), (1, 0), "{on}");
                assert_eq!(delivery.message().headers.get("x-death"), None, "{on}");
                assert_eq!(delivery.address(), &Address::queue(queue.to_owned()), "{on}");
                delivery.ack();
            })
            .await;
    })
    .await;
}

#[tokio::test]
async fn counts_retries_of_both_protocols() {
    let mut sent = full().with_header("number", 7);
    // Delayed retries remove the time to live.
    sent.ttl = None;
    on_each(async |bridge| {
        let topology = Topology::new().queue(Queue::durable(unique()));
        let queue = topology.queues[0].name.to_string();
        bridge.declare(&topology).await;
        bridge.publish(to(&queue, sent.clone())).await;
        let delays = [Duration::ZERO, Duration::from_millis(300)];
        let sides = [&bridge.consuming, &bridge.publishing];
        let retries = delays.into_iter().flat_map(|delay| sides.map(|side| (delay, side)));
        let mut first_failed = None;
        for (failures, (delay, side)) in (0..).zip(retries) {
            let on = format!("{bridge}, failure {failures}");
            let mut consumer = consume(&**side, &queue).await;
            let delivery = next(&mut consumer).await;
            assert_same(delivery.message(), &sent, &on);
            let info = delivery.info();
            assert_eq!((info.failures, info.attempt), (failures, failures + 1), "{on}");
            assert_eq!(info.redelivered, failures > 0, "{on}");
            // AMQP 0.9.1 only sets the time if the retry has a delay.
            let time = info.first_failed;
            assert!(time.is_some() || failures < 2, "{on}");
            assert!(first_failed.is_none() || first_failed == time, "{on}: {time:?}");
            first_failed = time;
            // Otherwise this consumer might receive the message again.
            drop(consumer);
            delivery.retry(delay);
        }
        let delivery = take(bridge.consume(&queue).await).await;
        assert_same(delivery.message(), &sent, &bridge.name);
        assert_eq!((delivery.info().failures, delivery.info().attempt), (4, 5), "{bridge}");
        assert_eq!(delivery.info().first_failed, first_failed, "{bridge}");
        delivery.ack();
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn preserves_dead_letter_headers() {
    let sent = full().with_header("number", 7);
    // Dead-lettering removes the time to live.
    let mut dead_letter = sent.clone();
    dead_letter.ttl = None;
    on_each(async |bridge| {
        let (name, dead) = (unique(), unique());
        let letter = DeadLetter::to("").with_routing_key(dead.clone());
        let topology = Topology::new()
            .queue(Queue::durable(name.clone()).with_dead_letter(letter))
            .queue(Queue::classic(dead.clone()));
        bridge.declare(&topology).await;
        bridge.publish(to(&name, sent.clone())).await;
        take(bridge.consume(&name).await).await.reject("invalid");
        for side in [&bridge.publishing, &bridge.consuming] {
            let delivery = take(consume(&**side, &dead).await).await;
            assert_same(delivery.message(), &dead_letter, &bridge.name);
            let deaths = delivery.message().headers.get("x-death");
            let deaths = deaths.and_then(HeaderValue::as_list).unwrap_or_default();
            let [HeaderValue::Map(death)] = deaths else { panic!("{bridge}: {deaths:?}") };
            let text = |name: &str| death.get(name).and_then(HeaderValue::as_text);
            assert_eq!(text("queue"), Some(&*name), "{bridge}: {death:?}");
            assert_eq!(text("reason"), Some("rejected"), "{bridge}: {death:?}");
            assert_eq!(text("exchange"), Some(""), "{bridge}: {death:?}");
            assert_eq!(text("original-expiration"), Some("600123"), "{bridge}: {death:?}");
            assert_eq!(death.get("count"), Some(&HeaderValue::Int(1)), "{bridge}: {death:?}");
            let key = HeaderValue::Text(name.clone().into());
            let keys = HeaderValue::List(vec![key]);
            assert_eq!(death.get("routing-keys"), Some(&keys), "{bridge}: {death:?}");
            let time = death.get("time");
            assert!(matches!(time, Some(HeaderValue::Timestamp(_))), "{bridge}: {death:?}");
            for (header, value) in [("queue", &*name), ("reason", "rejected"), ("exchange", "")] {
                for which in ["first", "last"] {
                    let header = format!("x-{which}-death-{header}");
                    let found = delivery.message().headers.get(&header);
                    let found = found.and_then(HeaderValue::as_text);
                    assert_eq!(found, Some(value), "{bridge}: {header}");
                }
            }
            delivery.release();
        }
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn replies_to_requests_of_the_other_protocol() {
    on_each(async |bridge| {
        let requests = Queue::classic(unique());
        let replies = Queue::exclusive(format!("{}/\u{e9} 100%", unique()));
        let (to_server, to_client) = (requests.name.to_string(), replies.name.to_string());
        let topology = Topology::new().queue(requests).queue(replies);
        bridge.declare(&topology).await;
        let mut answers = consume(&*bridge.publishing, &to_client).await;
        let request = Message::new("6 * 7").with_message_id("1").with_reply_to(to_client.clone());
        bridge.publish(to(&to_server, request)).await;

        let request = take(bridge.consume(&to_server).await).await;
        let reply_to = request.message().reply_to.clone().unwrap();
        assert_eq!(reply_to, to_client, "{bridge}");
        let answer = Message::new("42").with_correlation_id("1");
        publish(&*bridge.consuming, to(&reply_to, answer)).await;
        request.ack();

        let answer = next(&mut answers).await;
        assert_eq!(answer.message().body, "42", "{bridge}");
        assert_eq!(answer.message().correlation_id.as_deref(), Some("1"), "{bridge}");
        answer.ack();
        bridge.publishing.remove(&topology).await.unwrap();
    })
    .await;
}
