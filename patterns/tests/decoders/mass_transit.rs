use postrider_core::Message;
use postrider_patterns::decoder::MassTransit;
use serde_json::{Value, json};

use super::reading::{assert_data, read};
use crate::support::{World, tests};

tests! {
    in_memory: reads_envelopes_and_raw_json, refuses_what_it_cannot_honour;
}

const TYPES: [&str; 2] = ["urn:message:Shop:Placed", "urn:message:Shop:IOrderEvent"];

fn envelope(changes: &Value) -> Message {
    let mut body = json!({
        "messageId": "m", "requestId": null, "responseAddress": null, "expirationTime": null,
        "messageType": TYPES, "message": {"order": 7}, "headers": {},
    });
    body.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    Message::new(body.to_string()).with_content_type("application/vnd.masstransit+json")
}

fn raw() -> Message {
    let message = Message::new(r#"{"order":7}"#).with_content_type("application/json");
    message.with_message_id("m").with_header("MT-MessageType", TYPES.join(";"))
}

async fn reads_envelopes_and_raw_json(world: &World) {
    let plain = MassTransit::new().key_field("order");
    let mapped = plain.clone().map_type("Shop:IOrderEvent", "order");
    for (decoder, name) in [(plain, "Shop:Placed"), (mapped, "order")] {
        let labelled = envelope(&json!({}));
        for message in [Message::new(labelled.body.clone()), labelled, raw()] {
            let event = read::<Value>(world, decoder.clone(), message).await;
            assert_eq!(event, Ok(json!([name, "m", "7", 1, {"order": 7}])));
        }
    }
    let own = Message::new(r#"{"event_type":"a","data":1}"#).with_type("a");
    assert_data(read::<Value>(world, MassTransit::new(), own).await, Ok(json!(1)));
}

async fn refuses_what_it_cannot_honour(world: &World) {
    for (message, cause) in [
        (envelope(&json!({"requestId": "r", "responseAddress": "queue:a"})), "a request"),
        (
            raw().with_header("RequestId", "r").with_header("MT-Response-Address", "queue:a"),
            "a request",
        ),
        (envelope(&json!({"expirationTime": "2025-01-01T00:00:00.1234567Z"})), "expired at 2025"),
        (envelope(&json!({"expirationTime": "soon"})), "'expirationTime'"),
        (envelope(&json!({"message": null})), "'message'"),
        (envelope(&json!({"messageType": []})), "'messageType'"),
        (Message::new("").with_content_type("application/vnd.masstransit+bson"), "+bson"),
    ] {
        assert_data(read::<Value>(world, MassTransit::new(), message).await, Err(cause));
    }
}
