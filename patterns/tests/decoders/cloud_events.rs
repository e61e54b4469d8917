use std::borrow::Cow;

use postrider_core::Message;
use postrider_patterns::{
    Event, EventBus,
    decoder::{CloudEvents, NestJs},
    pubsub::CloudEventsMode,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::reading::{assert_data, no_decoder, read};
use crate::support::{World, tests};

tests! {
    in_memory:
        reads_the_attributes_of_both_modes,
        reads_or_refuses_each_form_of_data,
        sent_events_are_read_with_and_without_the_decoder;
}

fn structured(changes: &Value) -> Message {
    let mut body = json!({"specversion": "1.0", "type": "placed", "source": "/shop", "id": "1"});
    body.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    Message::new(body.to_string()).with_content_type("application/cloudevents+json; charset=utf-8")
}

fn binary(prefix: &str, body: &'static str) -> Message {
    let mut message = Message::new(body).with_header(format!("{prefix}version"), 2);
    for (name, value) in [
        ("specversion", "1.0"),
        ("type", "placed"),
        ("source", "/shop"),
        ("id", "1"),
        ("partitionkey", "k"),
    ] {
        message.headers.set(format!("{prefix}{name}"), value);
    }
    message
}

async fn reads_the_attributes_of_both_modes(world: &World) {
    let labelled = structured(&json!({"partitionkey": "k", "version": 2, "data": [7]}));
    let mut messages = vec![labelled.clone().with_content_type("application/json"), labelled];
    messages
        .extend(["cloudEvents_", "cloudEvents:", "ce-", "ce_", "Ce-"].map(|it| binary(it, "[7]")));
    for message in messages {
        let event = read::<Value>(world, CloudEvents::new(), message).await;
        assert_eq!(event, Ok(json!(["placed", "/shop 1", "k", 2, [7]])));
    }
}

async fn reads_or_refuses_each_form_of_data(world: &World) {
    let labelled = |name: &'static str| Message::new("[]").with_content_type(name);
    for (message, expected) in [
        (structured(&json!({})), Ok(Value::Null)),
        (binary("ce-", ""), Ok(Value::Null)),
        (structured(&json!({"data": "7"})), Ok(json!("7"))),
        (structured(&json!({"data": "7", "datacontenttype": "text/plain"})), Ok(json!("7"))),
        (binary("ce-", "7").with_content_type("text/plain"), Ok(json!("7"))),
        (structured(&json!({"data_base64": "Wzdd"})), Ok(json!([7]))),
        (
            structured(&json!({"data_base64": "kQc=", "datacontenttype": "application/msgpack"})),
            Ok(json!([7])),
        ),
        (Message::new(r#"{"event_type":"own","data":7}"#), Ok(json!(7))),
        (structured(&json!({"data": "<a/>", "datacontenttype": "text/xml"})), Err("text/xml")),
        (structured(&json!({"data_base64": "?"})), Err("'data_base64' is invalid")),
        (structured(&json!({"data": 1, "data_base64": "Wzdd"})), Err("both")),
        (structured(&json!({"source": null})), Err("no attribute 'source'")),
        (structured(&json!({"specversion": "0.3"})), Err("specversion '0.3'")),
        (labelled("application/cloudevents-batch+json"), Err("batches")),
        (labelled("application/cloudevents+avro"), Err("+avro")),
    ] {
        assert_data(read::<Value>(world, CloudEvents::new(), message).await, expected);
    }
}

/// Its fields have the names of those of envelopes.
#[derive(Serialize, Deserialize)]
struct Imported {
    event_type: String,
    pattern: u32,
    version: u32,
    data: Option<Value>,
}

impl Event for Imported {
    const TYPE: &'static str = "imported";

    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        Some("k".into())
    }
}

async fn sent_events_are_read_with_and_without_the_decoder(world: &World) {
    let transport = world.transport().await;
    let event =
        Imported { event_type: "other".into(), pattern: 1, version: 9, data: Some(json!({})) };
    for mode in [CloudEventsMode::Structured, CloudEventsMode::Binary] {
        let bus = EventBus::builder(&transport).cloud_events(mode).connect().await.unwrap();
        let message = bus.outbox(&event).unwrap().messages.remove(0).envelope.message;
        assert!(format!("{:?} {:?}", message.headers, message.body).contains("specversion"));
        let expected = Ok(json!(["imported", message.message_id.as_deref(), "k", 1, event]));
        assert_eq!(read::<Imported>(world, CloudEvents::new(), message.clone()).await, expected);
        assert_eq!(read::<Imported>(world, NestJs::new(), message.clone()).await, expected);
        assert_eq!(read::<Imported>(world, no_decoder, message).await, expected);
    }
}
