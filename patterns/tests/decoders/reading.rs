//! Shows what a handler receives from one message.

use std::future::ready;

use postrider_core::{Address, Message};
use postrider_patterns::{
    RawEvent, Subscription,
    decoder::{DecodeError, Decoded, Decoder, Received},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::{Log, Patterns, SECOND, World, publish, wait_for_dead_letters};

/// Returns the type, ID, key, version and data of the event, or the error of its dead letter or of its data.
pub(super) async fn read<T: Serialize + DeserializeOwned>(
    world: &World,
    decoder: impl Decoder,
    message: Message,
) -> Result<Value, String> {
    let (transport, log) = (world.transport().await, Log::default());
    let (name, seen) = (transport.env().new_id().to_string(), log.clone());
    let subscription = Subscription::durable("reader", name.clone()).unordered().decoder(decoder);
    let subscription = subscription.on_pattern("#", move |it: RawEvent, _| {
        let event = |data: T| {
            json!([it.event_type(), it.event_id(), it.aggregate_id(), it.version(), data])
        };
        seen.push(it.data().map(event).map_err(|error| error.to_string()));
        ready(Ok(()))
    });
    let _running = world.bus(&transport).await.subscribe(subscription).await.unwrap();
    let queue = format!("reader.{name}");
    publish(&*transport, Address::queue(queue.clone()), message).await;
    sleep(SECOND).await;
    if let Some(read) = log.items().pop() {
        return read;
    }
    let letters = wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    Err(letters[0].error().unwrap().to_owned())
}

/// Compares the data, or a part of the error.
#[track_caller]
pub(super) fn assert_data(read: Result<Value, String>, expected: Result<Value, &str>) {
    match (read, expected) {
        (Ok(event), Ok(data)) => assert_eq!(event[4], data),
        (Err(error), Err(part)) if error.contains(part) => {}
        (read, expected) => panic!("expected {expected:?}, but got {read:?}"),
    }
}

pub(super) fn no_decoder(_: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
    Ok(None)
}
