//! Malformed messages and queue arguments on RabbitMQ.

use std::{env, time::Duration};

use fe2o3_amqp::{Connection, Sender, Session};
use fe2o3_amqp_types::messaging::{AmqpValue, Data, Message, MessageId, Properties};
use lapin::{
    options::QueueDeclareOptions,
    types::{AMQPValue, FieldArray, FieldTable},
};
use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Env, Envelope, PublisherExt, PublisherOptions,
    Queue, Topology, Transport,
};
use postrider_transport_amqp10::Amqp10;
use serde_amqp::{lazy::LazyValue, read::SliceReader};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

fn url(variable: &str) -> String {
    env::var(variable).unwrap_or_else(|_| {
        panic!("{variable} is not set; run eval \"$(scripts/brokers up --all)\"")
    })
}

fn list(elements: &[&[u8]]) -> Vec<u8> {
    let elements_size: usize = elements.iter().map(|element| element.len()).sum();
    let mut list = vec![0xd0];
    list.extend(u32::try_from(elements_size + 4).unwrap().to_be_bytes());
    list.extend(u32::try_from(elements.len()).unwrap().to_be_bytes());
    list.extend(elements.concat());
    list
}

/// Encodes a list that contains another list, and so on.
fn nested(levels: usize) -> Vec<u8> {
    (1..levels).fold(vec![0x45], |inner, _| list(&[&inner]))
}

async fn next(consumer: &mut Consumer) -> Delivery {
    let delivery = timeout(TIMEOUT, consumer.recv()).await.unwrap();
    delivery.unwrap().unwrap()
}

#[tokio::test]
async fn delivers_malformed_and_other_messages() {
    for variable in ["POSTRIDER_AMQP10_URL", "POSTRIDER_AMQP10_URL_40"] {
        if variable.ends_with("_40") && env::var_os(variable).is_none() {
            continue;
        }
        let url = url(variable);
        let transport = Amqp10::connect(&url).await.unwrap();
        let queue = format!("test-malformed-{}", Env::system().new_id());
        let topology = Topology::new().queue(Queue::durable(queue.clone()));
        transport.declare(&topology).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let well_formed =
            |body| Envelope::new(Address::queue(queue.clone()), postrider_core::Message::new(body));

        let mut connection =
            Connection::open("malformed", &*url.replace("amqp10:", "amqp:")).await.unwrap();
        let mut session = Session::begin(&mut connection).await.unwrap();
        let mut sender =
            Sender::attach(&mut session, "malformed", format!("/queues/{queue}")).await.unwrap();
        let deep = nested(13_000);
        // The nested list begins after the first frame.
        let late = list(&[&[&[0xb0, 0, 3, 0, 0][..], &[7; 0x30000]].concat(), &deep]);
        publisher.publish(well_formed("before")).await.unwrap();
        for value in [&deep, &late] {
            let value = LazyValue::from_reader(&mut SliceReader::new(value)).unwrap();
            let outcome = sender.send(AmqpValue(value)).await.unwrap();
            outcome.accepted_or("not accepted").unwrap();
        }
        let request = Message::builder()
            .properties(
                Properties::builder()
                    .message_id(MessageId::Binary(vec![0xff, 0xfe].into()))
                    .reply_to("answers")
                    .build(),
            )
            .body(Data::from(&b"request"[..]))
            .build();
        sender.send(request).await.unwrap().accepted_or("not").unwrap();
        sender.close().await.unwrap();
        session.end().await.unwrap();
        connection.close().await.unwrap();
        publisher.publish(well_formed("after")).await.unwrap();

        let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
        for (body, malformed) in [
            (&b"before"[..], None),
            (&deep, None),
            (&late, None),
            (b"request", Some("the message ID is not valid UTF-8")),
            (b"after", None),
        ] {
            let delivery = next(&mut consumer).await;
            assert_eq!(delivery.info().malformed.as_deref(), malformed);
            assert!(delivery.message().body == body, "{} bytes", delivery.message().body.len());
            delivery.ack();
        }
        drop(consumer);
        transport.remove(&topology).await.unwrap();
        transport.close(TIMEOUT).await.unwrap();
    }
}

/// Responses of the management contain the arguments.
#[tokio::test]
async fn manages_queues_with_nested_arguments() {
    let queue = format!("test-malformed-{}", Env::system().new_id());
    let url091 = url("POSTRIDER_AMQP_URL");
    let amqp091 = lapin::Connection::connect(&url091, Default::default());
    let amqp091 = amqp091.await.unwrap();
    let channel = amqp091.create_channel().await.unwrap();
    // lapin supports up to 64 levels.
    let deep = (0..60)
        .fold(AMQPValue::Void, |inner, _| AMQPValue::FieldArray(FieldArray::from(vec![inner])));
    let mut arguments = FieldTable::default();
    arguments.insert("deep".into(), deep);
    channel
        .queue_declare(queue.clone().into(), QueueDeclareOptions::durable(), arguments)
        .await
        .unwrap();

    let transport = Amqp10::connect(&url("POSTRIDER_AMQP10_URL")).await.unwrap();
    let info = timeout(TIMEOUT, transport.queue_info(&queue)).await.unwrap();
    assert_eq!(info.unwrap().unwrap().ready, 0);
    transport.remove(&Topology::new().queue(Queue::classic(queue))).await.unwrap();
    transport.close(TIMEOUT).await.unwrap();
}
