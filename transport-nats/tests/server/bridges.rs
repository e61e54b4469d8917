use futures_util::StreamExt;
use postrider_core::{Binding, ErrorKind, Queue, Topology, Transport};
use postrider_testkit::{
    nats::Server,
    wait::{TIMEOUT, eventually_async},
};
use postrider_transport_nats::{Export, Import, Nats, SUBJECT};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    plain_clients::{raw_client, send_raw},
    support::{
        SECOND, consume, create_stream, edit_stream, empties, event, limit_stream, next, publish,
        reports, request, start, take, through_proxy, topology,
    },
};

async fn start_with_orders() -> (Server, Nats) {
    let (server, transport) = start("", &[Queue::durable("q").single_active_consumer()]).await;
    transport
        .declare(&Topology::new().bind(Binding::queue("events", "q", "orders.#")))
        .await
        .unwrap();
    create_stream(
        &server,
        &json!({ "name": "ORDERS", "subjects": ["orders.>"], "discard": "new" }),
    )
    .await;
    request(&server, "orders.placed", "old").await;
    (server, transport)
}

/// Returns the number of its messages and consumers.
async fn orders(server: &Server) -> [u64; 2] {
    let info = request(server, "$JS.API.STREAM.INFO.ORDERS", "").await;
    ["messages", "consumer_count"].map(|it| info["state"][it].as_u64().unwrap())
}

#[tokio::test]
async fn an_import_keeps_the_order_across_a_crash_and_leaves_the_stream_alone() {
    let (server, setup) = start_with_orders().await;
    setup.close(5 * SECOND).await.unwrap();
    let (proxy, first) = through_proxy(&server, "").await;
    let import = Import::events("orders.placed").with_target("events").topology();
    first.declare(&import).await.unwrap();
    limit_stream(&server, "postrider_queue_q", 1).await;
    publish(&first, event("q", "blocker")).await;
    for number in 0..20 {
        request(&server, "orders.placed", vec![number]).await;
        request(&server, "orders.other", "").await;
    }
    reports(&first, "messages wait for the queue 'q'").await;
    drop(proxy);
    limit_stream(&server, "postrider_queue_q", 100).await;

    let second = Nats::connect(&server.url()).await.unwrap();
    let mut consumer = consume(&second, "q").await;
    assert_eq!(take(&mut consumer).await, "blocker");
    for number in 0..20 {
        assert_eq!(take(&mut consumer).await, vec![number]);
    }
    second.remove(&import).await.unwrap();
    assert_eq!(orders(&server).await, [41, 0]);
}

#[tokio::test]
async fn imported_tasks_wait_for_their_queue_and_survive_unreadable_headers() {
    let (server, transport) = start_with_orders().await;
    for (subjects, kind) in [
        ("none", ErrorKind::NotFound),
        (">", ErrorKind::Invalid),
        ("orders.>.a", ErrorKind::Invalid),
        ("postrider.queue.q", ErrorKind::Invalid),
    ] {
        assert_eq!(
            transport
                .declare(&Import::tasks(subjects, "ship").topology())
                .await
                .unwrap_err()
                .kind(),
            kind,
            "{subjects}"
        );
    }
    transport.declare(&Import::tasks("orders.*", "ship").with_history().topology()).await.unwrap();
    transport.declare(&topology(&[Queue::durable("ship")])).await.unwrap();
    let mut consumer = consume(&transport, "ship").await;
    let task = next(&mut consumer).await;
    let (kind, subject) =
        (task.message().message_type.as_deref(), task.message().headers.get(SUBJECT).unwrap());
    assert_eq!((kind, subject.as_text()), (Some("ship"), Some("orders.placed")));
    task.ack();
    empties(&transport, "ship").await;

    let mut socket = raw_client(&server).await;
    send_raw(&mut socket, "orders.placed", b"no colon", "bad").await;
    let bad = next(&mut consumer).await;
    assert!(bad.info().malformed.is_some(), "{bad:?}");
    request(&server, "orders.placed", "good").await;
    assert_eq!(take(&mut consumer).await, "good");
    assert_eq!(orders(&server).await, [3, 1]);
}

#[tokio::test]
async fn an_import_goes_on_beside_a_message_that_is_too_large() {
    let (server, mut transport) = start_with_orders().await;
    transport.declare(&Import::events("orders.>").with_target("events").topology()).await.unwrap();
    request(&server, "orders.placed", vec![0; 1 << 20]).await;
    reports(&transport, "max_payload").await;
    for body in ["before a takeover", "after it"] {
        request(&server, "orders.placed", body).await;
        assert_eq!(take(&mut consume(&transport, "q").await).await, body);
        transport.close(5 * SECOND).await.unwrap();
        transport = Nats::connect(&server.url()).await.unwrap();
    }
}

#[tokio::test]
async fn an_export_reaches_subscribers_and_streams_and_does_not_return() {
    let (server, transport) = start_with_orders().await;
    let client = async_nats::connect(server.url()).await.unwrap();
    let mut plain = client.subscribe("shop.>").await.unwrap();
    let export = Export::events("orders.>").with_exchange("events");
    let all = export
        .topology()
        .and(export.with_prefix("shop").topology())
        .and(Import::events("orders.>").with_target("events").topology());
    transport.declare(&all).await.unwrap();
    let mut consumer = consume(&transport, "q").await;
    request(&server, "orders.placed", "theirs").await;
    assert_eq!(take(&mut consumer).await, "theirs");

    limit_stream(&server, "ORDERS", 2).await;
    let mut talkative = client.subscribe("orders.paid=20now").await.unwrap();
    tokio::spawn(async move {
        while let Some(message) = talkative.next().await {
            client.publish(message.reply.unwrap(), "{}".into()).await.unwrap();
        }
    });
    publish(&transport, event("orders.paid now", "ours")).await;
    let received = timeout(TIMEOUT, plain.next()).await.unwrap().unwrap();
    assert_eq!((&*received.subject, &*received.payload), ("shop.orders.paid=20now", &b"ours"[..]));
    reports(&transport, "orders.> is not exported: maximum messages").await;
    edit_stream(&server, "ORDERS", "max_msgs", json!(-1)).await;
    eventually_async(async || orders(&server).await, |it| it[0] == 3).await;
    request(&server, "orders.placed", "last").await;
    assert_eq!([take(&mut consumer).await, take(&mut consumer).await], ["ours", "last"]);
    transport.remove(&all).await.unwrap();
    assert_eq!(request(&server, "$JS.API.STREAM.NAMES", "").await["total"], 8);
}

#[tokio::test]
async fn an_export_without_the_permission_shows() {
    let config = "authorization { users: [{ user: ann, permissions: { publish: { deny: 'shop.>' } } }] }\nno_auth_user: ann";
    let (_server, transport) = start(config, &[]).await;
    transport
        .declare(&Export::events(">").with_exchange("events").with_prefix("shop").topology())
        .await
        .unwrap();
    publish(&transport, event("paid", "")).await;
    reports(&transport, "may not publish to shop.paid").await;
}
