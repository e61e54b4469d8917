//! The sender and receiver of a transfer, as a stream or as plain messages.
//!
//! They print `ready` or `started`, and at the end `finished HASH START PEAK`, with resident memory
//! in KiB.

use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use fe2o3_amqp_types::messaging::Data;
use futures_util::{StreamExt, stream::FuturesUnordered};
use lapin::{
    BasicProperties, Confirmation,
    options::{BasicAckOptions, QueueDeclareOptions, QueueDeleteOptions},
    types::FieldTable,
};
use postrider_core::{Env, Queue, Topology, Transport};
use postrider_patterns::{ContentHash, Incoming, Outgoing, Running, StreamReceiver, StreamSender};
use postrider_transport_inmemory::InMemory;
use tokio::{
    io::{AsyncRead, AsyncSeek, ReadBuf},
    sync::mpsc,
};

use super::{Protocol, raw, raw_amqp10};
use crate::process::resident_kib;

/// The size of a chunk or plain message in bytes.
pub const CHUNK: u64 = 256 * 1024;

const WINDOW: u16 = 16;

const CLOSE: Duration = Duration::from_secs(10);

/// A prime, so that chunks differ.
const PERIOD: usize = 1_000_003;

fn block() -> &'static [u8] {
    static BLOCK: OnceLock<Vec<u8>> = OnceLock::new();
    BLOCK.get_or_init(|| {
        let env = Env::simulated(7);
        let words = std::iter::repeat_with(|| env.random().to_le_bytes());
        words.flatten().take(PERIOD).collect()
    })
}

fn bytes_at(offset: u64, max: usize) -> &'static [u8] {
    let from = (offset % PERIOD as u64) as usize;
    let rest = &block()[from..];
    &rest[..rest.len().min(max)]
}

/// Generates `length` bytes without storing them.
struct Source {
    length: u64,
    position: u64,
}

impl AsyncRead for Source {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let max = (self.length - self.position).min(buffer.remaining() as u64);
        let bytes = bytes_at(self.position, max as usize);
        buffer.put_slice(bytes);
        self.position += bytes.len() as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for Source {
    fn start_seek(mut self: Pin<&mut Self>, position: io::SeekFrom) -> io::Result<()> {
        let io::SeekFrom::Start(offset) = position else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.position = offset.min(self.length);
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

/// The role of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The sender.
    Send,
    /// The receiver.
    Receive,
}

/// The mode to transfer the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A Postrider stream.
    Stream,
    /// Plain messages with the client library, confirmed and acknowledged.
    Plain,
}

/// Runs the sender or receiver.
pub async fn run(role: Role, mode: Mode, protocol: Protocol, url: &str, name: &str, length: u64) {
    let start = resident_kib("VmRSS");
    // Not part of the memory that a transfer needs.
    block();
    let hash = match (mode, role) {
        (Mode::Stream, Role::Send) => {
            let transport = protocol.connect(url).await;
            println!("started");
            Some(send_stream(&transport, name, length).await)
        }
        (Mode::Stream, Role::Receive) => {
            let transport = protocol.connect(url).await;
            let receiver = HashingReceiver::start(&transport, name).await;
            println!("ready");
            let hash = receiver.hash().await;
            transport.close(CLOSE).await.expect("closed");
            Some(hash)
        }
        (Mode::Plain, role) => {
            match (role, protocol) {
                (Role::Send, Protocol::Amqp091) => send_plain(url, name, length).await,
                (Role::Receive, Protocol::Amqp091) => receive_plain(url, name, length).await,
                (Role::Send, Protocol::Amqp10) => send_plain_amqp10(url, name, length).await,
                (Role::Receive, Protocol::Amqp10) => receive_plain_amqp10(url, name, length).await,
            }
            None
        }
    };
    print_report(hash, start);
}

/// Transfers bytes through the in-memory broker, in one process.
pub async fn in_memory(name: &str, length: u64) {
    let start = resident_kib("VmRSS");
    block();
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").expect("a broker"));
    let receiver = HashingReceiver::start(&transport, name).await;
    println!("started");
    let sent = send_stream(&transport, name, length).await;
    let received = receiver.hash().await;
    assert_eq!(sent, received);
    print_report(Some(sent), start);
}

fn print_report(hash: Option<ContentHash>, start: u64) {
    let hash = hash.map_or_else(|| "-".to_owned(), |hash| hash.to_string());
    println!("finished {hash} {start} {}", resident_kib("VmHWM"));
}

async fn send_stream(transport: &Arc<dyn Transport>, name: &str, length: u64) -> ContentHash {
    let sender = StreamSender::builder(transport).chunk_size(CHUNK as u32).window(WINDOW.into());
    let sender = sender.connect().await.expect("a sender");
    let source = Outgoing::seekable(Source { length, position: 0 }).with_length(length);
    let receipt = sender.send(name, source).await.expect("a receipt");
    assert_eq!(receipt.length, length);
    receipt.hash
}

struct HashingReceiver {
    running: Running,
    hashes: mpsc::Receiver<ContentHash>,
}

impl HashingReceiver {
    async fn start(transport: &Arc<dyn Transport>, name: &str) -> Self {
        let (sender, hashes) = mpsc::channel(1);
        let running = StreamReceiver::new(name)
            .window(WINDOW.into())
            .on(move |mut incoming: Incoming, _| {
                let sender = sender.clone();
                async move {
                    tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
                    Ok(sender.send(incoming.hash().expect("a complete stream")).await?)
                }
            })
            .start(transport)
            .await
            .expect("a receiver");
        Self { running, hashes }
    }

    async fn hash(mut self) -> ContentHash {
        let hash = self.hashes.recv().await.expect("a stream");
        self.running.stop(CLOSE).await;
        hash
    }
}

fn piece(offset: u64, length: u64) -> Vec<u8> {
    let size = CHUNK.min(length - offset) as usize;
    let mut body = Vec::with_capacity(size);
    while body.len() < size {
        body.extend_from_slice(bytes_at(offset + body.len() as u64, size - body.len()));
    }
    body
}

async fn send_plain(url: &str, name: &str, length: u64) {
    let connection = raw::connect(url).await;
    let channel = raw::confirm_channel(&connection).await;
    println!("started");
    let publish = async |offset: u64| {
        let body = piece(offset, length);
        let properties = BasicProperties::default();
        let sent = channel.basic_publish("".into(), name.into(), raw::MANDATORY, &body, properties);
        sent.await.expect("sent").await.expect("confirmed")
    };
    let mut in_flight = FuturesUnordered::new();
    for offset in (0..length).step_by(CHUNK as usize) {
        if in_flight.len() == usize::from(WINDOW)
            && let Some(confirmation) = in_flight.next().await
        {
            assert_eq!(confirmation, Confirmation::Ack(None));
        }
        in_flight.push(publish(offset));
    }
    while let Some(confirmation) = in_flight.next().await {
        assert_eq!(confirmation, Confirmation::Ack(None));
    }
    drop(in_flight);
    raw::close(&connection).await;
}

async fn receive_plain(url: &str, name: &str, length: u64) {
    let connection = raw::connect(url).await;
    let channel = connection.create_channel().await.expect("a channel");
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let declared = channel.queue_declare(name.into(), options, FieldTable::default());
    declared.await.expect("declared");
    let (acks, mut consumer) = raw::consumer(&connection, name, WINDOW).await;
    println!("ready");
    let mut received = 0;
    while received < length {
        let delivery = consumer.next().await.expect("open").expect("delivered");
        received += Bytes::from(delivery.data).len() as u64;
        acks.basic_ack(delivery.delivery_tag, BasicAckOptions::default()).await.expect("acked");
    }
    let deleted = channel.queue_delete(name.into(), QueueDeleteOptions::default());
    deleted.await.expect("deleted");
    raw::close(&connection).await;
}

async fn send_plain_amqp10(url: &str, name: &str, length: u64) {
    let mut open = raw_amqp10::Open::connect(url).await;
    let mut sender = open.sender(name).await;
    println!("started");
    let pieces = (0..length).step_by(CHUNK as usize).map(|offset| piece(offset, length).into());
    raw_amqp10::publish_bodies(&mut sender, WINDOW.into(), pieces).await;
    sender.close().await.expect("closed");
    open.close().await;
}

async fn receive_plain_amqp10(url: &str, name: &str, length: u64) {
    let admin = Protocol::Amqp10.connect(url).await;
    let topology = Topology::new().queue(Queue::classic(name.to_owned()));
    admin.declare(&topology).await.expect("declared");
    let mut open = raw_amqp10::Open::connect(url).await;
    let mut receiver = open.receiver(name, WINDOW).await;
    println!("ready");
    let mut received = 0;
    while received < length {
        let delivery = receiver.recv::<Data>().await.expect("delivered");
        received += delivery.body().0.len() as u64;
        receiver.accept(&delivery).await.expect("accepted");
    }
    receiver.close().await.expect("closed");
    open.close().await;
    admin.remove(&topology).await.expect("removed");
}
