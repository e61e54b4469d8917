//! The MessagePack in the blobs. Readers ignore unknown fields, so that later releases can add some.

use std::{borrow::Cow, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Binding, DeadLetter, Envelope, Exchange, ExchangeKind, Headers, Message, Overflow,
    Queue, QueueKind, RetryDelay, Target, Topology, deaths::DeathHistory,
};
use rusqlite::{Error, Result, types::Type};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

type Text = Cow<'static, str>;

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut blob = Vec::with_capacity(256);
    let written = rmp_serde::encode::write_named(&mut blob, value);
    written.map(|()| blob).map_err(|error| Error::ToSqlConversionFailure(error.into()))
}

fn decode<T: DeserializeOwned>(blob: &[u8]) -> Result<T> {
    rmp_serde::from_slice(blob)
        .map_err(|error| Error::FromSqlConversionFailure(0, Type::Blob, error.into()))
}

/// Defines `Properties`, with each of these optional fields of a message under a short name.
macro_rules! properties {
    ($($name:literal $field:ident: $type:ty,)*) => {
        #[derive(Serialize, Deserialize)]
        struct Properties<'a> {
            #[serde(rename = "x")]
            exchange: Cow<'a, str>,
            #[serde(rename = "k")]
            routing_key: Cow<'a, str>,
            #[serde(rename = "d")]
            durable: bool,
            #[serde(rename = "h")]
            headers: Cow<'a, Headers>,
            /// The header `x-death` only repeats them, because publishers can forge it.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            deaths: Option<Cow<'a, DeathHistory>>,
            $(
                #[serde(rename = $name, default, skip_serializing_if = "Option::is_none")]
                $field: Option<Cow<'a, $type>>,
            )*
        }

        pub(crate) fn encode_properties(envelope: &Envelope, deaths: Option<&DeathHistory>) -> Result<Vec<u8>> {
            let Envelope { address, message, .. } = envelope;
            encode(&Properties {
                exchange: address.exchange_name().into(),
                routing_key: address.routing_key().into(),
                durable: message.durable,
                headers: Cow::Borrowed(&message.headers),
                deaths: deaths.map(Cow::Borrowed),
                $($field: message.$field.as_ref().map(Cow::Borrowed),)*
            })
        }

        pub(crate) fn decode_content(properties: &[u8], body: Bytes) -> Result<(Envelope, Option<DeathHistory>)> {
            let (it, mut message) = (decode::<Properties<'static>>(properties)?, Message::new(body));
            (message.durable, message.headers) = (it.durable, it.headers.into_owned());
            $(message.$field = it.$field.map(Cow::into_owned);)*
            let address = match it.exchange.is_empty() {
                true => Address::queue(it.routing_key),
                false => Address::exchange(it.exchange, it.routing_key),
            };
            Ok((Envelope::new(address, message), it.deaths.map(Cow::into_owned)))
        }
    };
}

properties! {
    "id" message_id: Text,
    "cor" correlation_id: Text,
    "cause" causation_id: Text,
    "reply" reply_to: Text,
    "ct" content_type: Text,
    "ce" content_encoding: Text,
    "type" message_type: Text,
    "key" key: Text,
    "app" app_id: Text,
    "at" timestamp: DateTime<Utc>,
    "until" deadline: DateTime<Utc>,
    "ttl" ttl: Duration,
    "prio" priority: u8,
}

#[derive(Serialize, Deserialize)]
struct QueueRow {
    name: Text,
    quorum: bool,
    durable: bool,
    exclusive: bool,
    auto_delete: bool,
    message_ttl: Option<Duration>,
    expires: Option<Duration>,
    max_length: Option<u64>,
    max_length_bytes: Option<u64>,
    rejects_publishes: bool,
    dead_letter: Option<(Text, Option<Text>)>,
    keeps_dead_letters: bool,
    delivery_limit: Option<u32>,
    retry_delay: Option<(Duration, Duration)>,
    max_priority: Option<u8>,
    single_active: bool,
}

pub(crate) fn encode_queue(queue: &Queue) -> Result<Vec<u8>> {
    encode(&QueueRow {
        name: queue.name.clone(),
        quorum: queue.kind == QueueKind::Quorum,
        durable: queue.durable,
        exclusive: queue.exclusive,
        auto_delete: queue.auto_delete,
        message_ttl: queue.message_ttl,
        expires: queue.expires,
        max_length: queue.max_length,
        max_length_bytes: queue.max_length_bytes,
        rejects_publishes: queue.overflow == Overflow::RejectPublish,
        dead_letter: queue.dead_letter.clone().map(|it| (it.exchange, it.routing_key)),
        keeps_dead_letters: queue.at_least_once_dead_letters,
        delivery_limit: queue.delivery_limit,
        retry_delay: queue.retry_delay.map(|it| (it.min, it.max)),
        max_priority: queue.max_priority,
        single_active: queue.single_active_consumer,
    })
}

pub(crate) fn decode_queue(blob: &[u8]) -> Result<Queue> {
    let row: QueueRow = decode(blob)?;
    let mut queue = if row.quorum { Queue::durable(row.name) } else { Queue::classic(row.name) };
    (queue.durable, queue.exclusive, queue.auto_delete) =
        (row.durable, row.exclusive, row.auto_delete);
    (queue.message_ttl, queue.expires) = (row.message_ttl, row.expires);
    (queue.max_length, queue.max_length_bytes) = (row.max_length, row.max_length_bytes);
    queue.overflow =
        if row.rejects_publishes { Overflow::RejectPublish } else { Overflow::DropHead };
    queue.dead_letter =
        row.dead_letter.map(|(exchange, routing_key)| DeadLetter { exchange, routing_key });
    queue.at_least_once_dead_letters = row.keeps_dead_letters;
    queue.retry_delay = row.retry_delay.map(|(min, max)| RetryDelay { min, max });
    (queue.delivery_limit, queue.max_priority) = (row.delivery_limit, row.max_priority);
    queue.single_active_consumer = row.single_active;
    Ok(queue)
}

#[derive(Serialize, Deserialize)]
struct ExchangeRow {
    name: Text,
    kind: String,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    alternate: Option<Text>,
}

pub(crate) fn encode_exchange(exchange: &Exchange) -> Result<Vec<u8>> {
    let Exchange { name, kind, durable, auto_delete, internal, alternate, .. } = exchange.clone();
    encode(&ExchangeRow { name, kind: kind.to_string(), durable, auto_delete, internal, alternate })
}

pub(crate) fn decode_exchange(blob: &[u8]) -> Result<Exchange> {
    let ExchangeRow { name, kind, durable, auto_delete, internal, alternate } = decode(blob)?;
    let kinds =
        [ExchangeKind::Direct, ExchangeKind::Topic, ExchangeKind::Fanout, ExchangeKind::Headers];
    let unknown = || {
        Error::FromSqlConversionFailure(
            0,
            Type::Blob,
            format!("unknown kind of exchange '{kind}'").into(),
        )
    };
    let mut exchange = Exchange::new(
        name,
        kinds.into_iter().find(|it| it.to_string() == kind).ok_or_else(unknown)?,
    );
    (exchange.durable, exchange.auto_delete) = (durable, auto_delete);
    (exchange.internal, exchange.alternate) = (internal, alternate);
    Ok(exchange)
}

/// The columns of a binding: exchange, key, whether the target is a queue, target, and arguments.
pub(crate) type BindingRow = (String, String, bool, String, Vec<u8>);

pub(crate) fn encode_binding(binding: &Binding) -> Result<BindingRow> {
    // The order of the arguments does not make another binding.
    let mut arguments: Vec<_> = binding.arguments.iter().collect();
    arguments.sort_by_key(|(name, _)| *name);
    let arguments: Headers =
        arguments.into_iter().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    let (Target::Queue(target) | Target::Exchange(target)) = &binding.target;
    let to_queue = matches!(binding.target, Target::Queue(_));
    Ok((
        binding.exchange.to_string(),
        binding.key.to_string(),
        to_queue,
        target.to_string(),
        encode(&arguments)?,
    ))
}

pub(crate) fn decode_binding(
    (exchange, key, to_queue, target, arguments): BindingRow,
) -> Result<Binding> {
    let mut binding = if to_queue {
        Binding::queue(exchange, target, key)
    } else {
        Binding::exchange(exchange, target, key)
    };
    binding.arguments = decode(&arguments)?;
    Ok(binding)
}

#[derive(Serialize, Deserialize)]
struct TopologyRows {
    exchanges: Vec<Vec<u8>>,
    queues: Vec<Vec<u8>>,
    bindings: Vec<BindingRow>,
}

pub(crate) fn encode_topology(topology: &Topology) -> Result<Vec<u8>> {
    encode(&TopologyRows {
        exchanges: topology.exchanges.iter().map(encode_exchange).collect::<Result<_>>()?,
        queues: topology.queues.iter().map(encode_queue).collect::<Result<_>>()?,
        bindings: topology.bindings.iter().map(encode_binding).collect::<Result<_>>()?,
    })
}

pub(crate) fn decode_topology(blob: &[u8]) -> Result<Topology> {
    let TopologyRows { exchanges, queues, bindings } = decode(blob)?;
    Ok(Topology {
        exchanges: exchanges.iter().map(|it| decode_exchange(it)).collect::<Result<_>>()?,
        queues: queues.iter().map(|it| decode_queue(it)).collect::<Result<_>>()?,
        bindings: bindings.into_iter().map(decode_binding).collect::<Result<_>>()?,
    })
}
