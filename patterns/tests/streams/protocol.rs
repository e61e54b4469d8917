//! Senders and receivers that violate the protocol.

use std::{io::Cursor, sync::Arc, time::Duration};

use bytes::Bytes;
use postrider_core::{
    Address, Consumer, ConsumerOptions, Env, Envelope, ErrorKind, HeaderValue, Message,
    PublisherExt, PublisherOptions, Queue, Transport,
};
use postrider_patterns::{
    Codec, ContentHash, HandlerError, Incoming, Outgoing, StreamError, headers,
    message::NameTemplate,
};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::{
    streams::{
        CHUNK, Directory, SERVICE, new_receiver, new_sender, payload, sender_builder, start_reader,
    },
    support::{SECOND, TIMEOUT, World, declare_queue, in_time, tests},
};

tests! {
    any_broker:
        receiver_accepts_reordered_and_duplicate_frames,
        receiver_requests_missing_chunks,
        receiver_fails_if_chunks_stay_missing,
        receiver_detects_corrupt_content,
        receiver_rejects_chunks_that_violate_the_protocol,
        receiver_ends_an_endless_stream_at_its_maximum_length,
        receiver_rejects_invalid_offers,
        receiver_without_a_queue_does_not_retry_in_a_loop,
        receiver_limits_senders_that_do_not_confirm_the_end,
        sender_rejects_invalid_credit,
        sender_detects_a_wrong_hash,
        sender_follows_a_replaced_queue,
        receiver_follows_a_replaced_queue,
        sender_rejects_a_second_receiver;
    in_memory:
        receiver_drops_offers_that_expired_on_their_way,
        rejects_invalid_options,
        accepts_the_maximum_duration;
}

/// One side of a transfer.
pub(crate) struct Peer {
    transport: Arc<dyn Transport>,
    queue: String,
    consumer: Consumer,
    /// ID of the stream.
    id: String,
    /// Queue of the other side.
    other: String,
}

impl Peer {
    async fn new(world: &World) -> Self {
        let (transport, id) = (world.transport().await, Env::system().new_id().to_string());
        // Consecutive IDs can differ only at their end, like those of a replaced queue.
        let queue = world.name(&format!("peer-{}-{id}", Env::system().random()));
        declare_queue(&*transport, Queue::exclusive(queue.clone())).await;
        let consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
        let other = world.naming().stream_queue(SERVICE);
        Self { transport, queue, consumer, id, other }
    }

    /// Continues with another queue, as after the failure of a node.
    async fn replace_queue(&mut self) {
        self.queue.replace_range(self.queue.len() - 12.., "0123456789ab");
        declare_queue(&*self.transport, Queue::exclusive(self.queue.clone())).await;
        let consumer = self.transport.consumer(&self.queue, ConsumerOptions::default());
        self.consumer = consumer.await.unwrap();
    }

    /// A sender that has offered a stream with chunks of four bytes.
    async fn sender(world: &World, length: Option<u64>) -> Self {
        let peer = Self::new(world).await;
        peer.send("stream.open", json!({ "chunk_size": 4, "length": length })).await;
        peer
    }

    /// A receiver that waits for an offer.
    pub(crate) async fn offers(world: &World) -> Offers {
        let peer = Self::new(world).await;
        declare_queue(&*peer.transport, Queue::exclusive(peer.other.clone())).await;
        let options = ConsumerOptions::default();
        let offers = peer.transport.consumer(&peer.other, options).await.unwrap();
        Offers { peer, offers }
    }

    /// Receives a frame, and returns its type and body. A chunk has its sequence number as body.
    async fn receive(&mut self) -> (String, Value) {
        let delivery = in_time(self.consumer.recv()).await.unwrap().unwrap();
        let message = delivery.message().clone();
        delivery.ack();
        if let Some(reply_to) = &message.reply_to {
            self.other = reply_to.to_string();
        }
        self.id = message.correlation_id.as_deref().unwrap().to_owned();
        let kind = message.message_type.as_deref().unwrap().to_owned();
        let body = match kind.as_str() {
            "stream.chunk" => message.headers.get(headers::STREAM_SEQ).unwrap().as_int().into(),
            _ if message.body.is_empty() => Value::Null,
            _ => Codec::decode(message.content_type.as_deref(), &message.body).unwrap(),
        };
        (kind, body)
    }

    /// Receives frames up to one of this type.
    async fn receive_type(&mut self, expected: &str) -> Value {
        loop {
            let (kind, body) = self.receive().await;
            if kind == expected {
                return body;
            }
        }
    }

    /// Waits until the receiver grants credit.
    async fn credit(&mut self) -> Value {
        loop {
            let credit = self.receive_type("stream.credit").await;
            if credit["until"] != 0 {
                return credit;
            }
        }
    }

    pub(crate) async fn send(&self, kind: &'static str, body: Value) {
        let message = Message::new(Codec::Json.encode(&body).unwrap());
        self.send_message(message.with_content_type("application/json").with_type(kind)).await;
    }

    async fn send_message(&self, message: Message) {
        let publisher = self.transport.publisher(PublisherOptions::default()).await.unwrap();
        let message = message
            .with_correlation_id(self.id.clone())
            .with_reply_to(self.queue.clone())
            .transient();
        // The other side may have ended.
        let _result =
            publisher.publish(Envelope::new(Address::queue(self.other.clone()), message)).await;
    }

    async fn send_chunk(&self, seq: i64, offset: i64, body: &'static [u8]) {
        self.send_message(chunk(seq, offset, body)).await;
    }

    /// Sends the chunks of `payload` with these sequence numbers.
    async fn send_chunks(&self, payload: &'static [u8], seqs: &[usize]) {
        for &seq in seqs {
            self.send_chunk(seq as i64, seq as i64 * 4, payload.chunks(4).nth(seq).unwrap()).await;
        }
    }

    async fn close(&self, payload: &[u8]) {
        let (chunks, length) = (payload.len().div_ceil(4), payload.len());
        let blake3 = ContentHash::of(payload).to_string();
        let body = json!({ "chunks": chunks, "length": length, "blake3": blake3 });
        self.send("stream.close", body).await;
    }
}

pub(crate) struct Offers {
    peer: Peer,
    offers: Consumer,
}

impl Offers {
    /// Drops the next offer, as a receiver does that does not find the sender's queue.
    pub(crate) async fn drop_next(&mut self) {
        in_time(self.offers.recv()).await.unwrap().unwrap().ack();
    }

    pub(crate) async fn accept(mut self) -> Peer {
        std::mem::swap(&mut self.peer.consumer, &mut self.offers);
        assert_eq!(self.peer.receive().await.0, "stream.open");
        std::mem::swap(&mut self.peer.consumer, &mut self.offers);
        self.peer
    }
}

fn chunk(seq: i64, offset: i64, body: &'static [u8]) -> Message {
    Message::new(Bytes::from_static(body))
        .with_type("stream.chunk")
        .with_content_type("application/octet-stream")
        .with_header(headers::STREAM_SEQ, HeaderValue::Int(seq))
        .with_header(headers::STREAM_OFFSET, HeaderValue::Int(offset))
        .with_header(headers::STREAM_CRC32C, i64::from(crc32c::crc32c(body)))
}

const PAYLOAD: &[u8] = b"abcdefghijklmnop";

/// Lets a sender act once it has credit, and checks the error code of the receiver. No file may remain.
async fn assert_fails(
    world: &World,
    code: &str,
    length: Option<u64>,
    act: impl AsyncFnOnce(&mut Peer),
) {
    let (transport, directory) = (world.transport().await, Directory::new());
    let (receiver, mut saves) = directory.start_saver(&transport).await;
    let mut sender = Peer::sender(world, length).await;
    sender.credit().await;
    act(&mut sender).await;
    assert_eq!(sender.receive_type("stream.fail").await["code"], code);
    // Otherwise the receiver repeats the outcome, and `stop` waits for it.
    sender.send("stream.bye", json!(null)).await;
    let mut progress = in_time(saves.recv()).await.unwrap();
    while in_time(progress.changed()).await.is_ok() {}
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), [""; 0]);
    transport.close(TIMEOUT).await.unwrap();
}

async fn receiver_accepts_reordered_and_duplicate_frames(world: &World) {
    let (transport, directory) = (world.transport().await, Directory::new());
    let (receiver, _saves) = directory.start_saver(&transport).await;
    let mut sender = Peer::sender(world, Some(15)).await;
    sender.credit().await;
    sender.close(&PAYLOAD[..15]).await;
    sender.send_chunks(&PAYLOAD[..15], &[3, 1, 1, 2, 3, 0, 0]).await;
    let done = sender.receive_type("stream.done").await;
    assert_eq!(done["length"], 15);
    // The receiver repeats the outcome until the sender confirms it.
    assert_eq!(sender.receive_type("stream.done").await, done);
    sender.send("stream.bye", json!(null)).await;
    assert_eq!(std::fs::read(directory.target()).unwrap(), &PAYLOAD[..15]);
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn receiver_requests_missing_chunks(world: &World) {
    let transport = world.transport().await;
    let (receiver, _reads) = start_reader(&transport).await;
    let mut sender = Peer::sender(world, None).await;
    sender.credit().await;
    sender.send_chunks(PAYLOAD, &[1, 3]).await;
    let missing = loop {
        let credit = sender.credit().await;
        if credit["missing"] != json!([]) {
            break credit["missing"].clone();
        }
    };
    assert_eq!(missing, json!([[0, 1], [2, 3]]));
    sender.send_chunks(PAYLOAD, &[0, 2]).await;
    sender.close(PAYLOAD).await;
    sender.receive_type("stream.done").await;
    receiver.stop(TIMEOUT).await;
}

async fn receiver_fails_if_chunks_stay_missing(world: &World) {
    assert_fails(world, "CHUNKS_MISSING", None, async |sender| {
        sender.send_chunks(PAYLOAD, &[1]).await;
        for _ in 0..5 {
            while sender.credit().await["missing"] != json!([[0, 1]]) {}
            sender.send("stream.alive", json!({ "sent": 2 })).await;
        }
    })
    .await;
}

async fn receiver_detects_corrupt_content(world: &World) {
    assert_fails(world, "CORRUPT", None, async |sender| {
        sender.send_chunks(PAYLOAD, &[0]).await;
        let wrong_checksum = chunk(1, 4, b"efgh").with_header(headers::STREAM_CRC32C, 7);
        sender.send_message(wrong_checksum).await;
    })
    .await;
    assert_fails(world, "CORRUPT", None, async |sender| {
        let mut truncated = chunk(0, 0, b"abcd");
        truncated.body.truncate(2);
        sender.send_message(truncated).await;
    })
    .await;
    assert_fails(world, "CORRUPT", None, async |sender| {
        sender.send_chunk(0, 0, b"abcd").await;
        sender.send_chunk(0, 0, b"abcX").await;
    })
    .await;
    assert_fails(world, "CORRUPT", None, async |sender| {
        sender.send_chunks(PAYLOAD, &[0, 1, 2, 3]).await;
        sender.close(b"abcdefghijklmnoX").await;
    })
    .await;
}

async fn receiver_rejects_chunks_that_violate_the_protocol(world: &World) {
    const CODE: &str = "BROKEN_PROTOCOL";
    let wrong_offset = async |sender: &mut Peer| sender.send_chunk(1, 5, b"efgh").await;
    let too_long = async |sender: &mut Peer| sender.send_chunk(0, 0, PAYLOAD).await;
    let beyond_the_credit = async |sender: &mut Peer| {
        sender.send_chunk(1_000, 4_000, b"abcd").await;
    };
    assert_fails(world, CODE, None, wrong_offset).await;
    assert_fails(world, CODE, None, too_long).await;
    assert_fails(world, CODE, None, beyond_the_credit).await;
    assert_fails(world, CODE, None, async |sender| {
        let mut without_offset = chunk(0, 0, b"abcd");
        without_offset.headers.remove(headers::STREAM_OFFSET);
        sender.send_message(without_offset).await;
    })
    .await;
    // More and less than announced.
    assert_fails(world, CODE, Some(6), async |sender| {
        sender.send_chunks(PAYLOAD, &[0, 1]).await;
    })
    .await;
    assert_fails(world, CODE, Some(1 << 30), async |sender| {
        sender.send_chunks(PAYLOAD, &[0, 1, 2, 3]).await;
        sender.close(PAYLOAD).await;
    })
    .await;
}

async fn receiver_ends_an_endless_stream_at_its_maximum_length(world: &World) {
    let (transport, directory) = (world.transport().await, Directory::new());
    let target = directory.target();
    let receiver = new_receiver().max_length(400).on(move |incoming: Incoming, _| {
        let target = target.clone();
        async move { Ok(incoming.save_to(target).await.map(drop)?) }
    });
    let receiver = receiver.start(&transport).await.unwrap();
    let mut sender = Peer::sender(world, None).await;
    let (mut seq, mut until) = (0, 0);
    let fail = loop {
        let (kind, body) = sender.receive().await;
        if kind == "stream.fail" {
            break body;
        }
        assert_eq!(kind, "stream.credit");
        until = until.max(body["until"].as_i64().unwrap());
        while seq < until {
            sender.send_chunk(seq, seq * 4, b"more").await;
            seq += 1;
        }
    };
    assert_eq!(fail["code"], "TOO_LARGE");
    assert!((100..=117).contains(&seq), "{seq}");
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), [""; 0]);
}

async fn receiver_rejects_invalid_offers(world: &World) {
    let transport = world.transport().await;
    let (receiver, mut reads) = start_reader(&transport).await;
    for (offer, code) in [
        (json!({ "chunk_size": 0, "length": null }), "BROKEN_PROTOCOL"),
        (json!({ "chunk_size": 1 << 30, "length": null }), "BROKEN_PROTOCOL"),
        (json!({ "chunk_size": 4, "length": 1_u64 << 60 }), "TOO_LARGE"),
        (json!({ "chunk_size": "4" }), "INVALID"),
    ] {
        let mut invalid = Peer::new(world).await;
        invalid.send("stream.open", offer).await;
        assert_eq!(invalid.receive_type("stream.fail").await["code"], code);

        let mut valid = Peer::sender(world, Some(0)).await;
        valid.credit().await;
        valid.close(b"").await;
        valid.receive_type("stream.done").await;
        valid.send("stream.bye", json!(null)).await;
        in_time(reads.recv()).await.unwrap().unwrap();
    }
    receiver.stop(TIMEOUT).await;
}

async fn receiver_without_a_queue_does_not_retry_in_a_loop(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    // Exclusive to the connection of the sender.
    let taken = world.name("taken");
    declare_queue(&*sending, Queue::exclusive(taken.clone())).await;
    let receiver = new_receiver().on(|_, _| async { panic!("the stream was accepted") });
    let naming = world.naming().with_template(NameTemplate::TransferQueue, taken);
    let receiver = receiver.start(&world.defaults().naming(naming).on(&receiving)).await.unwrap();
    let sender = sender_builder(&sending).accept_timeout(2 * SECOND);
    let sender = sender.connect().await.unwrap();
    // On virtual time, a loop without a pause would never end.
    let error = in_time(sender.send(SERVICE, Outgoing::seekable(Cursor::new("x")))).await;
    assert!(matches!(error, Err(StreamError::Unavailable { .. })), "{error:?}");
    receiver.stop(TIMEOUT).await;
}

async fn receiver_limits_senders_that_do_not_confirm_the_end(world: &World) {
    let transport = world.transport().await;
    let receiver = new_receiver()
        .concurrency(1)
        .idle_timeout(20 * SECOND)
        .on(|_, _| async { Err(HandlerError::rejected("NO", "no")) });
    let receiver = receiver.start(&transport).await.unwrap();
    // Four ended streams, and one in the slot of the handler.
    let mut silent = Vec::new();
    for _ in 0..5 {
        let mut sender = Peer::sender(world, None).await;
        assert_eq!(sender.receive_type("stream.fail").await["code"], "NO");
        silent.push(sender);
    }
    let mut sixth = Peer::sender(world, None).await;
    let early = timeout(5 * SECOND, sixth.receive_type("stream.fail")).await;
    assert!(early.is_err(), "no slot is free");
    silent[4].send("stream.bye", json!(null)).await;
    assert_eq!(sixth.receive_type("stream.fail").await["code"], "NO");
    receiver.stop(TIMEOUT).await;
}

async fn receiver_drops_offers_that_expired_on_their_way(world: &World) {
    let transport = world.transport().await;
    let receiver = new_receiver().on(|_, _| async { Err(HandlerError::rejected("NO", "no")) });
    let receiver = receiver.start(&transport).await.unwrap();
    let mut sender = Peer::new(world).await;
    let offers = sender.other.clone();
    // The clock of the sender is an hour behind.
    let start = transport.env().timestamp() - 3_600 * SECOND;
    let frame = |kind: &'static str, body: Value, seconds: u32| {
        let message = Message::new(Codec::Json.encode(&body).unwrap()).with_type(kind);
        message.with_content_type("application/json").with_timestamp(start + seconds * SECOND)
    };
    let offer = async |sender: &mut Peer, seconds| {
        (sender.id, sender.other) = (Env::system().new_id().to_string(), offers.clone());
        let open = frame("stream.open", json!({ "chunk_size": 4 }), seconds);
        sender.send_message(open.with_ttl(30 * SECOND)).await;
        sender.id.clone()
    };
    offer(&mut sender, 0).await;
    sender.receive_type("stream.fail").await;
    let unknown = json!({ "code": "UNKNOWN_STREAM", "reason": "" });
    sender.send_message(frame("stream.abort", unknown, 60)).await;
    sleep(SECOND / 10).await;
    for seconds in 0..30 {
        offer(&mut sender, seconds).await;
    }
    let valid = offer(&mut sender, 30).await;
    sender.receive().await;
    assert_eq!(sender.id, valid, "the first offer that is answered");

    // The clock of the sender is set back.
    sleep(5 * SECOND).await;
    let valid = offer(&mut sender, 0).await;
    let answered = async {
        sender.receive().await;
        while sender.id != valid {
            sender.receive().await;
        }
    };
    in_time(answered).await;
    receiver.stop(TIMEOUT).await;
}

async fn sender_rejects_invalid_credit(world: &World) {
    let sending = world.transport().await;
    let (sender, body) = (new_sender(&sending).await, payload(10 * CHUNK, 1));
    let outgoing = || Outgoing::seekable(Cursor::new(body.clone()));
    let offers = Peer::offers(world).await;
    let mut transfer = sender.start(SERVICE, outgoing()).unwrap();
    let mut receiver = offers.accept().await;
    receiver.send("stream.credit", json!({ "received": 0, "until": 4 })).await;
    for seq in 0..4 {
        assert_eq!(receiver.receive_type("stream.chunk").await, seq);
    }
    // No more chunks than granted: the next frame is a sign of life.
    assert_eq!(receiver.receive().await, ("stream.alive".to_owned(), json!({ "sent": 4 })));
    // More chunks received than sent.
    receiver.send("stream.credit", json!({ "received": 7, "until": 20 })).await;
    assert_eq!(receiver.receive_type("stream.abort").await["code"], "BROKEN_PROTOCOL");
    assert_eq!(in_time(transfer.finish()).await.unwrap_err().code(), "BROKEN_PROTOCOL");
    receiver.transport.close(TIMEOUT).await.unwrap();

    // More chunks received than the stream has, with and without a known length.
    for outgoing in [outgoing().with_length(10 * CHUNK as u64), outgoing()] {
        let offers = Peer::offers(world).await;
        let mut transfer = sender.start(SERVICE, outgoing).unwrap();
        let receiver = offers.accept().await;
        let credit = json!({ "received": u64::MAX - 1, "until": u64::MAX });
        receiver.send("stream.credit", credit).await;
        assert_eq!(in_time(transfer.finish()).await.unwrap_err().code(), "BROKEN_PROTOCOL");
        receiver.transport.close(TIMEOUT).await.unwrap();
    }
}

async fn sender_detects_a_wrong_hash(world: &World) {
    let sending = world.transport().await;
    let sender = new_sender(&sending).await;
    let offers = Peer::offers(world).await;
    let outgoing = Outgoing::seekable(Cursor::new(payload(CHUNK, 1)));
    let mut transfer = sender.start(SERVICE, outgoing).unwrap();
    let receiver = offers.accept().await;
    receiver.send("stream.done", json!({ "length": CHUNK, "blake3": "0".repeat(64) })).await;
    assert_eq!(in_time(transfer.finish()).await.unwrap_err().code(), "CORRUPT");
}

async fn sender_follows_a_replaced_queue(world: &World) {
    let sender = new_sender(&world.transport().await).await;
    let offers = Peer::offers(world).await;
    let outgoing = Outgoing::reader(Cursor::new(payload(3 * CHUNK, 1)));
    let _transfer = sender.start(SERVICE, outgoing).unwrap();
    let mut receiver = offers.accept().await;
    receiver.send("stream.credit", json!({ "received": 0, "until": 1 })).await;
    assert_eq!(receiver.receive_type("stream.chunk").await, 0);
    receiver.replace_queue().await;
    receiver.send("stream.credit", json!({ "received": 1, "until": 2 })).await;
    assert_eq!(receiver.receive_type("stream.chunk").await, 1);
}

async fn receiver_follows_a_replaced_queue(world: &World) {
    let (receiver, _reads) = start_reader(&world.transport().await).await;
    let mut sender = Peer::sender(world, None).await;
    sender.credit().await;
    sender.send_chunks(PAYLOAD, &[0, 1, 2, 3]).await;
    sender.replace_queue().await;
    sender.close(PAYLOAD).await;
    sender.receive_type("stream.done").await;
    receiver.stop(TIMEOUT).await;
}

async fn sender_rejects_a_second_receiver(world: &World) {
    let sending = world.transport().await;
    let sender = new_sender(&sending).await;
    let offers = Peer::offers(world).await;
    let outgoing = Outgoing::seekable(Cursor::new(payload(CHUNK, 1)));
    let transfer = sender.start(SERVICE, outgoing).unwrap();
    let mut first = offers.accept().await;
    let mut second = Peer::new(world).await;
    (second.id, second.other) = (first.id.clone(), first.other.clone());
    let credit = json!({ "received": 0, "until": 4 });
    first.send("stream.credit", credit.clone()).await;
    assert_eq!(first.receive_type("stream.chunk").await, 0);
    second.send("stream.credit", credit).await;
    assert_eq!(second.receive_type("stream.abort").await["code"], "SUPERSEDED");
    drop(transfer);
    assert_eq!(first.receive_type("stream.abort").await["code"], "ABORTED");
    // The sender repeats the abort if the receiver continues.
    first.send("stream.credit", json!({ "received": 1, "until": 5 })).await;
    assert_eq!(first.receive_type("stream.abort").await["code"], "UNKNOWN_STREAM");
}

async fn rejects_invalid_options(world: &World) {
    let transport = world.transport().await;
    let max = u32::try_from(transport.capabilities().max_message_size.unwrap()).unwrap();
    let builder = || sender_builder(&transport);
    for (builder, reason) in [
        (builder().accept_timeout(Duration::ZERO), ""),
        (builder().chunk_size(0), "chunk"),
        (builder().chunk_size(max), "chunk"),
        (builder().chunk_size(u32::MAX), "chunk"),
    ] {
        let error = builder.connect().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(reason), "{error}");
    }
    builder().chunk_size(max - 4_096).connect().await.unwrap();

    let long_name = postrider_patterns::StreamReceiver::new("x".repeat(230));
    for receiver in [new_receiver().max_length(0), long_name] {
        let error = receiver.on(|_, _| async { Ok(()) }).start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}

async fn accepts_the_maximum_duration(world: &World) {
    const MAX: Duration = Duration::MAX;
    let transport = world.transport().await;
    let receiver = new_receiver().idle_timeout(MAX).gaps(MAX, 5);
    let receiver = receiver.on(|mut incoming, _| async move {
        tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
        Ok(())
    });
    let _receiver = receiver.start(&transport).await.unwrap();
    let sender = sender_builder(&transport).accept_timeout(MAX).idle_timeout(MAX);
    let outgoing = Outgoing::seekable(Cursor::new("bytes"));
    let receipt = sender.connect().await.unwrap().send(SERVICE, outgoing).await.unwrap();
    assert_eq!(receipt.length, 5);
}
