use std::sync::Arc;

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    Codec, Context, HandlerError, RpcServer, Sagas, Store, store::InMemoryStore,
};
use serde_json::{Value, json};

use crate::{
    support::{declare_queue, publish, take},
    wire::{bodies::encodings, connect, decoded},
};

const START: &str = r#"{"type":"execute_saga","saga":{"saga_id":"order-7","steps":[
    {"step_id":"stock","action_name":"inventory.reserve","compensate_name":"inventory.release",
     "action_data":{"order":7},"compensate_data":{"order":7},"max_retries":3,"timeout":300},
    {"step_id":"parcel","action_name":"ship"}
]}}"#;

/// Starts a saga without the client, and returns the replies to it and to a repeated request that is invalid.
async fn replies(is_refused: bool) -> [Message; 2] {
    let transport = connect().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let handler = |_: Value, _: Context| async { Ok(()) };
    let inventory = RpcServer::new("inventory")
        .method_named("reserve", |_: Value, _: Context| async { Ok("shelf 1") })
        .method_named("release", handler);
    let _inventory = inventory.start(&transport).await.unwrap();
    let steps =
        RpcServer::new("saga_steps").method_named("ship", move |_: Value, _: Context| async move {
            let error = HandlerError::rejected("CLOSED", "come back tomorrow");
            if is_refused { Err(error) } else { Ok(()) }
        });
    let _steps = steps.start(&transport).await.unwrap();
    let _sagas = Sagas::new(&transport, &store).accept_requests(true).start().await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let mut replies = Vec::new();
    for body in [START, r#"{"type":"execute_saga","saga":{"saga_id":"order-7","steps":[]}}"#] {
        let start = Message::new(body).with_correlation_id("1").with_reply_to("replies");
        publish(&*transport, Address::exchange("saga_bus", "saga.transactions"), start).await;
        let reply = take(&*transport, "replies").await;
        assert_eq!(reply.correlation_id.as_deref(), Some("1"));
        assert_eq!(reply.content_type.as_deref(), Some("application/json"));
        assert!(reply.durable && reply.headers.is_empty());
        replies.push(reply);
    }
    replies.try_into().unwrap()
}

#[tokio::test(start_paused = true)]
async fn completed_saga() {
    let [reply, error] = replies(false).await;
    assert_eq!(
        reply.body,
        r#"{"saga_id":"order-7","status":"completed","steps":[{"step_id":"stock","status":"completed","result":"shelf 1"},{"step_id":"parcel","status":"completed","result":null}]}"#
    );
    assert_eq!(
        error.body,
        r#"{"code":"SAGA_EXISTS","message":"start: a saga with this ID was started with another name or input. Use a new ID (saga: order-7)","status":"error"}"#
    );
}

#[tokio::test(start_paused = true)]
async fn compensated_saga() {
    let [reply, _] = replies(true).await;
    assert_eq!(
        reply.body,
        r#"{"saga_id":"order-7","status":"compensated","steps":[{"step_id":"stock","status":"compensated"},{"step_id":"parcel","status":"failed"}],"error":{"class":"REJECTED","code":"CLOSED","message":"come back tomorrow"}}"#
    );
}

fn request(steps: &[Value]) -> Value {
    json!({"type": "execute_saga", "more": 1, "saga": {"saga_id": "7", "more": 1, "steps": steps}})
}

/// Returns the reply to a request. The method `echo` returns its params.
async fn reply_to(request: Message) -> Value {
    let transport = connect().await;
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let steps = RpcServer::new("saga_steps")
        .method_named("echo", |params: Value, _: Context| async { Ok(params) });
    let _steps = steps.start(&transport).await.unwrap();
    let _sagas = Sagas::new(&transport, &store).accept_requests(true).start().await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let request = request.with_correlation_id("1").with_reply_to("replies");
    publish(&*transport, Address::exchange("saga_bus", "saga.any"), request).await;
    let reply = take(&*transport, "replies").await;
    assert_eq!(reply.content_type.as_deref(), Some("application/json"));
    decoded(&reply)
}

#[tokio::test(start_paused = true)]
async fn requests_have_any_encoding_and_defaults() {
    let data = json!({"all": [null, true, -1, u64::MAX, 0.5, "a", {}]});
    let steps = [
        json!({"step_id": "a", "action_name": "echo", "more": 1}),
        json!({"step_id": "b", "action_name": "saga_steps.echo", "action_data": data, "timeout": 0.5}),
        json!({"step_id": "c", "action_name": "echo", "action_data": null, "timeout": 1, "max_retries": 0}),
    ];
    for message in encodings(&request(&steps)) {
        let report = reply_to(message).await;
        let results = [0, 1, 2].map(|step| &report["steps"][step]["result"]);
        assert_eq!(results, [&json!({}), &data, &Value::Null], "{report}");
    }
    for message in encodings(&json!({"type": "saga_status", "saga_id": "7"})) {
        assert_eq!(reply_to(message).await["code"], "NOT_FOUND");
    }
}

#[tokio::test(start_paused = true)]
async fn limits_of_requests() {
    let unknown = |id: u32| json!({"step_id": id.to_string(), "action_name": "unknown"});
    let nulls = json!({"step_id": "a", "action_name": "echo", "compensate_name": null, "compensate_data": null});
    for (steps, status) in [
        ((0..1_000).map(unknown).collect(), "failed"),
        ((0..1_001).map(unknown).collect(), "error"),
        (vec![json!({"step_id": "a", "action_name": "echo", "compensate_data": 7})], "error"),
        (vec![nulls], "completed"),
    ] {
        let reply = reply_to(Message::new(request(&steps).to_string())).await;
        assert_eq!(reply["status"], status, "{}", reply["message"]);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_with_infinity_are_refused() {
    for field in ["action_data", "compensate_data"] {
        let step =
            json!({"step_id": "a", "action_name": "echo", "compensate_name": "echo", field: [0.1]});
        let mut body = Codec::MessagePack.encode(&request(&[step])).unwrap().to_vec();
        let at = body.windows(8).position(|bytes| bytes == 0.1_f64.to_be_bytes()).unwrap();
        body[at..at + 8].copy_from_slice(&f64::INFINITY.to_be_bytes());
        let reply = reply_to(Message::new(body)).await;
        assert!(reply["message"].to_string().contains("JSON has no number inf"), "{reply}");
    }
}
