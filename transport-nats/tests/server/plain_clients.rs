use std::collections::HashSet;

use postrider_core::{Address, Queue, Transport};
use postrider_testkit::{nats::Server, wait::eventually_async};
use postrider_transport_nats::Nats;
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
    for (subject, line) in [("queue.q", &b"city: K\xf6ln"[..]), ("exchange.events.q", b"no colon")]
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
        send_raw(&mut socket, "queue.q", line.as_bytes(), &number.to_string()).await;
    }
    let ready = async || transport.queue_info("q").await.unwrap().unwrap().ready;
    eventually_async(ready, |it| *it == 300).await;
    let (mut consumer, mut seen) = (consume(&transport, "q").await, HashSet::new());
    reports(&transport, "postrider_queue_q has messages with unreadable headers").await;
    while seen.len() < 300 {
        seen.insert(take(&mut consumer).await);
    }
}

async fn raw_client(server: &Server) -> TcpStream {
    let mut socket = TcpStream::connect(server.address()).await.unwrap();
    socket.write_all(b"CONNECT {\"headers\":true}\r\n").await.unwrap();
    socket
}

/// `line` is a header, which need not be valid.
async fn send_raw(socket: &mut TcpStream, subject: &str, line: &[u8], body: &str) {
    let headers = [b"NATS/1.0\r\n", line, b"\r\n\r\n"].concat();
    let command =
        format!("HPUB postrider.{subject} {} {}\r\n", headers.len(), headers.len() + body.len());
    socket
        .write_all(&[command.as_bytes(), &headers, body.as_bytes(), b"\r\n"].concat())
        .await
        .unwrap();
}
