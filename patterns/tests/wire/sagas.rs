use std::sync::Arc;

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{Context, HandlerError, RpcServer, Sagas, Store, store::InMemoryStore};

use crate::{
    support::{declare_queue, publish, take},
    wire::connect,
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
    let handler = |_: serde_json::Value, _: Context| async { Ok(()) };
    let inventory = RpcServer::new("inventory")
        .method_named("reserve", |_: serde_json::Value, _: Context| async { Ok("shelf 1") })
        .method_named("release", handler);
    let _inventory = inventory.start(&transport).await.unwrap();
    let steps = RpcServer::new("saga_steps").method_named(
        "ship",
        move |_: serde_json::Value, _: Context| async move {
            let error = HandlerError::rejected("CLOSED", "come back tomorrow");
            if is_refused { Err(error) } else { Ok(()) }
        },
    );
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
