use std::{path::Path, time::Duration};

use postrider_core::{
    Address, Confirm, Consumer, ConsumerOptions, Delivery, Envelope, Message, PublisherOptions,
    Queue, Topology, Transport, Verdict,
};
use postrider_transport_sqlite::{Options, Sqlite};
use tokio::time::timeout;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a file, and declares the queue `jobs`.
pub(crate) async fn open(path: &Path) -> Sqlite {
    open_with(path, Options::default()).await
}

pub(crate) async fn open_with(path: &Path, options: Options) -> Sqlite {
    let transport =
        Sqlite::connect_with(&format!("sqlite:{}", path.display()), options).await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("jobs"))).await.unwrap();
    transport
}

pub(crate) async fn send(transport: &Sqlite, body: impl Into<Vec<u8>>) -> Confirm {
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    publisher.send(Envelope::new(Address::queue("jobs"), Message::new(body.into()))).await.unwrap()
}

pub(crate) async fn publish(transport: &Sqlite, body: impl Into<Vec<u8>>) {
    assert_eq!(send(transport, body).await.await, Verdict::Accepted);
}

pub(crate) async fn consume(transport: &Sqlite) -> Consumer {
    transport.consumer("jobs", ConsumerOptions::default()).await.unwrap()
}

pub(crate) async fn next(consumer: &mut Consumer) -> Delivery {
    timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap()
}

/// Returns the number of messages in any state.
pub(crate) async fn count(transport: &Sqlite) -> u64 {
    let info = transport.queue_info("jobs").await.unwrap().unwrap();
    info.ready + info.unsettled.unwrap() + info.delayed.unwrap()
}
