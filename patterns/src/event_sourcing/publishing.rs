use postrider_core::{Address, Envelope, Message, Result};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{Aggregate, Repository, entity::unencodable};
use crate::{
    codec::{Codec, CodecError},
    error::PublishError,
    io::UNDECLARED,
    message::format_time,
    pubsub::{EventBus, EventSet, Identity},
    store::{Changes, EventRecord},
    version,
};

/// The body of an event at the exchange of the event store. The order of the fields is part of the wire format.
#[derive(Serialize)]
struct StoredEventBody<'a> {
    event_id: &'a str,
    aggregate_id: &'a str,
    version: u64,
    event_type: &'a str,
    event_data: &'a RawValue,
    timestamp: &'a str,
}

impl<A: Aggregate> Repository<A> {
    /// Publishes each new event on the event bus, after its commit. The message ID is the ID of the event, and the
    /// aggregate ID is that of the entity if the event has none.
    ///
    /// The events wait in the outbox of the store until an [`OutboxRelay`](crate::OutboxRelay) with the tenant of
    /// `bus` publishes them, at least once, and those of one entity in order.
    ///
    /// Each derived event must declare a key, so that subscriptions choose their order. A bare `key` means the ID of the entity:
    /// `#[event("account.booked", key)]`.
    #[must_use]
    pub fn publish_to(self, bus: &EventBus) -> Self {
        const {
            assert!(
                !A::Event::LACKS_KEY,
                "a published event of an entity has a key; add `key` to the `#[event(…)]` of each of its events"
            );
        };
        let bus = bus.clone();
        self.with_effect(move |new| {
            let id = new.entity.id();
            let mut changes = Changes::new();
            for (event, record) in new.entity.uncommitted().iter().zip(new.records) {
                let identity =
                    Identity { id: record.id, time: record.time, aggregate_id: Some(id) };
                let envelope = bus.identified_envelope(event.variant(), identity, new.cause);
                let envelope = envelope.map_err(|error| match error {
                    PublishError::Codec(error) => unencodable(&record.event_type, error),
                    PublishError::Transport(error) => error,
                })?;
                changes = changes.and(bus.to_outbox(&record.stream, envelope)?);
            }
            Ok(changes)
        })
    }

    /// Publishes each new event as JSON at the topic exchange `event_store`, for clients in other languages. The
    /// routing key is `events.{type}`. Otherwise like [`publish_to`](Self::publish_to).
    ///
    /// Declares the exchange. Cancellation safe.
    ///
    /// # Errors
    ///
    /// Errors of [`Transport::declare`](postrider_core::Transport::declare).
    pub async fn publish_json(self, bus: &EventBus) -> Result<Self> {
        bus.declare_event_store().await?;
        Ok(self.with_json_messages(bus, true))
    }

    /// As [`publish_json`](Self::publish_json), but the relay declares the exchange. Use it in [`Aggregate::configure_repository`].
    #[must_use]
    pub fn publish_json_to(self, bus: &EventBus) -> Self {
        self.with_json_messages(bus, false)
    }

    fn with_json_messages(self, bus: &EventBus, is_declared: bool) -> Self {
        let bus = bus.clone();
        self.with_effect(move |new| {
            let exchange = bus.event_store_exchange()?;
            let mut changes = Changes::new();
            for record in new.records {
                let mut message = json_message(record, new.entity.id())
                    .map_err(|error| unencodable(&record.event_type, error))?;
                if !is_declared {
                    message.headers.set(UNDECLARED, true);
                }
                let key = format!("events.{}", record.event_type);
                let envelope = Envelope::new(Address::exchange(exchange.clone(), key), message);
                changes = changes.and(bus.to_outbox(&record.stream, envelope)?);
            }
            Ok(changes)
        })
    }
}

fn json_message(record: &EventRecord, aggregate_id: &str) -> Result<Message, CodecError> {
    let (event_id, event_type) = (record.id.to_string(), &*record.event_type);
    let event_data = serde_json::from_slice(&record.data)
        .map_err(|error| CodecError::Encode { codec: Codec::Json, source: error.into() })?;
    let body = Codec::Json.encode(&StoredEventBody {
        event_id: &event_id,
        aggregate_id,
        version: record.version,
        event_type,
        event_data,
        timestamp: &format_time(record.time),
    })?;
    let mut message = Message::new(body);
    // The field `version` is that of the stream.
    version::header::write(&mut message.headers, record.type_version);
    Ok(message
        .with_content_type(Codec::Json.content_type())
        .with_message_id(event_id)
        .with_type(event_type.to_owned())
        .with_timestamp(record.time)
        .with_header("aggregate_id", aggregate_id.to_owned())
        .with_header("version", i64::try_from(record.version).unwrap_or(i64::MAX))
        .with_header("event_type", event_type.to_owned()))
}
