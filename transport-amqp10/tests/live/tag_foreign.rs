//! Other brokers: RabbitMQ 3.10 with its AMQP 1.0 plugin, and the example broker of Qpid Proton.
//!
//! `scripts/brokers up --foreign` starts them.

mod patterns;

use std::{env, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::join_all};
use postrider_core::{
    Address, Binding, Capabilities, Consumer, ConsumerOptions, DeadLetter, Delivery, Env, Envelope,
    ErrorKind, Exchange, Message, Publisher, PublisherExt, PublisherOptions, Queue, StreamStart,
    Topology, Transport, TransportEvent, Verdict,
};
use postrider_testkit::proxy::{Direction, FaultProxy};
use postrider_transport_amqp10::{Amqp10, AmqpTransport, Broker, Options, Profile};
use postrider_transport_amqp091::Amqp091;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| {
        panic!("{name} is not set; run eval \"$(scripts/brokers up --foreign)\"")
    })
}

fn rabbitmq3() -> String {
    variable("POSTRIDER_AMQP10_URL_310")
}

fn proton() -> String {
    variable("POSTRIDER_PROTON_URL")
}

async fn connect(url: &str) -> AmqpTransport {
    connect_to(url, Profile::default()).await
}

async fn connect_to(url: &str, profile: Profile) -> AmqpTransport {
    Amqp10::connect_to(url, profile, Options::default()).await.unwrap()
}

async fn provision(topology: &Topology) -> AmqpTransport {
    let operator = Amqp091::connect(&variable("POSTRIDER_AMQP_URL_310")).await.unwrap();
    operator.declare(topology).await.unwrap();
    operator
}

fn unique(name: &str) -> String {
    format!("test-{name}-{}", Env::system().new_id())
}

async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap()
}

async fn publisher(transport: &AmqpTransport) -> Arc<dyn Publisher> {
    transport.publisher(PublisherOptions::default()).await.unwrap()
}

/// Retries once, because RabbitMQ 3.10.8 breaks the connection of one in some thousand links (`internal error in
/// channel … noproc` in its log).
async fn consumer(transport: &AmqpTransport, queue: &str) -> Consumer {
    let consume = || transport.consumer(queue, ConsumerOptions::default());
    match consume().await {
        Err(error) if error.is_retryable() => consume().await.unwrap(),
        consumer => consumer.unwrap(),
    }
}

fn to(queue: &str, body: impl Into<Bytes>) -> Envelope {
    Envelope::new(Address::queue(queue.to_owned()), Message::new(body))
}

async fn assert_preserves_messages(transport: &AmqpTransport, queue: &str) {
    let message = Message::new("body")
        .with_message_id("id-1")
        .with_correlation_id("correlation-1")
        .with_content_type("application/json")
        .with_type("order.new")
        .with_key("key-1")
        .with_causation_id("cause-1")
        .with_priority(3)
        .with_header("text", "a")
        .with_header("number", 7)
        .with_header("flag", true)
        .with_header("float", 0.5);
    let mut consumer = consumer(transport, queue).await;
    let envelope = Envelope::new(Address::queue(queue.to_owned()), message.clone());
    publisher(transport).await.publish(envelope).await.unwrap();
    let delivery = next(&mut consumer).await;
    assert_eq!(delivery.message(), &message);
    assert_eq!((delivery.info().attempt, delivery.info().failures), (1, 0));
    assert_eq!(delivery.address(), &Address::queue(queue.to_owned()));
    delivery.ack();
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn rabbitmq3_preserves_messages() {
    let queue = unique("preserve/é");
    let topology = Topology::new().queue(Queue::classic(queue.clone()));
    let operator = provision(&topology).await;
    assert_preserves_messages(&connect(&rabbitmq3()).await, &queue).await;
    operator.remove(&topology).await.unwrap();
}

#[tokio::test]
async fn proton_preserves_messages() {
    assert_preserves_messages(&connect(&proton()).await, &unique("preserve")).await;
}

#[tokio::test]
async fn uses_the_queue_address_of_the_profile() {
    let profile = Profile::default().with_queue_address("queue://{queue}?x=1");
    assert_preserves_messages(&connect_to(&proton(), profile).await, &unique("profile")).await;
}

/// Publishes to many queues, and checks that each receives its messages once and in order.
async fn assert_publishes_to_many_queues(transport: &AmqpTransport, queues: &[String]) {
    const MESSAGES: u32 = 40;
    const BATCH: u32 = 20;
    let publisher = publisher(transport).await;
    let mut confirms = Vec::new();
    for first in (0..MESSAGES).step_by(BATCH as usize) {
        for queue in queues {
            for number in first..first + BATCH {
                confirms.push(publisher.send(to(queue, number.to_string())).await.unwrap());
            }
        }
    }
    for verdict in timeout(TIMEOUT, join_all(confirms)).await.unwrap() {
        assert_eq!(verdict, Verdict::Accepted);
    }
    for queue in queues {
        let mut consumer = consumer(transport, queue).await;
        for number in 0..MESSAGES {
            let delivery = next(&mut consumer).await;
            assert_eq!(delivery.message().body, number.to_string(), "{queue}");
            delivery.ack();
        }
    }
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn rabbitmq3_accepts_messages_to_many_queues() {
    let queues: Vec<_> = (0..20).map(|number| unique(&format!("many-{number}"))).collect();
    let topology = queues
        .iter()
        .fold(Topology::new(), |topology, queue| topology.queue(Queue::classic(queue.clone())));
    let operator = provision(&topology).await;
    assert_publishes_to_many_queues(&connect(&rabbitmq3()).await, &queues).await;
    operator.remove(&topology).await.unwrap();
}

/// A publisher keeps 64 links, so some are replaced.
#[tokio::test]
async fn proton_accepts_messages_to_many_queues() {
    let queues: Vec<_> = (0..66).map(|number| unique(&format!("many-{number}"))).collect();
    assert_publishes_to_many_queues(&connect(&proton()).await, &queues).await;
}

#[tokio::test]
async fn rejects_unsupported_operations() {
    for url in [rabbitmq3(), proton()] {
        let transport = connect(&url).await;
        assert_eq!(transport.capabilities(), &Capabilities::minimal());
        let topology = Topology::new().queue(Queue::classic("some"));
        let from_first = ConsumerOptions::default().starting_at(StreamStart::First);
        let delayed = to("some", "later").after(Duration::from_secs(1));
        for error in [
            transport.declare(&topology).await.unwrap_err(),
            transport.plan(&topology).await.unwrap_err(),
            transport.remove(&topology).await.unwrap_err(),
            transport.queue_info("some").await.unwrap_err(),
            transport.purge("some").await.unwrap_err(),
            transport.consumer("some", from_first).await.unwrap_err(),
            publisher(&transport).await.send(delayed).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        }
        let profile = Profile::default().with_broker(Broker::RabbitMq);
        let error = Amqp10::connect_to(&url, profile, Options::default()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        assert!(error.message().contains("not RabbitMQ 4"), "{error}");
    }
}

#[tokio::test]
async fn checks_provisioned_topology() {
    let (queue, exchange) = (unique("provisioned"), unique("provisioned"));
    let topology = Topology::new()
        .exchange(Exchange::topic(exchange.clone()))
        .queue(Queue::durable(queue.clone()))
        .bind(Binding::queue(exchange.clone(), queue.clone(), "a.*"));
    let operator = provision(&topology).await;
    let transport = connect(&format!("{}?topology=provisioned", rabbitmq3())).await;
    transport.declare(&topology).await.unwrap();
    assert!(transport.plan(&topology).await.unwrap().differences().next().is_none());
    let missing = unique("missing");
    for topology in [
        Topology::new().queue(Queue::durable(missing.clone())),
        Topology::new().exchange(Exchange::topic(missing.clone())),
    ] {
        let error = transport.declare(&topology).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        assert!(error.to_string().contains(&missing), "{error}");
    }
    let exclusive = Topology::new().queue(Queue::exclusive(missing));
    assert_eq!(transport.declare(&exclusive).await.unwrap_err().kind(), ErrorKind::Unsupported);
    operator.remove(&topology).await.unwrap();

    // Proton creates queues on demand.
    let transport = connect_to(&proton(), Profile::default().provisioned()).await;
    transport.declare(&topology).await.unwrap();
}

#[tokio::test]
async fn rabbitmq3_routes_by_exchange_and_key() {
    let (queue, exchange) = (unique("routed"), unique("routing"));
    let topology = Topology::new()
        .exchange(Exchange::topic(exchange.clone()))
        .queue(Queue::classic(queue.clone()))
        .bind(Binding::queue(exchange.clone(), queue.clone(), "order.*"));
    let operator = provision(&topology).await;
    let transport = connect(&rabbitmq3()).await;
    let mut consumer = consumer(&transport, &queue).await;
    let publisher = publisher(&transport).await;
    let publish = async |exchange: &str, key: &'static str| {
        let address = Address::exchange(exchange.to_owned(), key);
        publisher.send(Envelope::new(address, Message::new(key))).await.unwrap().await
    };
    assert_eq!(publish(&exchange, "order.new").await, Verdict::Accepted);
    // The plugin does not report unroutable messages.
    assert_eq!(publish(&exchange, "invoice.new").await, Verdict::Accepted);
    let verdict = publish(&unique("missing"), "order.new").await;
    assert!(matches!(&verdict, Verdict::Rejected(why) if why.contains("missing")), "{verdict:?}");
    assert_eq!(publish(&exchange, "order.old").await, Verdict::Accepted);
    for key in ["order.new", "order.old"] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.message().body, key);
        delivery.ack();
    }
    operator.remove(&topology).await.unwrap();
}

#[tokio::test]
async fn rabbitmq3_reports_missing_queues() {
    let queue = unique("existing");
    let topology = Topology::new().queue(Queue::classic(queue.clone()));
    let operator = provision(&topology).await;
    let transport = connect(&rabbitmq3()).await;
    let missing = unique("missing");
    let error = transport.consumer(&missing, ConsumerOptions::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert!(error.to_string().contains(&missing), "{error}");
    let publisher = publisher(&transport).await;
    for _ in 0..3 {
        let confirm = publisher.send(to(&missing, "lost")).await.unwrap();
        let verdict = timeout(TIMEOUT, confirm).await.unwrap();
        assert_eq!(verdict, Verdict::Unroutable);
        publisher.publish(to(&queue, "found")).await.unwrap();
    }
    let created = Topology::new().queue(Queue::classic(missing.clone()));
    operator.declare(&created).await.unwrap();
    publisher.publish(to(&missing, "found")).await.unwrap();
    operator.remove(&created).await.unwrap();
    operator.remove(&topology).await.unwrap();
}

#[tokio::test]
async fn rabbitmq3_supports_all_settlements() {
    let (queue, dead) = (unique("settled"), unique("dead"));
    let dead_letter = DeadLetter::to("").with_routing_key(dead.clone());
    let topology = Topology::new()
        .queue(Queue::classic(queue.clone()).with_dead_letter(dead_letter))
        .queue(Queue::classic(dead.clone()));
    let operator = provision(&topology).await;
    let transport = connect(&rabbitmq3()).await;
    let mut deliveries = consumer(&transport, &queue).await;
    publisher(&transport).await.publish(to(&queue, "once")).await.unwrap();

    next(&mut deliveries).await.release();
    let redelivered = next(&mut deliveries).await;
    let info = redelivered.info();
    assert!(info.redelivered && info.attempt > 1, "{info:?}");
    redelivered.retry(Duration::ZERO);
    let start = transport.env().now();
    let delay = Duration::from_millis(700);
    next(&mut deliveries).await.retry(delay);
    let redelivered = next(&mut deliveries).await;
    assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
    redelivered.reject("invalid");
    let mut dead_letters = consumer(&transport, &dead).await;
    let dead_letter = next(&mut dead_letters).await;
    assert_eq!(dead_letter.message().body, "once");
    dead_letter.ack();
    transport.close(TIMEOUT).await.unwrap();
    for queue in [&queue, &dead] {
        assert_eq!(operator.queue_info(queue).await.unwrap().unwrap().ready, 0, "{queue}");
    }
    operator.remove(&topology).await.unwrap();
}

async fn start_proxy(url: &str) -> (FaultProxy, String) {
    let (prefix, rest) = match url.rsplit_once('@') {
        Some((user, rest)) => (format!("{user}@"), rest),
        None => ("amqp10://".to_owned(), url.strip_prefix("amqp10://").unwrap()),
    };
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
    let server: SocketAddr = address.parse().unwrap();
    let proxy = FaultProxy::start(server).await.unwrap();
    let url = format!("{prefix}{}?{query}", proxy.address());
    (proxy, url)
}

async fn assert_reconnects(url: &str, queue: &str, redelivers: bool) {
    let (proxy, url) = start_proxy(url).await;
    let transport = connect(&url).await;
    let mut events = transport.events();
    let mut deliveries = consumer(&transport, queue).await;
    let publisher = publisher(&transport).await;
    publisher.publish(to(queue, "unsettled")).await.unwrap();
    let unsettled = next(&mut deliveries).await;
    proxy.reset();
    let restored =
        async { while !matches!(events.next().await.unwrap(), TransportEvent::Restored { .. }) {} };
    timeout(TIMEOUT, restored).await.unwrap();
    unsettled.ack();
    publisher.publish(to(queue, "after")).await.unwrap();
    if redelivers {
        let redelivered = next(&mut deliveries).await;
        assert_eq!(redelivered.message().body, "unsettled");
        assert!(redelivered.info().redelivered);
        redelivered.ack();
    }
    let after = next(&mut deliveries).await;
    assert_eq!(after.message().body, "after");
    after.ack();
    transport.close(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn reconnects_to_rabbitmq3() {
    let queue = unique("reconnect");
    let topology = Topology::new().queue(Queue::classic(queue.clone()));
    let operator = provision(&topology).await;
    assert_reconnects(&rabbitmq3(), &queue, true).await;
    operator.remove(&topology).await.unwrap();
}

/// Proton settles messages when it sends them, so it does not redeliver.
#[tokio::test]
async fn reconnects_to_proton() {
    assert_reconnects(&proton(), &unique("reconnect"), false).await;
}

/// RabbitMQ 3 ends the session of a refused link, and there are more links than sessions.
#[tokio::test]
async fn a_refused_link_does_not_affect_other_links() {
    let (queue, other) = (unique("refused"), unique("refused"));
    let topology =
        Topology::new().queue(Queue::classic(queue.clone())).queue(Queue::classic(other.clone()));
    let operator = provision(&topology).await;
    let transport = connect(&rabbitmq3()).await;
    let mut events = transport.events();
    let mut others = Vec::new();
    for _ in 0..40 {
        others.push(consumer(&transport, &other).await);
    }
    let mut deliveries = consumer(&transport, &queue).await;
    let publisher = publisher(&transport).await;
    publisher.publish(to(&queue, "unsettled")).await.unwrap();
    let unsettled = next(&mut deliveries).await;
    let missing = unique("missing");
    let error = transport.consumer(&missing, ConsumerOptions::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    for address in [Address::queue(missing.clone()), Address::exchange(missing.clone(), "key")] {
        let envelope = Envelope::new(address, Message::new("lost"));
        let verdict = publisher.send(envelope).await.unwrap().await;
        assert!(matches!(verdict, Verdict::Unroutable | Verdict::Rejected(_)), "{verdict:?}");
    }
    unsettled.ack();
    publisher.publish(to(&queue, "after")).await.unwrap();
    let after = next(&mut deliveries).await;
    assert_eq!(after.message().body, "after");
    after.ack();
    transport.close(TIMEOUT).await.unwrap();
    assert_eq!(operator.queue_info(&queue).await.unwrap().unwrap().ready, 0);
    let events: Vec<_> = std::iter::from_fn(|| events.next().now_or_never().flatten()).collect();
    assert!(events.is_empty(), "{events:?}");
    operator.remove(&topology).await.unwrap();
}

#[tokio::test]
async fn publishes_time_out_if_the_broker_hangs() {
    let queue = unique("hang");
    let topology = Topology::new().queue(Queue::classic(queue.clone()));
    let operator = provision(&topology).await;
    for url in [rabbitmq3(), proton()] {
        let (proxy, url) = start_proxy(&url).await;
        let transport = connect(&url).await;
        let limit = Duration::from_secs(2);
        let options = PublisherOptions::default().with_timeout(limit);
        let publisher = transport.publisher(options).await.unwrap();
        publisher.publish(to(&queue, "before")).await.unwrap();
        proxy.stall(Direction::ToClient);
        let start = transport.env().now();
        let confirm = publisher.send(to(&queue, "lost")).await.unwrap();
        let verdict = timeout(TIMEOUT, confirm).await.unwrap();
        assert!(matches!(verdict, Verdict::Unknown(_)), "{verdict:?}");
        assert!(start.elapsed() >= limit, "{:?}", start.elapsed());
    }
    operator.remove(&topology).await.unwrap();
}
