use std::{borrow::Cow, sync::Arc};

use futures_util::stream;
use postrider_core::{Address, Exchange, HeaderValue, Message, Queue};
use postrider_patterns::{
    CallOptions, Codec, DomainError, Gather, HandlerError, InMemoryIdempotencyStore, Request,
    RpcClient, RpcServer,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    support::{SECOND, declare_queue, int, publish, receive, take, text, with_codec},
    wire::{CODECS, assert_body, bind, connect},
};

#[derive(Serialize, Deserialize)]
struct Reserve {
    sku: String,
    quantity: u32,
}

impl Request for Reserve {
    const METHOD: &'static str = "reserve";
    type Reply = Reserved;
}

#[derive(Debug, Serialize, Deserialize)]
struct Reserved {
    left: u32,
}

#[tokio::test(start_paused = true)]
async fn request_and_properties() {
    for codec in CODECS {
        let transport = connect().await;
        declare_queue(&*transport, Queue::classic("rpc_inventory")).await;
        let client = RpcClient::builder(&with_codec(&transport, codec));
        let client = client.connect().await.unwrap();
        // The client checks for a consumer before the call.
        let request = receive(&*transport, "rpc_inventory");
        let call = async {
            client
                .call("inventory", &Reserve { sku: "cd-1".to_owned(), quantity: 3 })
                .await
                .unwrap_err()
        };
        let request = tokio::select! {
            biased;
            request = request => request,
            error = call => panic!("{error}"),
        };
        let request = request.message();
        assert_body(
            request,
            codec,
            r#"{"method":"reserve","params":{"sku":"cd-1","quantity":3},"timestamp":"2026-01-01T00:00:00.000Z"}"#,
            "83a66d6574686f64a772657365727665a6706172616d7382a3736b75a463642d31a87175\
             616e7469747903a974696d657374616d70b8323032362d30312d30315430303a30303a30\
             302e3030305a",
        );
        assert!(request.reply_to.as_ref().unwrap().starts_with("reply_client_"));
        assert_ne!(request.correlation_id, request.message_id);
        assert_eq!(request.message_type.as_deref(), Some("reserve"));
        assert_eq!(request.ttl, Some(30 * SECOND));
        assert!(!request.durable);
        assert!(request.headers.is_empty());
    }
}

async fn answer(codec: Codec, method: &str, params: Value) -> Message {
    let transport = connect().await;
    let _server = RpcServer::new("inventory")
        .method(|request: Reserve, _| async move {
            if request.quantity > 20 {
                return Err(HandlerError::rejected("OUT_OF_STOCK", "only 20 are left"));
            }
            Ok(Reserved { left: 20 - request.quantity })
        })
        .start(&transport)
        .await
        .unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let body = codec.encode(&json!({"method": method, "params": params})).unwrap();
    let request = Message::new(body)
        .with_content_type(codec.content_type())
        .with_reply_to("replies")
        .with_correlation_id("call-1");
    publish(&*transport, Address::queue("rpc_inventory"), request).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(reply.correlation_id.as_deref(), Some("call-1"));
    reply
}

#[tokio::test(start_paused = true)]
async fn replies_and_errors() {
    for codec in CODECS {
        let good = json!({"sku": "cd-1", "quantity": 3});
        let reply = answer(codec, "reserve", good.clone()).await;
        assert_body(
            &reply,
            codec,
            r#"{"status":"success","data":{"left":17}}"#,
            "82a6737461747573a773756363657373a46461746181a46c65667411",
        );
        assert!(reply.headers.is_empty());

        let reply = answer(codec, "reserve", json!({"sku": "cd-1", "quantity": 21})).await;
        assert_body(
            &reply,
            codec,
            r#"{"status":"error","message":"only 20 are left","code":"OUT_OF_STOCK"}"#,
            "83a6737461747573a56572726f72a76d657373616765b06f6e6c7920323020617265206c\
             656674a4636f6465ac4f55545f4f465f53544f434b",
        );
        assert_eq!(text(&reply, "postrider-error-class"), Some("REJECTED"));

        let reply = answer(codec, "revoke", good).await;
        assert_body(
            &reply,
            codec,
            r#"{"status":"error","message":"there is no method 'revoke'","code":"UNKNOWN_METHOD"}"#,
            "83a6737461747573a56572726f72a76d657373616765bb7468657265206973206e6f206d\
             6574686f6420277265766f6b6527a4636f6465ae554e4b4e4f574e5f4d4554484f44",
        );
        assert_eq!(text(&reply, "postrider-error-class"), Some("UNSUPPORTED"));

        let reply = answer(codec, "reserve", json!({"sku": "cd-1"})).await;
        let body: Value = Codec::decode(Some(codec.content_type()), &reply.body).unwrap();
        assert_eq!(body["code"], "INVALID_PARAMS");
        assert!(body["message"].as_str().unwrap().contains("quantity"));
        assert_eq!(text(&reply, "postrider-error-class"), Some("INVALID"));
    }
}

#[derive(Serialize, Deserialize)]
struct Count {
    to: u64,
}

impl Request for Count {
    const METHOD: &'static str = "count";
    type Reply = u64;
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{most} is the most")]
struct TooMany {
    most: u64,
}

impl DomainError for TooMany {
    fn code(&self) -> Cow<'static, str> {
        "TOO_MANY".into()
    }
}

const REQUEST: &str = r#"{"method":"count","params":{"to":3}}"#;

fn request(id: &'static str) -> Message {
    Message::new(REQUEST).with_reply_to("replies").with_correlation_id(id)
}

#[tokio::test(start_paused = true)]
async fn cancellation() {
    let transport = connect().await;
    bind(&*transport, Exchange::direct("rpc_math"), "cancel", "cancel").await;
    declare_queue(&*transport, Queue::classic("rpc_math")).await;
    let client = RpcClient::new(&transport).await.unwrap();
    let call = client.call("math", &Count { to: 3 });
    let request = tokio::select! {
        biased;
        request = take(&*transport, "rpc_math") => request,
        outcome = call => panic!("{outcome:?}"),
    };
    let cancel = take(&*transport, "cancel").await;
    assert_eq!(cancel.message_type.as_deref(), Some("postrider.cancel"));
    assert_eq!(cancel.correlation_id, request.correlation_id);
    assert_eq!(cancel.reply_to, request.reply_to);
    assert_eq!(cancel.ttl, Some(60 * SECOND));
    assert!(cancel.body.is_empty() && cancel.headers.is_empty() && !cancel.durable);
}

#[tokio::test(start_paused = true)]
async fn idempotency_key_and_broadcast() {
    let transport = connect().await;
    bind(&*transport, Exchange::direct("rpc_math"), "all", "all").await;
    declare_queue(&*transport, Queue::classic("rpc_math")).await;
    let client = RpcClient::builder(&with_codec(&transport, Codec::Json)).name("till");
    let client = client.connect().await.unwrap();
    let options = CallOptions::default().with_idempotency_key("order-7");
    let request = tokio::select! {
        biased;
        request = take(&*transport, "rpc_math") => request,
        outcome = client.call_with("math", &Count { to: 3 }, options) => panic!("{outcome:?}"),
    };
    assert_eq!(text(&request, "postrider-idempotency-key"), Some("order-7"));
    assert_eq!(text(&request, "postrider-caller"), Some("till"));
    assert!(text(&request, "postrider-fingerprint").is_some());
    assert_eq!(request.headers.len(), 3);

    let _consumer = transport.consumer("rpc_math", Default::default()).await.unwrap();
    let count = Count { to: 3 };
    let to_all = tokio::select! {
        biased;
        request = take(&*transport, "all") => request,
        outcome = client.gather("math", &count, Gather::all()) => panic!("{outcome:?}"),
    };
    assert_eq!(to_all.body, request.body);
    assert!(to_all.headers.is_empty());
}

#[tokio::test(start_paused = true)]
async fn withdrawal() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::classic("rpc_math")).await;
    let client = RpcClient::builder(&with_codec(&transport, Codec::Json)).name("till");
    let client = client.connect().await.unwrap();
    let options = CallOptions::default();
    let request = tokio::select! {
        biased;
        request = take(&*transport, "rpc_math") => request,
        outcome = client.withdraw("math", "count", "order-7", options) => panic!("{outcome:?}"),
    };
    assert_eq!(
        request.body,
        r#"{"method":"postrider.withdraw","params":{"caller":"till","method":"count","key":"order-7"},"timestamp":"2026-01-01T00:00:00.000Z"}"#
    );
    // An idempotent call without a key.
    assert_eq!(text(&request, "postrider-idempotency-key"), request.message_id.as_deref());
}

#[tokio::test(start_paused = true)]
async fn withdrawn_request() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let _server = RpcServer::new("math")
        .method(|count: Count, _| async move { Ok(count.to) })
        .idempotency_store(Arc::new(InMemoryIdempotencyStore::default()))
        .start(&transport)
        .await
        .unwrap();
    for (body, reply) in [
        (
            r#"{"method":"postrider.withdraw","params":{"method":"count","key":"order-7"}}"#,
            r#"{"status":"success","data":false}"#,
        ),
        (
            REQUEST,
            r#"{"status":"error","message":"the caller has withdrawn this request; use a new idempotency key","code":"WITHDRAWN"}"#,
        ),
    ] {
        let request = Message::new(body)
            .with_reply_to("replies")
            .with_header("postrider-idempotency-key", "order-7");
        publish(&*transport, Address::queue("rpc_math"), request).await;
        assert_eq!(take(&*transport, "replies").await.body, reply);
    }
}

#[tokio::test(start_paused = true)]
async fn reply_to_a_broadcast() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let server = RpcServer::new("math").method(|count: Count, _| async move { Ok(count.to) });
    let _server = server.start(&transport).await.unwrap();
    publish(&*transport, Address::exchange("rpc_math", "all"), request("1")).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(reply.body, r#"{"status":"success","data":3}"#);
    assert_eq!(text(&reply, "postrider-instance").map(str::len), Some(36));
    assert_eq!(reply.headers.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn streamed_reply() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let server = RpcServer::new("math")
        .stream_method(|count: Count, _| async move { Ok(stream::iter((0..count.to).map(Ok))) });
    let _server = server.start(&transport).await.unwrap();
    let wanted = request("1").with_header("postrider-stream-credit", 2);
    publish(&*transport, Address::queue("rpc_math"), wanted).await;
    let mut control_queue = None;
    let mut run = None;
    for seq in 0..4 {
        if seq == 2 {
            // Without credit, the server sends signs of life.
            let sign = take(&*transport, "replies").await;
            assert_eq!(sign.body, r#"{"status":"success","data":null}"#);
            assert_eq!((int(&sign, "postrider-stream-seq"), sign.headers.len()), (None, 1));
            let queue: String = control_queue.clone().unwrap();
            let credit = Message::new("")
                .with_type("postrider.credit")
                .with_correlation_id("1")
                .with_reply_to("replies")
                .with_header("postrider-stream-credit", 10);
            publish(&*transport, Address::queue(queue), credit).await;
        }
        let frame = take(&*transport, "replies").await;
        assert_eq!(int(&frame, "postrider-stream-seq"), Some(seq));
        assert_eq!(frame.correlation_id.as_deref(), Some("1"));
        let queue = frame.reply_to.clone().unwrap().into_owned();
        assert!(queue.starts_with("rpc_math.control."), "{queue}");
        assert_eq!(*control_queue.get_or_insert(queue.clone()), queue);
        let this_run = text(&frame, "postrider-stream-run").unwrap().to_owned();
        assert_eq!(*run.get_or_insert(this_run.clone()), this_run);
        let end = frame.headers.get("postrider-stream-end").and_then(HeaderValue::as_bool);
        if seq < 3 {
            assert_eq!(frame.body, format!(r#"{{"status":"success","data":{seq}}}"#));
            assert_eq!((end, frame.headers.len()), (None, 2));
        } else {
            assert_eq!(frame.body, r#"{"status":"success","data":null}"#);
            assert_eq!((end, frame.headers.len()), (Some(true), 3));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn domain_error() {
    let transport = connect().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let server = RpcServer::new("math")
        .method(|_count: Count, _| async move { Err(HandlerError::domain(TooMany { most: 2 })) });
    let _server = server.start(&transport).await.unwrap();
    publish(&*transport, Address::queue("rpc_math"), request("1")).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(reply.body, r#"{"status":"error","message":"2 is the most","code":"TOO_MANY"}"#);
    assert_eq!(text(&reply, "postrider-error-class"), Some("REJECTED"));
    assert_eq!(text(&reply, "postrider-error-detail"), Some(r#"{"most":2}"#));

    let body = Codec::MessagePack.encode(&serde_json::json!({
        "method": "count", "params": {"to": 3},
    }));
    let packed = Message::new(body.unwrap())
        .with_content_type("application/msgpack")
        .with_reply_to("replies");
    publish(&*transport, Address::queue("rpc_math"), packed).await;
    let reply = take(&*transport, "replies").await;
    let expected = HeaderValue::Bytes(b"\x81\xa4most\x02".as_slice().into());
    assert_eq!(reply.headers.get("postrider-error-detail"), Some(&expected));
}
