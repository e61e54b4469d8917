//! Stream queues.

use std::{env, net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Envelope, ErrorKind, Message, Publisher,
    PublisherExt, PublisherOptions, Queue, StreamStart, Topology, Transport, TransportEvent,
};
use postrider_testkit::proxy::FaultProxy;
use postrider_transport_amqp091::{Amqp091, AmqpTransport};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Stream {
    transport: AmqpTransport,
    url: String,
    topology: Topology,
    name: String,
    publisher: Arc<dyn Publisher>,
}

impl Stream {
    async fn on_each_broker() -> Vec<Self> {
        let mut streams = Vec::new();
        for url in ["POSTRIDER_AMQP_URL", "POSTRIDER_AMQP_URL_40"] {
            let Ok(url) = env::var(url) else { continue };
            let transport = Amqp091::connect(&url).await.unwrap();
            let name = format!("test-stream-{}", transport.env().new_id());
            let topology = Topology::new().queue(Queue::stream(name.clone()));
            transport.declare(&topology).await.unwrap();
            let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
            streams.push(Self { transport, url, topology, name, publisher });
        }
        assert!(!streams.is_empty(), "no broker; run eval \"$(scripts/brokers up --all)\"");
        streams
    }

    async fn publish(&self, numbers: Range<u64>) {
        for n in numbers {
            let message = Message::new(n.to_string());
            let envelope = Envelope::new(Address::queue(self.name.clone()), message);
            self.publisher.publish(envelope).await.unwrap();
        }
    }

    async fn consume(&self, start: StreamStart) -> Consumer {
        let options = ConsumerOptions::default().with_prefetch(5).starting_at(start);
        self.transport.consumer(&self.name, options).await.unwrap()
    }

    async fn remove(self) {
        self.transport.remove(&self.topology).await.unwrap();
        self.transport.close(TIMEOUT).await.unwrap();
    }
}

async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap()
}

/// Acknowledges the next deliveries, and checks that they have these numbers and offsets.
async fn assert_receives(consumer: &mut Consumer, numbers: Range<u64>) {
    for n in numbers {
        let delivery = next(consumer).await;
        assert_eq!(delivery.message().body, n.to_string());
        assert_eq!(delivery.info().offset, Some(n));
        delivery.ack();
    }
}

#[tokio::test]
async fn reads_a_stream_from_any_position() {
    for stream in Stream::on_each_broker().await {
        stream.publish(0..10).await;
        let mut from_next = stream.consume(StreamStart::Next).await;
        for _ in 0..2 {
            let mut from_first = stream.consume(StreamStart::First).await;
            assert_receives(&mut from_first, 0..10).await;
        }
        let mut from_offset = stream.consume(StreamStart::Offset(7)).await;
        assert_receives(&mut from_offset, 7..10).await;
        stream.publish(10..12).await;
        assert_receives(&mut from_offset, 10..12).await;
        assert_receives(&mut from_next, 10..12).await;
        // The last chunk may contain more than the last message.
        let mut from_last = stream.consume(StreamStart::Last).await;
        loop {
            let delivery = next(&mut from_last).await;
            let offset = delivery.info().offset.unwrap();
            delivery.ack();
            if offset == 11 {
                break;
            }
        }
        let start = StreamStart::Time(chrono::DateTime::UNIX_EPOCH);
        let mut from_time = stream.consume(start).await;
        assert_receives(&mut from_time, 0..12).await;
        stream.remove().await;
    }
}

#[tokio::test]
async fn resumes_at_the_first_unsettled_message_after_a_lost_connection() {
    for stream in Stream::on_each_broker().await {
        stream.publish(0..20).await;
        let (_, server) = stream.url.rsplit_once('@').expect("a URL with credentials");
        let server: SocketAddr = server.parse().unwrap();
        let proxy = FaultProxy::start(server).await.unwrap();
        let url = stream.url.replace(&server.to_string(), &proxy.address().to_string());
        let transport = Amqp091::connect(&url).await.unwrap();
        let mut events = transport.events();
        let options =
            ConsumerOptions::default().with_prefetch(5).starting_at(StreamStart::Offset(3));
        let mut consumer = transport.consumer(&stream.name, options).await.unwrap();
        assert_receives(&mut consumer, 3..10).await;
        let unsettled = next(&mut consumer).await;
        assert_eq!(unsettled.info().offset, Some(10));
        next(&mut consumer).await.ack();

        proxy.cut();
        stream.publish(20..22).await;
        loop {
            let event = timeout(TIMEOUT, events.next()).await.unwrap().unwrap();
            if matches!(event, TransportEvent::Restored { .. }) {
                break;
            }
        }
        unsettled.ack();
        assert_receives(&mut consumer, 10..22).await;
        drop(consumer);
        transport.close(TIMEOUT).await.unwrap();
        stream.remove().await;
    }
}

#[tokio::test]
async fn rejects_start_positions_in_other_queues() {
    for stream in Stream::on_each_broker().await {
        let topology = Topology::new()
            .queue(Queue::durable(format!("{}-quorum", stream.name)))
            .queue(Queue::classic(format!("{}-classic", stream.name)));
        stream.transport.declare(&topology).await.unwrap();
        let other = Amqp091::connect(&stream.url).await.unwrap();
        for queue in &topology.queues {
            for transport in [&stream.transport, &other] {
                let options = ConsumerOptions::default().starting_at(StreamStart::First);
                let error = transport.consumer(&queue.name, options).await.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Invalid, "{queue:?}: {error}");
            }
        }
        other.close(TIMEOUT).await.unwrap();
        stream.transport.remove(&topology).await.unwrap();
        stream.remove().await;
    }
}
