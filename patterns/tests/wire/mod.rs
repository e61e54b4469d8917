//! The wire formats, byte by byte. Clients in other languages depend on them.

mod bodies;
mod config;
mod cqrs;
mod discovery;
mod event_sourcing;
mod events;
mod names;
mod payloads;
mod routing;
mod rpc;
mod sagas;
mod streams;
mod tasks;
mod values;

use std::sync::Arc;

use postrider_core::{Binding, Exchange, Message, Queue, Topology, Transport};
use postrider_patterns::Codec;
use serde_json::Value;

use crate::support::World;

const CODECS: [Codec; 2] = [Codec::Json, Codec::MessagePack];

/// Start of the simulated clock.
const START: &str = "2026-01-01T00:00:00.000Z";

async fn connect() -> Arc<dyn Transport> {
    World::in_memory().transport().await
}

/// Declares a queue with the messages of an exchange.
async fn bind(
    transport: &dyn Transport,
    exchange: Exchange,
    queue: &'static str,
    key: &'static str,
) {
    let binding = Binding::queue(exchange.name.clone(), queue, key);
    let topology = Topology::new().exchange(exchange).queue(Queue::classic(queue)).bind(binding);
    transport.declare(&topology).await.unwrap();
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Compares the body with its JSON text, or with the MessagePack of the same value.
#[track_caller]
fn assert_body(message: &Message, codec: Codec, json: &str, msgpack: &str) {
    assert_eq!(message.content_type.as_deref(), Some(codec.content_type()));
    if codec == Codec::Json {
        assert_eq!(std::str::from_utf8(&message.body).unwrap(), json);
        return;
    }
    assert_eq!(hex(&message.body), msgpack);
    let value: Value = Codec::decode(Some(codec.content_type()), &message.body).unwrap();
    assert_eq!(value, serde_json::from_str::<Value>(json).unwrap());
}

/// Returns JSON of exactly `bytes` bytes, with an unknown field.
fn padded(mut map: Value, bytes: usize) -> String {
    map["padding"] = "".into();
    map["padding"] = "x".repeat(bytes - map.to_string().len()).into();
    map.to_string()
}

fn decoded(message: &Message) -> Value {
    Codec::decode(message.content_type.as_deref(), &message.body).unwrap()
}
