use std::{io::Cursor, sync::Mutex, time::Duration};

use futures_util::{StreamExt, stream};
use postrider_patterns::{
    Codec, ContentHash, ErrorClass, HandlerError, Incoming, Outgoing, StreamError,
};
use tokio::{
    io::AsyncReadExt,
    sync::{mpsc, oneshot},
};

use crate::{
    streams::{
        CHUNK, SERVICE, limited, new_receiver, new_sender, payload, sender_builder,
        start_partially, start_reader, wait_for_bytes,
    },
    support::{SECOND, TIMEOUT, World, assert_at_most, eventually, in_time, tests, with_codec},
};

tests! {
    any_broker:
        transfers_payloads_of_any_length_with_metadata,
        receivers_share_concurrent_transfers,
        same_stream_can_be_sent_repeatedly,
        slow_reader_applies_backpressure,
        waits_for_a_slow_source,
        transfers_wait_for_the_memory_limit,
        send_fails_without_a_free_receiver,
        sender_receives_the_error_of_the_handler,
        abort_ends_the_reader;
    in_memory:
        offers_and_transfers_outlast_the_consumer_timeout;
}

async fn transfers_payloads_of_any_length_with_metadata(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (_receiver, mut reads) = start_reader(&receiving).await;
    for codec in [Codec::MessagePack, Codec::Json] {
        let sender = sender_builder(&with_codec(&sending, codec));
        let sender = sender.connect().await.unwrap();
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 40 * CHUNK, 40 * CHUNK + 7] {
            let body = payload(length, 1);
            let outgoing = Outgoing::reader(Cursor::new(body.clone()))
                .with_name("a name")
                .with_content_type("video/mp4")
                .with_metadata("author", "Ada")
                .with_metadata("année", "2026");
            let receipt = sender.send(SERVICE, outgoing).await.unwrap();
            assert_eq!(receipt.length, length as u64);
            assert_eq!(receipt.hash, ContentHash::of(&body));
            let read = reads.recv().await.unwrap().unwrap();
            assert!(read.body == body);
            assert_eq!(read.name.as_deref(), Some("a name"));
            assert_eq!(read.content_type.as_deref(), Some("video/mp4"));
            let metadata = [("année", "2026"), ("author", "Ada")];
            let metadata = metadata.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(read.metadata, metadata);
            assert_eq!(read.length, None);
        }
    }
}

async fn same_stream_can_be_sent_repeatedly(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (_receiver, mut reads) = start_reader(&receiving).await;
    tokio::spawn(async move { while reads.recv().await.is_some() {} });
    let sender = new_sender(&sending).await;
    let (id, body) = (sending.env().new_id(), payload(3 * CHUNK, 1));
    for _ in 0..20 {
        let outgoing = Outgoing::seekable(Cursor::new(body.clone())).with_id(id);
        let before = sending.env().now();
        let receipt = in_time(sender.send(SERVICE, outgoing)).await.unwrap();
        assert_eq!(receipt.hash, ContentHash::of(&body));
        assert_at_most(before.elapsed(), 20 * SECOND);
    }
}

async fn receivers_share_concurrent_transfers(world: &World) {
    let sending = world.transport().await;
    let sender = new_sender(&sending).await;
    let mut receivers = Vec::new();
    for _ in 0..3 {
        let transport = world.transport().await;
        let (running, mut reads) = start_reader(&transport).await;
        let counted = tokio::spawn(async move {
            let mut bodies = Vec::new();
            while let Some(read) = reads.recv().await {
                bodies.push(ContentHash::of(&read.unwrap().body));
            }
            bodies
        });
        receivers.push((transport, running, counted));
    }
    let sent: Vec<_> = stream::iter(0..24)
        .map(|number| {
            let body = payload(20 * CHUNK + number, number as u64);
            let sender = sender.clone();
            async move {
                let outgoing = Outgoing::seekable(Cursor::new(body));
                sender.send(SERVICE, outgoing).await.unwrap().hash
            }
        })
        .buffer_unordered(24)
        .collect()
        .await;
    let mut received = Vec::new();
    for (_transport, running, counted) in receivers {
        running.stop(TIMEOUT).await;
        received.extend(counted.await.unwrap());
    }
    let sort = |mut hashes: Vec<ContentHash>| {
        hashes.sort_by_key(|hash| *hash.as_bytes());
        hashes
    };
    assert_eq!(sort(received), sort(sent));
}

async fn slow_reader_applies_backpressure(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (resume, resumed) = oneshot::channel::<()>();
    let resumed = Mutex::new(Some(resumed));
    let (done, mut finished) = mpsc::channel(1);
    let receiver = new_receiver()
        .window(4)
        .on(move |mut incoming: Incoming, _| {
            let (resumed, done) = (resumed.lock().unwrap().take(), done.clone());
            async move {
                let mut first = vec![0; CHUNK];
                incoming.read_exact(&mut first).await?;
                // Longer than the idle timeout of either side.
                resumed.unwrap().await?;
                let mut rest = Vec::new();
                incoming.read_to_end(&mut rest).await?;
                Ok(done.send(first.len() + rest.len()).await?)
            }
        })
        .idle_timeout(6 * SECOND)
        .start(&receiving)
        .await
        .unwrap();
    let sender = sender_builder(&sending).idle_timeout(6 * SECOND);
    let sender = sender.connect().await.unwrap();
    let (source, limit) = limited(payload(100 * CHUNK, 2));
    limit.set(u64::MAX);
    let mut transfer = sender.start(SERVICE, Outgoing::seekable(source)).unwrap();
    wait_for_bytes(&mut transfer.progress(), 4 * CHUNK as u64).await;
    tokio::time::sleep(10 * SECOND).await;
    // Two chunks at the reader, a window of four, and one that was read in advance.
    assert!(limit.read() <= 7 * CHUNK as u64, "{} bytes were read", limit.read());
    resume.send(()).unwrap();
    assert_eq!(in_time(transfer.finish()).await.unwrap().length, 100 * CHUNK as u64);
    assert_eq!(finished.recv().await, Some(100 * CHUNK));
    receiver.stop(TIMEOUT).await;
}

async fn waits_for_a_slow_source(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let receiver = new_receiver()
        .on(|mut incoming: Incoming, _| async move {
            tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
            Ok(())
        })
        .idle_timeout(6 * SECOND)
        .start(&receiving)
        .await
        .unwrap();
    let sender = new_sender(&sending).await;
    let (source, limit) = limited(payload(4 * CHUNK, 3));
    limit.set(CHUNK as u64);
    let mut transfer = sender.start(SERVICE, Outgoing::reader(source)).unwrap();
    tokio::time::sleep(10 * SECOND).await;
    limit.set(u64::MAX);
    in_time(transfer.finish()).await.unwrap();
    receiver.stop(TIMEOUT).await;
}

async fn transfers_wait_for_the_memory_limit(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (receiver, mut reads) = start_reader(&receiving).await;
    let sender = sender_builder(&sending).window(4).memory(4 * CHUNK as u64);
    let sender = sender.connect().await.unwrap();
    let (first, limit) = limited(payload(10 * CHUNK, 1));
    let mut first = sender.start(SERVICE, Outgoing::reader(first)).unwrap();
    limit.set(CHUNK as u64);
    wait_for_bytes(&mut first.progress(), CHUNK as u64).await;
    let (second, other) = limited(payload(10 * CHUNK, 2));
    other.set(u64::MAX);
    let mut second = sender.start(SERVICE, Outgoing::reader(second)).unwrap();
    limit.set(9 * CHUNK as u64);
    wait_for_bytes(&mut first.progress(), 9 * CHUNK as u64).await;
    assert_eq!(other.read(), 0);
    limit.set(u64::MAX);
    in_time(first.finish()).await.unwrap();
    in_time(second.finish()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(reads.recv().await.unwrap().unwrap().body.len(), 10 * CHUNK);
    }
    receiver.stop(TIMEOUT).await;
}

async fn send_fails_without_a_free_receiver(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let sender = sender_builder(&sending).accept_timeout(3 * SECOND);
    let sender = sender.connect().await.unwrap();
    let before = sending.env().now();
    let none = sender.send(SERVICE, Outgoing::reader(Cursor::new("x"))).await;
    assert!(matches!(none, Err(StreamError::Unavailable { .. })), "{none:?}");
    assert_at_most(before.elapsed(), SECOND);

    // The handler occupies the only slot.
    let (done, mut finished) = mpsc::channel(1);
    let receiver = new_receiver()
        .concurrency(1)
        .on(move |incoming: Incoming, _| {
            let done = done.clone();
            async move {
                done.send(()).await?;
                std::future::pending::<()>().await;
                drop(incoming);
                Ok(())
            }
        })
        .start(&receiving)
        .await
        .unwrap();
    let mut first = sender.start(SERVICE, Outgoing::reader(Cursor::new("x"))).unwrap();
    finished.recv().await.unwrap();
    let full = sender.send(SERVICE, Outgoing::reader(Cursor::new("x"))).await;
    assert!(matches!(full, Err(StreamError::Unavailable { .. })), "{full:?}");
    // Another receiver has a free slot.
    let (_other, mut reads) = start_reader(&world.transport().await).await;
    let second = sender.send(SERVICE, Outgoing::reader(Cursor::new("y"))).await;
    assert_eq!(second.unwrap().length, 1);
    assert_eq!(reads.recv().await.unwrap().unwrap().body, b"y");
    first.abort("enough");
    assert!(matches!(first.finish().await, Err(StreamError::Aborted { .. })));
    receiver.stop(Duration::ZERO).await;
}

async fn sender_receives_the_error_of_the_handler(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let receiver = new_receiver()
        .max_length(1_000_000)
        .on(|mut incoming: Incoming, _| async move {
            match incoming.name() {
                Some("no") => Err(HandlerError::rejected("QUOTA", "your disk is full")),
                Some("half") => {
                    incoming.read_u8().await?;
                    Ok(())
                }
                Some("bug") => panic!("secret"),
                _ => Err(std::io::Error::other("password is hunter2").into()),
            }
        })
        .start(&receiving)
        .await
        .unwrap();
    let sender = new_sender(&sending).await;
    let send = async |name: &str, length: usize| {
        let outgoing = Outgoing::seekable(Cursor::new(payload(length, 1))).with_name(name);
        in_time(sender.send(SERVICE, outgoing)).await.unwrap_err()
    };
    let error = send("no", 100_000).await;
    assert_eq!((error.class(), error.code()), (ErrorClass::Rejected, "QUOTA"));
    assert!(error.to_string().contains("your disk is full"));
    let error = send("half", 900_000).await;
    assert_eq!((error.class(), error.code()), (ErrorClass::Cancelled, "NOT_READ"));
    for name in ["bug", "fault"] {
        let error = send(name, 10).await;
        assert_eq!(error.class(), ErrorClass::Internal);
        assert!(!error.to_string().contains("secret") && !error.to_string().contains("hunter2"));
    }
    let long = Outgoing::reader(Cursor::new("x")).with_length(1_000_001);
    let error = in_time(sender.send(SERVICE, long)).await.unwrap_err();
    assert_eq!(error.code(), "TOO_LARGE");
    receiver.stop(TIMEOUT).await;
}

async fn abort_ends_the_reader(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (receiver, mut reads) = start_reader(&receiving).await;
    let sender = new_sender(&sending).await;
    for dropped in [false, true] {
        let body = payload(10 * CHUNK, 1);
        let (mut transfer, _limit) =
            start_partially(&sender, &body, 5 * CHUNK, Outgoing::reader).await;
        if dropped {
            drop(transfer);
        } else {
            transfer.abort("changed");
            transfer.abort("twice");
            let error = transfer.finish().await.unwrap_err();
            assert!(matches!(error, StreamError::Aborted { reason } if reason == "changed"));
        }
        let error = in_time(reads.recv()).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionAborted, "{error}");
    }
    receiver.stop(TIMEOUT).await;
}

async fn offers_and_transfers_outlast_the_consumer_timeout(world: &World) {
    world.memory_transport().broker().set_consumer_timeout(SECOND);
    let transport = world.transport().await;
    let receiver = new_receiver().memory(16 * CHUNK as u64);
    let receiver = receiver.on(|mut incoming: Incoming, _| async move {
        incoming.read_to_end(&mut Vec::new()).await?;
        Ok(())
    });
    let receiver = receiver.start(&transport).await.unwrap();
    let (sender, body) = (new_sender(&transport).await, payload(10 * CHUNK, 1));
    let (first, limit) = start_partially(&sender, &body, CHUNK, Outgoing::reader).await;
    // Its offer stays unacknowledged while it waits for memory.
    let second = sender.start(SERVICE, Outgoing::reader(Cursor::new(body.clone()))).unwrap();
    tokio::time::sleep(3 * SECOND).await;
    assert_eq!(receiver.stats().acked, 0);
    limit.set(u64::MAX);
    for mut transfer in [first, second] {
        assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    }
    eventually(|| receiver.stats(), |stats| stats.acked == 2).await;
    receiver.stop(TIMEOUT).await;
}
