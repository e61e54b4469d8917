//! A strict in-memory broker refuses the same operations as RabbitMQ, over both protocols.

use std::{env, time::Duration};

use postrider_core::{
    Address, ConsumerOptions, Env, Envelope, ErrorKind, Exchange, HeaderValue, Message,
    PublisherExt, PublisherOptions, Queue, Result, Topology, Transport,
};
use postrider_testkit::reexports::postrider_transport_inmemory::InMemory;
use postrider_transport_amqp10::Amqp10;
use postrider_transport_amqp091::Amqp091;

const MINUTE: Duration = Duration::from_secs(60);

async fn refusals(transport: &dyn Transport) -> Vec<(&'static str, Option<ErrorKind>)> {
    let mut refusals = Vec::new();
    let mut note =
        |case, result: Result<()>| refusals.push((case, result.err().map(|it| it.kind())));
    let name = || format!("strict-{}", Env::system().new_id());
    let (classic, quorum) = (name(), name());
    let queues = Topology::new()
        .queue(Queue::classic(classic.clone()))
        .queue(Queue::durable(quorum.clone()));
    transport.declare(&queues).await.unwrap();

    for (case, queue) in [("exclusive on classic", &classic), ("exclusive on quorum", &quorum)] {
        note(
            case,
            transport.consumer(queue, ConsumerOptions::default().exclusive()).await.map(drop),
        );
    }

    let to_queue = |message| Envelope::new(Address::queue(classic.clone()), message);
    let with = |header, value| to_queue(Message::new("x").with_header(header, value));
    let list = || HeaderValue::List(vec![name().into()]);
    let expiring = to_queue(Message::new("x").with_ttl(MINUTE));
    for (case, envelope) in [
        ("time to live", expiring.clone()),
        ("delay and time to live", expiring.after(MINUTE)),
        ("delay and CC", with("CC", list()).after(MINUTE)),
        ("list", with("list", list())),
        ("list in x-", with("x-list", list())),
        ("largest body", to_queue(Message::new(vec![0; 16 << 20]))),
        ("text in CC", with("CC", "audit".into())),
        ("text in BCC", with("BCC", "audit".into())),
        ("text in x-cc", with("x-cc", "audit".into())),
        ("list in x-cc", with("x-cc", list())),
        ("numbers in x-cc", with("x-cc", HeaderValue::List(vec![HeaderValue::Int(1)]))),
    ] {
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        note(case, publisher.publish(envelope).await);
    }

    let queue = |queue| Topology::new().queue(queue);
    for (case, topology) in [
        ("queue '.'", queue(Queue::classic("."))),
        ("exchange '..'", Topology::new().exchange(Exchange::topic(".."))),
        ("auto-delete quorum queue", queue(Queue::durable(name()).auto_delete())),
    ] {
        let declared = transport.declare(&topology).await;
        if declared.is_ok() {
            transport.remove(&topology).await.unwrap();
        }
        note(case, declared);
    }
    transport.remove(&queues).await.unwrap();
    refusals
}

async fn compare(rabbitmq: &dyn Transport, memory: &str) {
    let memory = refusals(&InMemory::connect(memory).unwrap()).await;
    let pairs = refusals(rabbitmq).await.into_iter().zip(memory);
    let different: Vec<_> = pairs.filter(|(rabbitmq, memory)| rabbitmq != memory).collect();
    assert!(different.is_empty(), "on RabbitMQ and in memory: {different:?}");
}

#[tokio::test]
async fn refuses_the_same_as_amqp091() {
    let url = env::var("POSTRIDER_AMQP_URL").expect("POSTRIDER_AMQP_URL");
    compare(&Amqp091::connect(&url).await.unwrap(), "memory://?strict=amqp").await;
}

#[tokio::test]
async fn refuses_the_same_as_amqp10() {
    let url = env::var("POSTRIDER_AMQP10_URL").expect("POSTRIDER_AMQP10_URL");
    compare(&Amqp10::connect(&url).await.unwrap(), "memory://?strict=amqp10").await;
}
