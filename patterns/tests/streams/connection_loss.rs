use std::{
    io::{self, Cursor},
    sync::Mutex,
    time::Duration,
};

use postrider_core::{Queue, Topology};
use postrider_patterns::{ContentHash, Incoming, Outgoing, StreamError};
use serde_json::json;
use tokio::{
    io::{copy, sink},
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    streams::{
        CHUNK, SERVICE, limited, new_receiver, new_sender, payload, protocol::Peer, sender_builder,
        start_partially, start_reader, wait_for_bytes,
    },
    support::{Connection, SECOND, TIMEOUT, TestTransport, World, assert_at_most, in_time, tests},
};

tests! {
    any_broker:
        survives_connection_losses_of_the_sender,
        survives_connection_losses_of_the_receiver,
        survives_connection_losses_of_both,
        unanswered_offer_survives_a_connection_loss,
        outcome_survives_a_connection_loss,
        another_receiver_continues_after_a_crash,
        another_receiver_continues_after_a_stop,
        unseekable_source_cannot_restart,
        restarted_sender_resumes,
        restarted_sender_resumes_after_waiting_for_memory,
        receiver_times_out_without_a_sender,
        sender_times_out_without_a_receiver;
    in_memory:
        restarted_sender_is_served_while_confirms_are_slow,
        redelivered_offer_survives_a_failed_start,
        another_stream_with_the_same_id_is_refused;
}

/// The minimum idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

const HALF: usize = 50 * CHUNK;

async fn transfer_with_losses(world: &World, cut: impl AsyncFn(usize, &Connection, &Connection)) {
    let (sending, receiving) = (world.connect().await, world.connect().await);
    let (receiver, mut reads) = start_reader(&receiving.transport).await;
    let sender = new_sender(&sending.transport).await;
    let body = payload(300 * CHUNK + 5, 4);
    let (source, limit) = limited(body.clone());
    let mut transfer = sender.start(SERVICE, Outgoing::reader(source)).unwrap();
    for round in 1..=5 {
        let bytes = (50 * round * CHUNK) as u64;
        limit.set(bytes);
        // Some chunks are still in transit.
        wait_for_bytes(&mut transfer.progress(), bytes - 20 * CHUNK as u64).await;
        cut(round, &sending, &receiving).await;
    }
    limit.set(u64::MAX);
    let receipt = in_time(transfer.finish()).await.unwrap();
    assert_eq!(receipt.hash, ContentHash::of(&body));
    assert!(reads.recv().await.unwrap().unwrap().body == body);
    receiver.stop(TIMEOUT).await;
}

async fn survives_connection_losses_of_the_sender(world: &World) {
    transfer_with_losses(world, async |_, sending, _| sending.cut().await).await;
}

async fn survives_connection_losses_of_the_receiver(world: &World) {
    transfer_with_losses(world, async |_, _, receiving| receiving.cut().await).await;
}

async fn survives_connection_losses_of_both(world: &World) {
    transfer_with_losses(world, async |round, sending, receiving| {
        if round != 1 {
            sending.cut().await;
        }
        if round != 2 {
            receiving.cut().await;
        }
    })
    .await;
}

async fn unanswered_offer_survives_a_connection_loss(world: &World) {
    let (sending, mut offers) = (world.connect().await, Peer::offers(world).await);
    let sender = sender_builder(&sending.transport).accept_timeout(2 * TIMEOUT);
    let sender = sender.idle_timeout(IDLE_TIMEOUT).connect().await.unwrap();
    let source = Cursor::new(payload(CHUNK, 1));
    let mut transfer = sender.start(SERVICE, Outgoing::seekable(source)).unwrap();
    offers.drop_next().await;
    // The idle timeout does not apply yet.
    sleep(IDLE_TIMEOUT + SECOND).await;
    sending.cut().await;
    let refusal = json!({ "code": "NO", "class": "REJECTED", "message": "no", "again": false });
    offers.accept().await.send("stream.fail", refusal).await;
    assert_eq!(in_time(transfer.finish()).await.unwrap_err().code(), "NO");
}

async fn outcome_survives_a_connection_loss(world: &World) {
    let (sending, receiving) = (world.connect().await, world.transport().await);
    let (done, mut finished) = mpsc::channel(1);
    let (resume, resumed) = oneshot::channel::<()>();
    let resumed = Mutex::new(Some(resumed));
    let receiver = new_receiver().on(move |mut incoming: Incoming, _| {
        let (done, resumed) = (done.clone(), resumed.lock().unwrap().take());
        async move {
            copy(&mut incoming, &mut sink()).await?;
            done.send(()).await?;
            Ok(resumed.unwrap().await?)
        }
    });
    let receiver = receiver.start(&receiving).await.unwrap();
    let sender = new_sender(&sending.transport).await;
    let source = Cursor::new(payload(10 * CHUNK, 1));
    let mut transfer = sender.start(SERVICE, Outgoing::seekable(source)).unwrap();
    in_time(finished.recv()).await.unwrap();
    // The receiver sends the outcome to a queue that is lost with the connection.
    resume.send(()).unwrap();
    sending.cut().await;
    assert_eq!(in_time(transfer.finish()).await.unwrap().length, 10 * CHUNK as u64);
    receiver.stop(TIMEOUT).await;
}

async fn another_receiver_continues_after_a_crash(world: &World) {
    let (sending, crashing) = (world.transport().await, world.transport().await);
    let (_first, _reads) = start_reader(&crashing).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 5));
    let (mut transfer, limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    let (second, mut reads) = start_reader(&world.transport().await).await;
    crashing.close(Duration::ZERO).await.unwrap_or_default();
    limit.set(u64::MAX);
    assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    assert!(reads.recv().await.unwrap().unwrap().body == body);
    second.stop(TIMEOUT).await;
}

async fn another_receiver_continues_after_a_stop(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (first, _reads) = start_reader(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 5));
    let (mut transfer, limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    let (second, mut reads) = start_reader(&world.transport().await).await;
    let report = first.stop(Duration::ZERO).await;
    assert_eq!((report.released, report.still_running), (1, 0));
    limit.set(u64::MAX);
    assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    assert!(reads.recv().await.unwrap().unwrap().body == body);
    second.stop(TIMEOUT).await;
}

async fn unseekable_source_cannot_restart(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (first, _reads) = start_reader(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 5));
    let (mut transfer, _limit) = start_partially(&sender, &body, HALF, Outgoing::reader).await;
    let (second, mut reads) = start_reader(&world.transport().await).await;
    first.stop(Duration::ZERO).await;
    let error = in_time(transfer.finish()).await.unwrap_err();
    assert!(matches!(error, StreamError::NotResumable { offset: 0 }), "{error}");
    let error = in_time(reads.recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    second.stop(TIMEOUT).await;
}

async fn restarted_sender_resumes(world: &World) {
    let (crashing, receiving) = (world.transport().await, world.transport().await);
    let (receiver, mut reads) = start_reader(&receiving).await;
    let (sender, body) = (new_sender(&crashing).await, payload(2 * HALF, 6));
    let (mut transfer, _limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    crashing.close(Duration::ZERO).await.unwrap_or_default();
    let error = in_time(transfer.finish()).await.unwrap_err();
    assert!(error.is_resumable(), "{error}");

    let sending = world.transport().await;
    let (source, limit) = limited(body.clone());
    let outgoing = Outgoing::seekable(source).with_id(transfer.id());
    let mut transfer = new_sender(&sending).await.start(SERVICE, outgoing).unwrap();
    // The source cannot be read yet: the receiver reports what it already has.
    wait_for_bytes(&mut transfer.progress(), HALF as u64).await;
    limit.set(u64::MAX);
    assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    assert!(reads.recv().await.unwrap().unwrap().body == body);
    receiver.stop(TIMEOUT).await;
}

async fn restarted_sender_resumes_after_waiting_for_memory(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let receiver = new_receiver().memory(16 * CHUNK as u64);
    let receiver = receiver.on(|mut incoming: Incoming, _| async move {
        copy(&mut incoming, &mut sink()).await?;
        Ok(())
    });
    let receiver = receiver.start(&receiving).await.unwrap();
    let (sender, body) = (new_sender(&sending).await, payload(10 * CHUNK, 1));
    let (mut first, limit) = start_partially(&sender, &body, CHUNK, Outgoing::reader).await;

    // The second stream waits for memory, and its sender crashes.
    let crashing = world.transport().await;
    let body = payload(10 * CHUNK, 2);
    let outgoing = || Outgoing::seekable(Cursor::new(body.clone()));
    let mut second = new_sender(&crashing).await.start(SERVICE, outgoing()).unwrap();
    sleep(SECOND / 2).await;
    crashing.close(Duration::ZERO).await.unwrap_or_default();
    in_time(second.finish()).await.unwrap_err();

    let mut second = sender.start(SERVICE, outgoing().with_id(second.id())).unwrap();
    sleep(SECOND / 2).await;
    limit.set(u64::MAX);
    in_time(first.finish()).await.unwrap();
    let start = sending.env().now();
    let receipt = in_time(second.finish()).await.unwrap();
    assert_at_most(start.elapsed(), 20 * SECOND);
    assert_eq!(receipt.hash, ContentHash::of(&body));
    receiver.stop(TIMEOUT).await;
}

async fn restarted_sender_is_served_while_confirms_are_slow(world: &World) {
    let (sending, crashing) = (world.transport().await, world.transport().await);
    let queue = Queue::classic(world.naming().stream_queue(SERVICE)).with_expires(60 * SECOND);
    sending.declare(&Topology::new().queue(queue)).await.unwrap();
    let outgoing = || Outgoing::seekable(Cursor::new(payload(CHUNK, 1)));
    let first = new_sender(&crashing).await.start(SERVICE, outgoing()).unwrap();
    sleep(SECOND).await;
    crashing.close(Duration::ZERO).await.unwrap_or_default();
    let sender = new_sender(&sending).await;
    let mut second = sender.start(SERVICE, outgoing().with_id(first.id())).unwrap();
    sleep(SECOND).await;

    // The second offer arrives before the receiver learns that the first sender is gone.
    let receiving = world.memory_transport();
    receiving.broker().hold_confirms();
    let clustered = TestTransport::claiming(receiving.clone(), |it| it.cluster = true);
    let _receiver = start_reader(&clustered).await;
    sleep(SECOND).await;
    receiving.broker().release_confirms();
    assert_eq!(timeout(SECOND, second.finish()).await.unwrap().unwrap().length, CHUNK as u64);
}

async fn redelivered_offer_survives_a_failed_start(world: &World) {
    let sender = new_sender(&world.transport().await).await;
    // The offer comes again after the failure, or before it.
    for fails_after in [Duration::ZERO, 5 * SECOND] {
        let receiving = world.connect().await;
        let failing = TestTransport::new(receiving.transport.clone());
        let (receiver, _reads) = start_reader(&(failing.clone() as _)).await;
        failing.fail_next_declaration(fails_after);
        let source = Cursor::new(payload(CHUNK, 1));
        let mut transfer = sender.start(SERVICE, Outgoing::seekable(source)).unwrap();
        sleep(SECOND / 100).await;
        receiving.cut().await;
        let receipt = timeout(10 * SECOND, transfer.finish()).await.unwrap().unwrap();
        assert_eq!(receipt.length, CHUNK as u64);
        receiver.stop(TIMEOUT).await;
    }
}

async fn another_stream_with_the_same_id_is_refused(world: &World) {
    let transport = world.transport().await;
    let _receiver = start_reader(&transport).await;
    let (sender, body) = (new_sender(&transport).await, payload(10 * CHUNK, 1));
    let (mut first, limit) = start_partially(&sender, &body, CHUNK, Outgoing::reader).await;
    let other = sender_builder(&transport).chunk_size(100).connect().await.unwrap();
    let outgoing = Outgoing::reader(&b"abc"[..]).with_id(first.id());
    let refused = timeout(SECOND, other.send(SERVICE, outgoing)).await.unwrap().unwrap_err();
    assert_eq!(refused.code(), StreamError::Busy(String::new()).code());
    limit.set(u64::MAX);
    assert_eq!(in_time(first.finish()).await.unwrap().hash, ContentHash::of(&body));
}

async fn receiver_times_out_without_a_sender(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let (done, mut finished) = mpsc::channel(1);
    let receiver = new_receiver().idle_timeout(IDLE_TIMEOUT);
    let receiver = receiver.on(move |mut incoming: Incoming, _| {
        let done = done.clone();
        async move { Ok(done.send(copy(&mut incoming, &mut sink()).await).await?) }
    });
    let receiver = receiver.start(&receiving).await.unwrap();
    let (sender, body) = (new_sender(&sending).await, payload(10 * CHUNK, 6));
    let (_transfer, _limit) = start_partially(&sender, &body, CHUNK, Outgoing::seekable).await;
    sending.close(Duration::ZERO).await.unwrap_or_default();
    let error = in_time(finished.recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
    receiver.stop(TIMEOUT).await;
}

async fn sender_times_out_without_a_receiver(world: &World) {
    let sending = world.transport().await;
    let sender = sender_builder(&sending).idle_timeout(IDLE_TIMEOUT);
    let sender = sender.connect().await.unwrap();
    let offers = Peer::offers(world).await;
    let source = Cursor::new(payload(10 * CHUNK, 6));
    let mut transfer = sender.start(SERVICE, Outgoing::seekable(source)).unwrap();
    let receiver = offers.accept().await;
    receiver.send("stream.credit", json!({ "received": 0, "until": 2 })).await;
    let error = in_time(transfer.finish()).await.unwrap_err();
    assert!(matches!(error, StreamError::IdleTimeout { after: IDLE_TIMEOUT }), "{error}");
}
