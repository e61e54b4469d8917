use std::collections::HashSet;

use postrider_core::{Address, Envelope, Message, Queue, Transport};
use postrider_testkit::{nats::Server, wait::eventually_async};
use postrider_transport_nats::{DEDUPLICATION_ID, Nats};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::support::{
    SECOND, consume, limit_stream, next, publish, reports, request, start, take, to,
};

#[tokio::test]
async fn events_wait_for_a_client_and_keep_their_order_at_a_full_queue() {
    let (server, first) = start("", &[Queue::durable("q").single_active_consumer()]).await;
    first.close(5 * SECOND).await.unwrap();
    limit_stream(&server, "postrider_queue_q", 8).await;
    for number in 0..20 {
        request(&server, "postrider.exchange.events.q", vec![number]).await;
    }
    let second = Nats::connect(&server.url()).await.unwrap();
    reports(&second, "messages wait for the queue 'q'").await;
    let mut consumer = consume(&second, "q").await;
    for number in 0..20 {
        let delivery = next(&mut consumer).await;
        assert_eq!(
            (delivery.address(), delivery.message().body[0]),
            (&Address::exchange("events", "q"), number)
        );
        delivery.ack();
    }
}

#[tokio::test]
async fn an_event_for_a_missing_exchange_shows() {
    let (server, transport) = start("", &[]).await;
    request(&server, "postrider.exchange.shop~events.q", "").await;
    reports(&transport, "the exchange 'shop.events'").await;
}

#[tokio::test]
async fn unreadable_headers_mark_their_message_and_stop_no_queue() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    let (mut consumer, mut socket) = (consume(&transport, "q").await, raw_client(&server).await);
    for (subject, line) in
        [("postrider.queue.q", &b"city: K\xf6ln"[..]), ("postrider.exchange.events.q", b"no colon")]
    {
        send_raw(&mut socket, subject, line, "bad").await;
        let delivery = next(&mut consumer).await;
        assert!(
            delivery.info().malformed.is_some() && delivery.message().body == "bad",
            "{delivery:?}"
        );
        delivery.ack();
        publish(&transport, to("q", "good")).await;
        assert_eq!(take(&mut consumer).await, "good");
        assert_eq!(transport.queue_info("q").await.unwrap().unwrap().unsettled, Some(0));
    }
}

#[tokio::test]
async fn a_backlog_with_unreadable_headers_is_worked_off() {
    let (server, transport) = start("", &[Queue::durable("q")]).await;
    let mut socket = raw_client(&server).await;
    for number in 0..300 {
        let line = if number % 2 == 0 { "no colon" } else { "city: Bonn" };
        send_raw(&mut socket, "postrider.queue.q", line.as_bytes(), &number.to_string()).await;
    }
    let ready = async || transport.queue_info("q").await.unwrap().unwrap().ready;
    eventually_async(ready, |it| *it == 300).await;
    let (mut consumer, mut seen) = (consume(&transport, "q").await, HashSet::new());
    reports(&transport, "postrider_queue_q has messages with unreadable headers").await;
    while seen.len() < 300 {
        seen.insert(take(&mut consumer).await);
    }
}

#[tokio::test]
async fn a_request_gets_the_reply_of_a_method_or_the_reason() {
    let (server, transport) = start("", &[Queue::durable("rpc_greeter")]).await;
    limit_stream(&server, "postrider_queue_rpc_greeter", 1).await;
    let (mut consumer, subject) =
        (consume(&transport, "rpc_greeter").await, "postrider.call.greeter.say.hello");
    let serving = async {
        let call = next(&mut consumer).await;
        assert_eq!(call.message().message_type.as_deref(), Some("say.hello"));
        assert_eq!(request(&server, subject, "{}").await["code"], "UNAVAILABLE");
        let inbox = Address::queue(call.message().reply_to.clone().unwrap());
        publish(&transport, Envelope::new(inbox, Message::new(r#"{"data":7}"#))).await;
    };
    assert_eq!(tokio::join!(request(&server, subject, "{}"), serving).0["data"], 7);
}

#[tokio::test]
async fn the_duplicate_window_drops_a_repetition_but_no_retry() {
    let (_server, transport) = start("", &[Queue::durable("q"), Queue::durable("other")]).await;
    for (queue, id, delay) in [("q", "a\r\n", 0), ("q", "b", 1), ("other", "b", 1)] {
        let mut envelope = to(queue, id).after(delay * SECOND / 10);
        envelope.message.headers.set(DEDUPLICATION_ID, id);
        publish(&transport, envelope.clone()).await;
        publish(&transport, envelope).await;
        let mut consumer = consume(&transport, queue).await;
        let first = next(&mut consumer).await;
        assert!(first.message().headers.is_empty());
        first.retry(SECOND / 5);
        let second = next(&mut consumer).await;
        assert_eq!(second.info().failures, 1);
        second.ack();
    }
}

pub(crate) async fn raw_client(server: &Server) -> TcpStream {
    let mut socket = TcpStream::connect(server.address()).await.unwrap();
    socket.write_all(b"CONNECT {\"headers\":true}\r\n").await.unwrap();
    socket
}

/// `line` is a header, which need not be valid.
pub(crate) async fn send_raw(socket: &mut TcpStream, subject: &str, line: &[u8], body: &str) {
    let headers = [b"NATS/1.0\r\n", line, b"\r\n\r\n"].concat();
    let command = format!("HPUB {subject} {} {}\r\n", headers.len(), headers.len() + body.len());
    socket
        .write_all(&[command.as_bytes(), &headers, body.as_bytes(), b"\r\n"].concat())
        .await
        .unwrap();
}
