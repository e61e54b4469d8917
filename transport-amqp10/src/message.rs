//! Encoding and decoding of messages.
//!
//! A header is an application property, or a message annotation if its name begins with `x-`. RabbitMQ converts headers of
//! AMQP 0.9.1 in the same way.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use postrider_amqp::{
    Delivered, PUBLISH_ID_HEADER,
    delay::{take_count, was_delayed},
    set_counters, take_properties,
};
use postrider_core::{
    Address, CAUSATION_ID_HEADER, DEADLINE_HEADER, DeliveryInfo, Envelope, HeaderValue, Headers,
    KEY_HEADER, Message,
};

use crate::{
    codec::{Received, Section, Writer},
    dialect::Dialect,
};

const ANNOTATION: &str = "x-";

/// The message type of AMQP 0.9.1.
const TYPE: &str = "x-basic-type";

/// The delivery mode of AMQP 0.9.1. RabbitMQ 4.0 does not derive it from `durable`.
const DELIVERY_MODE: &str = "x-basic-delivery-mode";

const TRANSIENT: u8 = 1;

const EXCHANGE: &str = "x-exchange";
const ROUTING_KEY: &str = "x-routing-key";

/// Counter of quorum queues since 4.3: earlier deliveries.
const ACQUIRED_COUNT: &str = "x-acquired-count";

/// Counter of quorum queues: returns.
const DELIVERY_COUNT: &str = "x-delivery-count";

const STREAM_OFFSET: &str = "x-stream-offset";

/// Room for the usual properties.
const HEAD_BYTES: usize = 512;

/// Encodes all that comes before the bytes of the body.
pub(crate) fn encode_head(envelope: &Envelope, dialect: &Dialect) -> Vec<u8> {
    let message = &envelope.message;
    let mut writer = Writer::with_capacity(HEAD_BYTES + message.headers.wire_bytes());
    writer.section(Section::Header);
    writer.list(|writer| {
        // Explicit, because the default differs between versions of RabbitMQ.
        writer.bool(message.durable);
        writer.optional(message.priority, Writer::ubyte);
        writer.optional(message.ttl, |writer, ttl| {
            writer.uint(u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX));
        });
        3
    });
    writer.map_section(Section::MessageAnnotations, |writer| annotations(writer, message));
    writer.section(Section::Properties);
    writer.list(|writer| {
        writer.optional(message.message_id.as_deref(), Writer::string);
        writer.null();
        writer.string(&dialect.target(&envelope.address));
        writer.optional(dialect.subject(&envelope.address), Writer::string);
        writer.optional(message.reply_to.as_deref(), |writer, queue| {
            writer.string(&dialect.reply_to(queue));
        });
        writer.optional(message.correlation_id.as_deref(), Writer::string);
        writer.optional(message.content_type.as_deref(), Writer::symbol);
        writer.optional(message.content_encoding.as_deref(), Writer::symbol);
        writer.null();
        writer.optional(message.timestamp, Writer::timestamp);
        // RabbitMQ converts between the group ID and the application ID of AMQP 0.9.1.
        let Some(group_id) = &message.app_id else { return 10 };
        writer.string(group_id);
        11
    });
    writer.map_section(Section::ApplicationProperties, |writer| properties(writer, message));
    writer.section(Section::Data);
    writer.binary_head(message.body.len());
    writer.into_bytes()
}

/// RabbitMQ 4.0 and 4.3 accept a null annotation, but then end the connection of each AMQP 1.0
/// consumer of the message. They deliver a null application property of any name.
fn is_annotation((name, value): &(&str, &HeaderValue)) -> bool {
    name.starts_with(ANNOTATION) && !value.is_null()
}

/// Encodes the message annotations and returns their number.
fn annotations(writer: &mut Writer, message: &Message) -> u32 {
    let mut count = 0;
    if let Some(kind) = &message.message_type {
        writer.symbol(TYPE);
        writer.string(kind);
        count += 1;
    }
    if !message.durable {
        writer.symbol(DELIVERY_MODE);
        writer.ubyte(TRANSIENT);
        count += 1;
    }
    for (name, value) in message.headers.iter().filter(is_annotation) {
        if name != PUBLISH_ID_HEADER {
            writer.symbol(name);
            writer.header_value(value);
            count += 1;
        }
    }
    count
}

/// Encodes the application properties and returns their number.
fn properties(writer: &mut Writer, message: &Message) -> u32 {
    let mut count = 0;
    for (name, value) in message.headers.iter().filter(|header| !is_annotation(header)) {
        // Only simple values are allowed: part 3, section 3.2.5.
        let is_nested = matches!(value, HeaderValue::List(_) | HeaderValue::Map(_));
        if !is_nested && name != PUBLISH_ID_HEADER {
            writer.string(name);
            writer.header_value(value);
            count += 1;
        }
    }
    let texts = [(CAUSATION_ID_HEADER, &message.causation_id), (KEY_HEADER, &message.key)];
    for (name, text) in texts {
        if let Some(text) = text {
            writer.string(name);
            writer.string(text);
            count += 1;
        }
    }
    if let Some(deadline) = message.deadline {
        writer.string(DEADLINE_HEADER);
        writer.header_value(&HeaderValue::Int(deadline.timestamp_millis()));
        count += 1;
    }
    count
}

pub(crate) fn decode(
    dialect: &Dialect,
    queue: &Arc<str>,
    payload: &Bytes,
    is_stream: bool,
) -> Delivered {
    let received = Received::decode(payload);
    let mut message = received.message;
    message.reply_to = message.reply_to.map(|to| dialect.queue_of(&to).into_owned().into());
    let (mut exchange, mut routing_key) = (Cow::default(), Cow::default());
    let mut headers = received.application_properties;
    for (name, value) in received.annotations {
        match (&*name, value) {
            (TYPE, HeaderValue::Text(kind)) => message.message_type = Some(kind),
            (EXCHANGE, HeaderValue::Text(name)) => exchange = name,
            (ROUTING_KEY, HeaderValue::Text(key)) => routing_key = key,
            (DELIVERY_MODE, _) => {}
            (_, value) => headers.push((name, value)),
        }
    }
    message.headers = headers.into_iter().collect();
    let headers = &mut message.headers;
    let address = match exchange.is_empty() {
        // Only RabbitMQ reports the address that the message was published to.
        true if routing_key.is_empty() => Address::queue(queue.to_string()),
        true => Address::queue(routing_key),
        false => Address::exchange(exchange, routing_key),
    };
    headers.remove(PUBLISH_ID_HEADER);
    let failures = received.delivery_count;
    let returned = take_count(headers, DELIVERY_COUNT).unwrap_or(0);
    let acquired = take_count(headers, ACQUIRED_COUNT).unwrap_or(0);
    let redelivered = match dialect.sets_first_acquirer() {
        true => !received.first_acquirer,
        false => failures > 0,
    };
    let failures = if dialect.counts_returns() { failures.max(returned) } else { failures };
    let deliveries = if dialect.counts_acquired() { acquired } else { returned };
    // On a first delivery, the counters are those of a former queue, or the publisher set them.
    let (failures, deliveries) = if redelivered { (failures, deliveries) } else { (0, 0) };
    let offset = headers.get(STREAM_OFFSET).and_then(HeaderValue::as_int).filter(|_| is_stream);
    headers.remove(STREAM_OFFSET);
    if convert_deaths(headers) {
        // Dead-lettering removes the time to live, but RabbitMQ still reports it for messages sent over AMQP 0.9.1.
        message.ttl = None;
    }
    let mut info = DeliveryInfo::first(queue.clone());
    // After a delay queue, the broker reports the first delivery as a redelivery.
    let is_first = deliveries == 0 && failures == 0 && was_delayed(headers);
    info.redelivered = redelivered && !is_first;
    info.offset = offset.and_then(|offset| u64::try_from(offset).ok());
    info.malformed = received.malformed;
    set_counters(&mut info, headers, deliveries, failures);
    take_properties(&mut message);
    Delivered { envelope: Arc::new(Envelope::new(address, message)), info }
}

/// Returns whether there is a death history.
fn convert_deaths(headers: &mut Headers) -> bool {
    let Some(HeaderValue::List(deaths)) = headers.remove("x-opt-deaths") else { return false };
    let converted = deaths.into_iter().map(|death| match death {
        HeaderValue::Map(mut death) => {
            if let Some(first) = death.remove("first-time") {
                death.set("time", first);
            }
            death.remove("last-time");
            if let Some(ttl) = death.remove("ttl").and_then(|ttl| ttl.as_int()) {
                let millis = HeaderValue::Text(ttl.to_string().into());
                death.set("original-expiration", millis);
            }
            HeaderValue::Map(death)
        }
        other => other,
    });
    headers.set("x-death", HeaderValue::List(converted.collect()));
    true
}

#[cfg(test)]
mod tests;
