//! Rules that the behaviour suite does not cover, because not every broker has them.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, Binding, Capabilities, ConsumerOptions, DeadLetter, Delay, Envelope, ErrorKind,
    Exchange, Headers, Message, Overflow, Publisher, PublisherExt, PublisherOptions, Queue,
    Topology, Transport, TransportEvent,
};
use postrider_transport_inmemory::{Broker, InMemory};

async fn publisher(transport: &InMemory) -> Arc<dyn Publisher> {
    transport.publisher(PublisherOptions::default()).await.expect("a publisher")
}

async fn publish(publisher: &dyn Publisher, address: Address, message: Message) {
    publisher.publish(Envelope::new(address, message)).await.expect("stored");
}

fn two_connections() -> (InMemory, InMemory) {
    let broker = Broker::new(postrider_core::Env::simulated(1));
    let connect = || InMemory::connect_to(&broker).expect("a running broker");
    (connect(), connect())
}

#[tokio::test(start_paused = true)]
async fn keeps_messages_retried_with_the_maximum_delay() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    transport.declare(&Topology::new().queue(Queue::durable("q"))).await.expect("declared");
    let publisher = publisher(&transport).await;
    publish(&*publisher, Address::queue("q"), Message::new("x")).await;
    let mut consumer = transport.consumer("q", ConsumerOptions::default()).await.expect("opened");
    consumer.recv().await.expect("open").expect("a delivery").retry(Duration::MAX);
    let info = transport.queue_info("q").await.expect("queue info").expect("the queue exists");
    assert_eq!(info.delayed, Some(1));
    let redelivered = consumer.recv().await.expect("open").expect("a delivery after a year");
    assert_eq!(redelivered.info().attempt, 2);
    redelivered.ack();
}

#[tokio::test(start_paused = true)]
async fn redelivers_messages_of_a_lost_connection_after_the_retry_delay() {
    let delay = Duration::from_secs(5);
    let transport = InMemory::connect("memory://").expect("a runtime");
    let queue = Queue::durable("q").with_retry_delay(delay, delay);
    transport.declare(&Topology::new().queue(queue)).await.expect("declared");
    let publisher = publisher(&transport).await;
    publish(&*publisher, Address::queue("q"), Message::new("x")).await;
    let mut consumer = transport.consumer("q", ConsumerOptions::default()).await.expect("opened");
    let _held = consumer.recv().await.expect("open").expect("a delivery");
    let began = transport.env().now();
    transport.drop_connection();
    let redelivered = consumer.recv().await.expect("open").expect("a delivery");
    assert_eq!(redelivered.info().failures, 1, "{:?}", redelivered.info());
    assert!(transport.env().now() - began >= delay);
    redelivered.ack();
}

#[tokio::test]
async fn rejects_durations_out_of_range() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    for queue in [
        Queue::durable("q").with_expires(Duration::MAX),
        Queue::durable("q").with_message_ttl(Duration::MAX),
        Queue::durable("q").with_expires(Duration::ZERO),
        Queue::durable("q").with_retry_delay(Duration::ZERO, Duration::MAX),
        Queue::durable("q").with_retry_delay(Duration::from_secs(2), Duration::from_secs(1)),
        Queue::durable("q").with_retry_delay(Duration::from_secs(2), Duration::MAX),
    ] {
        let error = transport.declare(&Topology::new().queue(queue)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    assert_eq!(transport.queue_info("q").await.expect("queue info"), None);
}

#[tokio::test]
async fn follows_long_chains_of_dead_letter_queues() {
    const LENGTH: usize = 1_000;
    let transport = InMemory::connect("memory://").expect("a runtime");
    let name = |n: usize| format!("link-{n}");
    let mut topology = Topology::new().queue(Queue::durable(name(LENGTH)));
    for n in 0..LENGTH {
        let next = DeadLetter::to("").with_routing_key(name(n + 1));
        let link = Queue::classic(name(n))
            .with_max_length(0)
            .with_overflow(Overflow::DropHead)
            .with_dead_letter(next);
        topology = topology.queue(link);
    }
    transport.declare(&topology).await.expect("declared");
    let publisher = publisher(&transport).await;
    publish(&*publisher, Address::queue(name(0)), Message::new("x")).await;
    let info =
        transport.queue_info(&name(LENGTH)).await.expect("queue info").expect("the queue exists");
    assert_eq!(info.ready, 1);
}

#[tokio::test(start_paused = true)]
async fn restores_other_resources_when_one_cannot_be_restored() {
    let (first, second) = two_connections();
    let mut events = first.events();
    let shared = Queue::classic("shared").auto_delete();
    first
        .declare(
            &Topology::new()
                .exchange(Exchange::topic("events"))
                .queue(shared.clone())
                .queue(Queue::exclusive("mine"))
                .bind(Binding::queue("events", "mine", "#")),
        )
        .await
        .expect("declared");
    let mut mine = first.consumer("mine", ConsumerOptions::default()).await.expect("opened");

    first.lose_connection();
    let changed =
        Topology::new().queue(shared.with_max_length(7).with_overflow(Overflow::DropHead));
    second.remove(&changed).await.expect("removed");
    second.declare(&changed).await.expect("redeclared");
    first.restore_connection();

    let mut failures = Vec::new();
    loop {
        match events.next().await.expect("events go on") {
            TransportEvent::NotRestored { entity, .. } => failures.push(entity),
            TransportEvent::Restored { .. } => break,
            _ => {}
        }
    }
    assert_eq!(failures, ["classic queue 'shared'"]);
    let publisher = publisher(&second).await;
    publish(&*publisher, Address::exchange("events", "any"), Message::new("event")).await;
    let delivery = mine.recv().await.expect("open").expect("a delivery");
    assert_eq!(delivery.message().body, "event");
    delivery.ack();
}

#[tokio::test(start_paused = true)]
async fn does_not_restore_resources_deleted_by_other_clients() {
    let (first, second) = two_connections();
    let topology = Topology::new()
        .exchange(Exchange::fanout("news"))
        .queue(Queue::durable("kept"))
        .queue(Queue::durable("gone"))
        .bind(Binding::queue("news", "kept", ""));
    first.declare(&topology).await.expect("declared");
    first.lose_connection();
    let gone =
        Topology::new().queue(Queue::durable("gone")).bind(Binding::queue("news", "kept", ""));
    second.remove(&gone).await.expect("removed");
    first.restore_connection();
    assert_eq!(second.queue_info("gone").await.expect("queue info"), None);
    assert!(second.queue_info("kept").await.expect("queue info").is_some());
    let plan = second.plan(&topology).await.expect("planned").to_string();
    assert!(plan.contains("create binding"), "the binding was restored:\n{plan}");
}

#[tokio::test(start_paused = true)]
async fn does_not_reattach_consumers_of_a_deleted_queue() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    let topology = Topology::new().queue(Queue::durable("q"));
    transport.declare(&topology).await.expect("declared");
    let mut consumer = transport.consumer("q", ConsumerOptions::default()).await.expect("opened");
    transport.remove(&topology).await.expect("removed");
    transport.declare(&topology).await.expect("redeclared");
    transport.drop_connection();
    let info = transport.queue_info("q").await.expect("queue info").expect("the queue exists");
    assert_eq!(info.consumers, 0);
    let ended = consumer.recv().await.expect("an error").expect_err("the queue was deleted");
    assert_eq!(ended.kind(), ErrorKind::NotFound, "{ended}");
    assert!(consumer.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn deletes_exclusive_queues_without_dead_lettering_their_messages() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    let dead = DeadLetter::to("").with_routing_key("dead");
    let mine = Queue::exclusive("mine").with_max_length(1).with_dead_letter(dead);
    let topology = Topology::new().queue(Queue::durable("dead")).queue(mine);
    transport.declare(&topology).await.expect("declared");
    let _consumer = transport.consumer("mine", ConsumerOptions::default()).await.expect("opened");
    let publisher = publisher(&transport).await;
    for body in ["1", "2"] {
        publish(&*publisher, Address::queue("mine"), Message::new(body)).await;
    }
    transport.drop_connection();
    let info = transport.queue_info("dead").await.expect("queue info").expect("the queue exists");
    assert_eq!(info.ready, 0);
}

#[tokio::test]
async fn delivers_messages_with_zero_ttl_to_a_waiting_consumer() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    transport.declare(&Topology::new().queue(Queue::durable("q"))).await.expect("declared");
    let mut consumer = transport.consumer("q", ConsumerOptions::default()).await.expect("opened");
    let publisher = publisher(&transport).await;
    let message = Message::new("x").with_ttl(Duration::ZERO);
    publish(&*publisher, Address::queue("q"), message).await;
    let delivery = tokio::time::timeout(Duration::from_secs(5), consumer.recv()).await;
    delivery.expect("in time").expect("open").expect("a delivery").ack();
}

#[tokio::test]
async fn declares_nothing_when_one_resource_is_invalid() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    let incomplete =
        Topology::new().queue(Queue::durable("q")).bind(Binding::queue("nowhere", "q", "key"));
    let error = transport.declare(&incomplete).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert_eq!(transport.queue_info("q").await.expect("queue info"), None);

    let duplicate = Topology::new().queue(Queue::durable("q")).queue(Queue::classic("q"));
    let error = transport.declare(&duplicate).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Mismatch, "{error}");
}

#[tokio::test(start_paused = true)]
async fn headers_count_toward_the_memory_limit() {
    let transport = InMemory::connect("memory://").expect("a runtime");
    transport.declare(&Topology::new().queue(Queue::durable("q"))).await.expect("declared");
    transport.broker().set_memory_limit(1 << 20);
    let options = PublisherOptions::default().with_timeout(Duration::from_secs(1));
    let publisher = transport.publisher(options).await.expect("a publisher");
    let mut nested = Headers::new();
    nested.set("inner", "x".repeat(60 * 1024));
    let blocked = async {
        for _ in 0..100 {
            let message = Message::new("").with_header("outer", nested.clone());
            let envelope = Envelope::new(Address::queue("q"), message);
            if let Err(error) = publisher.publish(envelope).await {
                return error.kind();
            }
        }
        panic!("5 MiB of headers fit into 1 MiB");
    };
    assert_eq!(blocked.await, ErrorKind::Unavailable);
    transport.purge("q").await.expect("purged");
    assert_eq!(transport.broker().memory_used(), 0);
}

/// The behaviour suite skips the tests of a missing capability, so it cannot notice the loss of one.
#[tokio::test]
async fn reports_its_capabilities() {
    let mut expected = Capabilities::minimal();
    expected.topology = true;
    expected.delayed_publish = Delay::Native;
    expected.delayed_retry = Delay::Native;
    expected.priority_levels = 32;
    expected.delivery_limit = true;
    expected.uncounted_release = true;
    expected.exact_attempts = true;
    expected.max_message_size = Some(16 << 20);
    expected.exclusive_consumers = true;
    expected.nested_headers = true;
    expected.reject_reason = true;
    expected.browsing = true;
    assert_eq!(InMemory::connect("memory://").unwrap().capabilities(), &expected);
}

#[tokio::test]
async fn strictness_in_a_url_applies_to_one_connection_of_the_named_broker() {
    let strict = InMemory::connect("memory://strictness?strict=amqp10").unwrap();
    let lenient = InMemory::connect("memory://strictness").unwrap();
    strict.declare(&Topology::new().queue(Queue::classic("q"))).await.unwrap();
    let exclusive = || ConsumerOptions::default().exclusive();
    assert_eq!(strict.consumer("q", exclusive()).await.unwrap_err().kind(), ErrorKind::Unsupported);
    drop(lenient.consumer("q", exclusive()).await.unwrap());
    assert_eq!(InMemory::connect("memory://?strict=yes").unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_stopped_broker_as_the_url_says() {
    let (env, minute) = (postrider_core::Env::system(), Duration::from_secs(60));
    let broker = InMemory::connect("memory://stopped?wait_for_broker=1").unwrap().broker().clone();
    broker.stop();
    let connect = |url| InMemory::connect_waiting(url, env.clone(), minute);
    let starting = async {
        tokio::time::sleep(minute / 2).await;
        broker.start();
    };
    let (impatient, patient, ()) = tokio::join!(
        connect("memory://stopped?wait_for_broker=29"),
        connect("memory://stopped?strict=amqp&wait_for_broker=31"),
        starting
    );
    assert_eq!(impatient.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(patient.unwrap().url(), "memory://stopped");
}
