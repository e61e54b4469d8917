//! Malformed messages between well-formed ones, split into frames and reads of different sizes.
//!
//! Each file in `tests/corpus` contains the property flags and properties of one message.

use std::path::Path;

use bytes::BufMut;
use futures_util::AsyncReadExt as _;
use postrider_testkit::corpus::{Sample, fuzz, samples};
use tokio::io::{AsyncWriteExt, duplex};

use super::*;
use crate::codec::HEARTBEAT;

const CHANNEL: u16 = 1;

#[derive(Debug, Default)]
struct Received(Mutex<Vec<RawDelivery>>);

impl ChannelHandler for Received {
    fn deliver(&self, delivery: RawDelivery) {
        self.0.lock().unwrap().push(delivery);
    }

    fn closed(&self, _: u16, _: &str) {}

    fn lost(&self) {}
}

/// Encodes the size and the entries of a table that contains another one, and so on.
fn nested_tables(levels: usize) -> Vec<u8> {
    let entry_size = b"\x01aF".len() + 4;
    let mut bytes = Vec::new();
    for inner_levels in (0..levels).rev() {
        bytes.put_u32(u32::try_from(inner_levels * entry_size).unwrap());
        if inner_levels > 0 {
            bytes.put_slice(b"\x01aF");
        }
    }
    bytes
}

fn corpus() -> Vec<Sample> {
    samples(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus"), nested_tables)
}

fn frame(buffer: &mut Vec<u8>, kind: u8, channel: u16, payload: &[u8]) {
    buffer.put_u8(kind);
    buffer.put_u16(channel);
    buffer.put_u32(u32::try_from(payload.len()).unwrap());
    buffer.put_slice(payload);
    buffer.put_u8(FRAME_END);
}

fn delivery(buffer: &mut Vec<u8>, properties: &[u8], body: &[u8], frame_size: usize) {
    // `basic.deliver` with consumer `c`, tag 1, the default exchange and routing key `q`.
    frame(buffer, 1, CHANNEL, b"\0\x3c\0\x3c\x01c\0\0\0\0\0\0\0\x01\0\0\x01q");
    let mut header = vec![0, 60, 0, 0];
    header.put_u64(body.len() as u64);
    header.put_slice(properties);
    frame(buffer, 2, CHANNEL, &header);
    body.chunks(frame_size).for_each(|part| frame(buffer, 3, CHANNEL, part));
}

fn reader(received: &Arc<Received>) -> Reader {
    let channels = Channels::default();
    channels.set(CHANNEL, Some(received.clone()));
    Reader {
        channels: Arc::new(channels),
        greeting: Arc::default(),
        failure: Arc::default(),
        status: Arc::new(ConnectionStatus::new(1)),
        lapin: Arc::default(),
        partial: HashMap::new(),
        closed_by_broker: HashSet::new(),
        cancelled: HashMap::new(),
        refusals: Arc::default(),
        reopening: HashSet::new(),
        current: None,
        env: Env::system(),
    }
}

/// Returns why the message between two others is malformed.
fn receive(properties: &[u8], read_size: usize, frame_size: usize) -> Option<String> {
    let received = Arc::new(Received::default());
    let mut reader = reader(&received);
    let body = vec![7; 1_000];
    let mut sent = Vec::new();
    delivery(&mut sent, &[0, 0], b"before", frame_size);
    delivery(&mut sent, properties, &body, frame_size);
    delivery(&mut sent, &[0, 0], b"after", frame_size);
    let mut bytes = BytesMut::new();
    for part in sent.chunks(read_size) {
        bytes.extend_from_slice(part);
        reader.handle_frames(&mut bytes).unwrap();
    }
    let mut received = std::mem::take(&mut *received.0.lock().unwrap());
    let bodies: Vec<_> = received.iter().map(|delivery| &delivery.message.body[..]).collect();
    assert_eq!(bodies, [b"before", &body[..], b"after"]);
    assert!(received[0].problem.is_none() && received[2].problem.is_none());
    received.swap_remove(1).problem
}

#[test]
fn decodes_the_corpus_at_every_read_and_frame_size() {
    for Sample { name, bytes, malformed } in corpus() {
        for (read_size, frame_size) in [(1, 1_000), (7, 100), (4_096, 1), (1 << 20, 999)] {
            let problem = receive(&bytes, read_size, frame_size);
            match (&problem, &malformed) {
                (Some(problem), Some(expected)) if problem.starts_with(expected) => {}
                (None, None) => {}
                _ => panic!("{name}: {problem:?}"),
            }
        }
    }
}

#[test]
fn decodes_random_mutations_of_the_corpus() {
    fuzz(&corpus(), |properties, below| {
        // Any result is valid, if the messages before and after it arrive.
        let _problem = receive(properties, 1 + below(5_000), 1 + below(1_000));
    });
}

/// Messages and confirms do not reach lapin, which would take that for a silent broker.
#[tokio::test]
async fn sends_heartbeats_to_lapin_and_to_the_broker() {
    let (socket, mut broker) = duplex(1_024);
    let (wire, mut lapin) =
        Wire::start(Box::new(socket), Arc::new(ConnectionStatus::new(1)), None, Env::system());
    wire.send_heartbeats(Duration::from_millis(10)).unwrap();
    let mut heartbeat = [0; HEARTBEAT.len()];
    broker.read_exact(&mut heartbeat).await.unwrap();
    assert_eq!(heartbeat, HEARTBEAT);
    lapin.read_exact(&mut heartbeat).await.unwrap();
    assert_eq!(heartbeat, HEARTBEAT);
}

/// If both sides close a channel at once, lapin would end the connection at the broker's answer.
#[tokio::test]
async fn hides_the_answer_to_a_close_that_crossed_that_of_the_broker() {
    const OPEN_OK: &[u8] = b"\0\x14\0\x0b\0\0\0\0";
    const CLOSE: &[u8] = b"\0\x14\0\x28\x01\x96\0\0\0\0\0";
    const CLOSE_OK: &[u8] = b"\0\x14\0\x29";
    assert_forwards(&[
        (1, CLOSE, true),
        (2, CLOSE_OK, true),
        (1, CLOSE_OK, false),
        // The number belongs to a new channel.
        (3, CLOSE, true),
        (3, OPEN_OK, true),
        (3, CLOSE_OK, true),
    ])
    .await;
}

#[tokio::test]
async fn hides_a_repeated_answer_to_a_cancellation() {
    const CONSUME_OK: &[u8] = b"\0\x3c\0\x15\x01b";
    const CANCEL_OK: [&[u8]; 2] = [b"\0\x3c\0\x1f\x01a", b"\0\x3c\0\x1f\x01b"];
    assert_forwards(&[
        (1, CANCEL_OK[0], true),
        (2, CANCEL_OK[0], true),
        (1, CANCEL_OK[0], false),
        (1, CANCEL_OK[1], true),
        // The tag belongs to a new consumer.
        (1, CONSUME_OK, true),
        (1, CANCEL_OK[1], true),
    ])
    .await;
}

/// Each method has its channel, and whether lapin receives it.
async fn assert_forwards(methods: &[(u16, &[u8], bool)]) {
    let (mut sent, mut expected) = (Vec::new(), Vec::new());
    for &(channel, method, is_forwarded) in methods {
        frame(&mut sent, METHOD, channel, method);
        if is_forwarded {
            frame(&mut expected, METHOD, channel, method);
        }
    }
    let (socket, mut broker) = duplex(1_024);
    let status = Arc::new(ConnectionStatus::new(1));
    let (_wire, mut lapin) = Wire::start(Box::new(socket), status, None, Env::system());
    broker.write_all(&sent).await.unwrap();
    let mut forwarded = vec![0; expected.len()];
    lapin.read_exact(&mut forwarded).await.unwrap();
    assert_eq!(forwarded, expected);
}

#[test]
fn ends_the_connection_if_its_token_has_expired() {
    let refused = "ACCESS_REFUSED - read access to queue 'q' in vhost '/' refused for user 'u'";
    let expired =
        ", backend rabbit_auth_backend_oauth2 returned an error: \"Provided JWT token has ex...";
    for (reason, ends) in [("", false), (expired, true)] {
        let text = format!("{refused}{reason}");
        let size = u8::try_from(text.len()).unwrap();
        let close = [b"\0\x14\0\x28\x01\x93", &[size][..], text.as_bytes(), &[0; 4]].concat();
        let mut sent = Vec::new();
        frame(&mut sent, METHOD, CHANNEL, &close);
        let mut reader = reader(&Arc::default());
        assert_eq!(reader.handle_frames(&mut BytesMut::from(&sent[..])).is_err(), ends);
        assert_eq!(reader.status.cause() == "the token has expired", ends);
    }
}

/// A channel that is closed while the broker is slow has no handler, and lapin would end the connection at its confirms.
#[tokio::test]
async fn hides_late_confirms() {
    const ACK: &[u8] = b"\0\x3c\0\x50\0\0\0\0\0\0\0\x01\0";
    const NACK: &[u8] = b"\0\x3c\0\x78\0\0\0\0\0\0\0\x02\0";
    let mut sent = Vec::new();
    frame(&mut sent, METHOD, CHANNEL, ACK);
    frame(&mut sent, METHOD, CHANNEL, NACK);
    sent.extend(HEARTBEAT);
    let (socket, mut broker) = duplex(1_024);
    let status = Arc::new(ConnectionStatus::new(1));
    let (_wire, mut lapin) = Wire::start(Box::new(socket), status, None, Env::system());
    broker.write_all(&sent).await.unwrap();
    let mut forwarded = [0; HEARTBEAT.len()];
    lapin.read_exact(&mut forwarded).await.unwrap();
    assert_eq!(forwarded, HEARTBEAT);
}

#[tokio::test]
async fn detects_other_protocols_by_their_first_bytes() {
    for (bytes, reason) in [
        (&b"\x15\x03\x03\x00\x02"[..], "expects TLS"),
        (b"AMQP\x00\x01\x00\x00", "does not speak AMQP 0.9.1"),
        (b"HTTP/1.1 400 Bad Request", "does not speak AMQP 0.9.1"),
    ] {
        let (socket, mut server) = duplex(1_024);
        let status = Arc::new(ConnectionStatus::new(1));
        let (wire, _lapin) = Wire::start(Box::new(socket), status.clone(), None, Env::system());
        server.write_all(bytes).await.unwrap();
        status.lost().await;
        let Some(Greeting::Other(why)) = wire.greeting() else { panic!("{:?}", wire.greeting()) };
        assert!(why.contains(reason), "{why}");
    }
}
