//! Topology in the format that RabbitMQ imports.

use std::{collections::BTreeSet, time::Duration};

use postrider_core::{
    Binding, Exchange, HeaderValue, Overflow, Queue, QueueKind, Target, Topology, is_reserved_name,
};
use serde_json::{Map, Value, json};

/// Stands for no delivery limit. RabbitMQ 3 would drop messages with -1, and RabbitMQ 4 has a default of 20.
const UNREACHABLE_LIMIT: u32 = i32::MAX.unsigned_abs();

/// Returns the JSON that `rabbitmqctl import_definitions` and the management API import into an existing virtual host.
///
/// Exclusive and auto-delete queues and exchanges are left out with their bindings, and so are the broker's own exchanges.
/// Queues do not expire, because a service with a provisioned topology could not declare them again.
///
/// # Example
///
/// ```
/// use postrider::{core::{Queue, Topology}, service::definitions};
///
/// let json = definitions(&Topology::new().queue(Queue::durable("invoices")), "shop");
/// assert!(json.contains(r#""x-queue-type": "quorum""#));
/// ```
#[must_use]
pub fn definitions(topology: &Topology, virtual_host: &str) -> String {
    format!("{:#}\n", to_json(topology, virtual_host))
}

pub(super) fn to_json(topology: &Topology, virtual_host: &str) -> Value {
    let (temporary_queues, queues): (Vec<_>, Vec<_>) =
        topology.queues.iter().partition(|it| it.exclusive || it.auto_delete);
    let (temporary_exchanges, mut exchanges): (Vec<_>, Vec<_>) =
        topology.exchanges.iter().partition(|it| it.auto_delete || !it.durable);
    exchanges.retain(|it| !is_reserved_name(&it.name));
    let lasts = |exchange: &str| temporary_exchanges.iter().all(|it| it.name != exchange);
    let bindings = topology.bindings.iter().filter(|binding| {
        lasts(&binding.exchange)
            && match &binding.target {
                Target::Queue(name) => temporary_queues.iter().all(|it| it.name != *name),
                Target::Exchange(name) => lasts(name),
            }
    });
    let list = |items: Vec<Value>| -> Vec<Value> {
        let mut seen = BTreeSet::new();
        let unique = items.into_iter().filter(|item| seen.insert(item.to_string()));
        let in_host = |mut item: Value| {
            item["vhost"] = virtual_host.into();
            item
        };
        unique.map(in_host).collect()
    };
    json!({
        "exchanges": list(exchanges.into_iter().map(exchange).collect()),
        "queues": list(queues.into_iter().map(queue).collect()),
        "bindings": list(bindings.map(binding).collect()),
    })
}

fn exchange(exchange: &Exchange) -> Value {
    let alternate =
        exchange.alternate.iter().map(|it| ("alternate-exchange".to_owned(), json!(it)));
    json!({
        "name": exchange.name,
        "type": exchange.kind.to_string(),
        "durable": true,
        "auto_delete": false,
        "internal": exchange.internal,
        "arguments": alternate.collect::<Map<_, _>>(),
    })
}

fn queue(queue: &Queue) -> Value {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let (dead_letter, delay) = (queue.dead_letter.as_ref(), queue.retry_delay);
    let limit = queue.delivery_limit.unwrap_or(UNREACHABLE_LIMIT);
    let mut arguments = json!({
        "x-queue-type": queue.kind.to_string(),
        "x-message-ttl": queue.message_ttl.map(millis),
        "x-max-length": queue.max_length,
        "x-max-length-bytes": queue.max_length_bytes,
        "x-overflow": (queue.overflow != Overflow::default()).then(|| queue.overflow.to_string()),
        "x-dead-letter-exchange": dead_letter.map(|it| &it.exchange),
        "x-dead-letter-routing-key": dead_letter.map(|it| &it.routing_key),
        "x-dead-letter-strategy": queue.at_least_once_dead_letters.then_some("at-least-once"),
        "x-delivery-limit": (queue.kind == QueueKind::Quorum).then_some(limit),
        "x-delayed-retry-type": delay.map(|_| "failed"),
        "x-delayed-retry-min": delay.map(|it| millis(it.min)),
        "x-delayed-retry-max": delay.map(|it| millis(it.max)),
        "x-max-priority": queue.max_priority,
        "x-single-active-consumer": queue.single_active_consumer.then_some(true),
    });
    if let Some(arguments) = arguments.as_object_mut() {
        arguments.retain(|_, value| !value.is_null());
    }
    json!({ "name": queue.name, "durable": true, "auto_delete": false, "arguments": arguments })
}

fn binding(binding: &Binding) -> Value {
    let (kind, destination) = match &binding.target {
        Target::Queue(name) => ("queue", name),
        Target::Exchange(name) => ("exchange", name),
    };
    let arguments = binding.arguments.iter().map(|(name, value)| (name.to_owned(), header(value)));
    json!({
        "source": binding.exchange,
        "destination": destination,
        "destination_type": kind,
        "routing_key": binding.key,
        "arguments": arguments.collect::<Map<_, _>>(),
    })
}

fn header(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Bool(value) => json!(value),
        HeaderValue::Int(number) => json!(number),
        HeaderValue::Float(number) => json!(number),
        HeaderValue::List(items) => items.iter().map(header).collect(),
        HeaderValue::Map(map) => map.iter().map(|(name, value)| (name, header(value))).collect(),
        other => json!(other.as_text()),
    }
}
