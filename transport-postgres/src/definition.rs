//! Queues, exchanges and bindings as the JSON of their rows.

use std::{borrow::Cow, time::Duration};

use postrider_core::{
    Binding, DeadLetter, Exchange, ExchangeKind, Overflow, Queue, RetryDelay, Target,
};
use serde_json::{Value, json};

use crate::format::{self, millis};

pub(crate) fn queue(queue: &Queue) -> Value {
    let dead_letter = queue.dead_letter.as_ref();
    json!({
        "name": queue.name,
        "kind": queue.kind.to_string(),
        "durable": queue.durable,
        "exclusive": queue.exclusive,
        "auto_delete": queue.auto_delete,
        "message_ttl": queue.message_ttl.map(millis),
        "expires": queue.expires.map(millis),
        "max_length": queue.max_length,
        "max_length_bytes": queue.max_length_bytes,
        "rejects_publishes": queue.overflow == Overflow::RejectPublish,
        "dead_exchange": dead_letter.map(|to| &to.exchange),
        "dead_key": dead_letter.map(|to| &to.routing_key),
        "keeps_dead_letters": queue.at_least_once_dead_letters,
        "delivery_limit": queue.delivery_limit,
        "min_retry_delay": queue.retry_delay.map(|delay| millis(delay.min)),
        "max_retry_delay": queue.retry_delay.map(|delay| millis(delay.max)),
        "max_priority": queue.max_priority,
        "single_active": queue.single_active_consumer,
    })
}

fn name(value: &Value) -> Option<Cow<'static, str>> {
    value.as_str().map(|name| name.to_owned().into())
}

pub(crate) fn read_queue(row: &Value) -> Queue {
    let duration = |column: &str| row[column].as_u64().map(Duration::from_millis);
    let queue_name = name(&row["name"]).unwrap_or_default();
    let mut queue = if row["kind"] == "quorum" {
        Queue::durable(queue_name)
    } else {
        Queue::classic(queue_name)
    };
    queue.durable = row["durable"] == true;
    queue.exclusive = row["exclusive"] == true;
    queue.auto_delete = row["auto_delete"] == true;
    queue.message_ttl = duration("message_ttl");
    queue.expires = duration("expires");
    queue.max_length = row["max_length"].as_u64();
    queue.max_length_bytes = row["max_length_bytes"].as_u64();
    if row["rejects_publishes"] == true {
        queue.overflow = Overflow::RejectPublish;
    }
    queue.dead_letter = name(&row["dead_exchange"])
        .map(|exchange| DeadLetter { exchange, routing_key: name(&row["dead_key"]) });
    queue.at_least_once_dead_letters = row["keeps_dead_letters"] == true;
    queue.delivery_limit = row["delivery_limit"].as_u64().and_then(|limit| limit.try_into().ok());
    let retry_delays = duration("min_retry_delay").zip(duration("max_retry_delay"));
    queue.retry_delay = retry_delays.map(|(min, max)| RetryDelay { min, max });
    queue.max_priority = row["max_priority"].as_u64().and_then(|max| max.try_into().ok());
    queue.single_active_consumer = row["single_active"] == true;
    queue
}

pub(crate) fn exchange(exchange: &Exchange) -> Value {
    json!({
        "name": exchange.name,
        "kind": exchange.kind.to_string(),
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "alternate": exchange.alternate,
    })
}

pub(crate) fn read_exchange(row: &Value) -> Exchange {
    let kind = match row["kind"].as_str() {
        Some("topic") => ExchangeKind::Topic,
        Some("fanout") => ExchangeKind::Fanout,
        Some("headers") => ExchangeKind::Headers,
        _ => ExchangeKind::Direct,
    };
    let mut exchange = Exchange::new(name(&row["name"]).unwrap_or_default(), kind);
    exchange.durable = row["durable"] == true;
    exchange.auto_delete = row["auto_delete"] == true;
    exchange.internal = row["internal"] == true;
    exchange.alternate = name(&row["alternate"]);
    exchange
}

pub(crate) fn binding(binding: &Binding) -> Value {
    let (end, name) = match &binding.target {
        Target::Queue(name) => ("queue", name),
        Target::Exchange(name) => ("target", name),
    };
    // The order of the arguments does not make another binding.
    let mut arguments: Vec<_> = binding.arguments.iter().collect();
    arguments.sort_by_key(|(name, _)| *name);
    let arguments = arguments.into_iter().map(|(name, value)| (name.to_owned(), value.clone()));
    let arguments = format::headers(&arguments.collect());
    json!({"exchange": binding.exchange, "key": binding.key, "arguments": arguments, end: name})
}

pub(crate) fn list<T>(items: &[T], define: fn(&T) -> Value) -> String {
    items.iter().map(define).collect::<Value>().to_string()
}
