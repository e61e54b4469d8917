//! Acknowledgements are sent in batches.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use postrider_core::{
    Address, ConsumerOptions, Env, Envelope, Message, PublisherOptions, Queue, Topology, Transport,
};
use postrider_testkit::wait::eventually_async;
use postrider_transport_amqp10::Amqp10;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream, tcp::OwnedReadHalf, tcp::OwnedWriteHalf},
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The beginning of a disposition: AMQP 1.0 part 2, section 2.7.6.
const DISPOSITION: [u8; 3] = [0x00, 0x53, 0x15];

/// The size of a frame header, in bytes.
const HEADER: usize = 8;

/// Forwards the frames of a client and counts dispositions.
async fn forward(mut client: OwnedReadHalf, mut broker: OwnedWriteHalf, count: Arc<AtomicUsize>) {
    let mut header = [0; HEADER];
    while client.read_exact(&mut header).await.is_ok() {
        let [a, b, c, d, ..] = header;
        // A protocol header has no body.
        let size = if header.starts_with(b"AMQP") { 8 } else { u32::from_be_bytes([a, b, c, d]) };
        let mut body = vec![0; size as usize - HEADER];
        client.read_exact(&mut body).await.unwrap();
        if body.starts_with(&DISPOSITION) {
            count.fetch_add(1, Ordering::AcqRel);
        }
        broker.write_all(&header).await.unwrap();
        broker.write_all(&body).await.unwrap();
    }
}

/// Starts a proxy for one client. Returns its port and the number of dispositions.
async fn start_proxy(broker: String) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    tokio::spawn(async move {
        let (client, _) = listener.accept().await.unwrap();
        let server = TcpStream::connect(broker).await.unwrap();
        let (from_client, mut to_client) = client.into_split();
        let (mut from_server, to_server) = server.into_split();
        tokio::spawn(forward(from_client, to_server, counted));
        let _ended = copy(&mut from_server, &mut to_client).await;
    });
    (port, count)
}

#[tokio::test]
async fn acknowledges_in_batches() {
    const MESSAGES: usize = 2_000;
    const PREFETCH: u16 = 200;
    for variable in ["POSTRIDER_AMQP10_URL", "POSTRIDER_AMQP10_URL_40"] {
        if variable.ends_with("_40") && env::var_os(variable).is_none() {
            continue;
        }
        let url = env::var(variable).unwrap_or_else(|_| {
            panic!("{variable} is not set; run eval \"$(scripts/brokers up --all)\"")
        });
        let (credentials, broker) = url.rsplit_once('@').expect("a URL with credentials");
        let (port, count) = start_proxy(broker.to_owned()).await;
        let url = format!("{credentials}@127.0.0.1:{port}");
        let transport = Amqp10::connect(&url).await.unwrap();
        let queue = format!("test-dispositions-{}", Env::system().new_id());
        let topology = Topology::new().queue(Queue::durable(queue.clone()));
        transport.declare(&topology).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let envelopes = (0..MESSAGES).map(|number| {
            Envelope::new(Address::queue(queue.clone()), Message::new(number.to_string()))
        });
        for confirm in publisher.send_batch(envelopes.collect()).await.unwrap() {
            confirm.await.into_result().unwrap();
        }
        let options = ConsumerOptions::default().with_prefetch(PREFETCH);
        let mut consumer = transport.consumer(&queue, options).await.unwrap();
        let before = count.load(Ordering::Acquire);
        for _ in 0..MESSAGES {
            timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap().ack();
        }
        drop(consumer);
        let info = async || transport.queue_info(&queue).await.unwrap().unwrap();
        eventually_async(info, |info| info.ready == 0 && info.consumers == 0).await;
        let dispositions = count.load(Ordering::Acquire) - before;
        assert!((1..=MESSAGES / 20).contains(&dispositions), "{dispositions}");
        transport.remove(&topology).await.unwrap();
        transport.close(TIMEOUT).await.unwrap();
    }
}
