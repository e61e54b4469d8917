use std::sync::Arc;

use futures_util::stream;
use postrider_core::{Address, ErrorKind, Message, Queue, Transport};
use postrider_patterns::{
    Codec, ConcurrencyLimit, Context, HandlerError, Limits, RpcServer, Running, headers,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    rpc::{Double, slow_server, start_server},
    support::{
        Fault, Log, SECOND, World, declare_queue, eventually, publish, ready, take, tests, text,
    },
};

tests! {
    in_memory:
        answers_requests_of_plain_clients,
        answers_and_dead_letters_undecodable_requests,
        acknowledges_requests_without_a_caller,
        handles_a_request_again_if_its_reply_cannot_be_published,
        closing_the_transport_waits_for_the_reply,
        closing_the_transport_too_early_leaves_the_request_to_another_server,
        describes_its_methods,
        rejects_invalid_servers;
}

async fn answers_requests_of_plain_clients(world: &World) {
    let transport = world.transport().await;
    let _server = start_server(&transport).await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    for timestamp in [json!("yesterday"), json!(1_767_225_600), json!(null)] {
        let body = json!({
            "method": "double", "params": {"number": 4, "extra": [1]}, "timestamp": timestamp,
        });
        let request = Message::new(body.to_string());
        let request = request.with_reply_to("replies").with_correlation_id("1");
        publish(&*transport, Address::queue("rpc_math"), request).await;
        let reply = take(&*transport, "replies").await;
        assert_eq!(reply.body, r#"{"status":"success","data":8}"#);
        assert_eq!(reply.correlation_id.as_deref(), Some("1"));
    }
}

async fn answers_and_dead_letters_undecodable_requests(world: &World) {
    let transport = world.transport().await;
    let _server = start_server(&transport).await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    for (content_type, body) in [
        ("application/json", "{\"method\": "),
        ("application/json", "{\"params\": {}}"),
        ("text/plain", "double 21"),
    ] {
        let request = Message::new(body)
            .with_content_type(content_type)
            .with_reply_to("replies")
            .with_header("tenant", "north");
        publish(&*transport, Address::queue("rpc_math"), request).await;
        let reply = take(&*transport, "replies").await;
        let reply: Value = Codec::decode(reply.content_type.as_deref(), &reply.body).unwrap();
        assert_eq!(reply["code"], "UNDECODABLE");

        let dead = take(&*transport, "dead_letter_rpc_math").await;
        assert_eq!(
            (&*dead.body, dead.content_type.as_deref()),
            (body.as_bytes(), Some(content_type))
        );
        for (header, value) in [
            ("tenant", "north"),
            (headers::ERROR_CLASS, "INVALID"),
            (headers::ERROR_CODE, "UNDECODABLE"),
            (headers::ORIGIN_QUEUE, "rpc_math"),
        ] {
            assert_eq!(text(&dead, header), Some(value));
        }
        assert!(!text(&dead, headers::ERROR_MESSAGE).unwrap().is_empty());
    }
}

async fn acknowledges_requests_without_a_caller(world: &World) {
    let transport = world.transport().await;
    let server = start_server(&transport).await;
    let request = Message::new(r#"{"method":"double","params":{"number":4}}"#);
    for request in [request.clone().with_reply_to("no_such_queue"), request] {
        publish(&*transport, Address::queue("rpc_math"), request).await;
    }
    eventually(|| server.stats(), |stats| stats.acked == 2).await;
    server.stop(SECOND).await;
    assert_eq!(ready(&*transport, "rpc_math").await, 0);
}

/// Starts a server whose method logs the attempt and takes a second.
async fn start_logging_server(transport: &Arc<dyn Transport>) -> (Running, Log<u32>) {
    let log = Log::default();
    let attempts = log.clone();
    let server = RpcServer::new("math").method_named("slow", move |(): (), context: Context| {
        attempts.push(context.attempt());
        async {
            sleep(SECOND).await;
            Ok(())
        }
    });
    (server.start(transport).await.unwrap(), log)
}

/// Starts a server and sends it a request, which it has begun to handle.
async fn call_slowly(
    serving: &Arc<dyn Transport>,
    calling: &Arc<dyn Transport>,
) -> (Running, Log<u32>) {
    let (server, log) = start_logging_server(serving).await;
    declare_queue(&**calling, Queue::exclusive("replies")).await;
    let request = Message::new(r#"{"method":"slow","params":null}"#).with_reply_to("replies");
    publish(&**calling, Address::queue("rpc_math"), request).await;
    eventually(|| log.len(), |started| *started == 1).await;
    (server, log)
}

async fn handles_a_request_again_if_its_reply_cannot_be_published(world: &World) {
    let (serving, calling) = (world.transport().await, world.transport().await);
    let (server, log) = call_slowly(&serving, &calling).await;
    world.begin(Fault::Alarm).await;
    eventually(|| log.len(), |started| *started == 2).await;
    assert_eq!((server.stats().acked, server.stats().released), (0, 1));
    world.end(Fault::Alarm).await;
    let reply = take(&*calling, "replies").await;
    assert_eq!(reply.body, r#"{"status":"success","data":null}"#);
    server.stop(SECOND).await;
    assert_eq!((log.len(), ready(&*calling, "rpc_math").await), (2, 0));
}

async fn closing_the_transport_waits_for_the_reply(world: &World) {
    let (serving, calling) = (world.transport().await, world.transport().await);
    let (server, _log) = call_slowly(&serving, &calling).await;
    serving.close(10 * SECOND).await.unwrap();
    assert_eq!(server.stats().acked, 1);
    take(&*calling, "replies").await;
}

async fn closing_the_transport_too_early_leaves_the_request_to_another_server(world: &World) {
    let (serving, calling) = (world.transport().await, world.transport().await);
    let (server, _log) = call_slowly(&serving, &calling).await;
    serving.close(SECOND / 2).await.unwrap_err();
    sleep(2 * SECOND).await;
    assert_eq!(server.stats().acked, 0);
    let (_other, log) = start_logging_server(&calling).await;
    take(&*calling, "replies").await;
    assert_eq!(log.len(), 1);
}

fn counting(server: RpcServer) -> RpcServer {
    server.stream_method_named("count", |to: u32, _| async move {
        Ok(stream::iter((0..to).map(Ok::<_, HandlerError>)))
    })
}

async fn describes_its_methods(_: &World) {
    let server = counting(slow_server()).concurrency(4).max_waiting(100);
    assert_eq!(
        serde_json::to_value(server.describe()).unwrap(),
        json!({
            "service": "math", "concurrency": 4, "max_waiting": 100,
            "methods": [
                {"name": "count", "streams": true},
                {"name": "double", "streams": false},
            ],
        })
    );
}

async fn rejects_invalid_servers(world: &World) {
    let transport = world.transport().await;
    let (server, limit) = (slow_server, ConcurrencyLimit::new(1));
    for (server, reason) in [
        (RpcServer::new("math"), "method"),
        (server().method(|request: Double, _| async move { Ok(request.number) }), "double"),
        (server().max_waiting(0), ""),
        (server().max_waiting(u64::MAX), ""),
        (server().with(limit.clone()).with(Arc::new(limit)), ""),
    ] {
        let error = server.start(&transport).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(reason), "{error}");
    }
    let no_bytes = Limits::default().with_max_body_bytes(0);
    let limited = world.defaults().limits(no_bytes).on(&transport);
    assert_eq!(server().start(&limited).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(transport.queue_info("rpc_math").await.unwrap().is_none());
}
