//! Reads the arguments of existing queues and exchanges.
//!
//! AMQP 0.9.1 cannot look them up. But RabbitMQ answers a declaration with the first argument that differs, so repeated
//! declarations reveal all of them. That needs the configure permission.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use postrider_core::{
    DeadLetter, ErrorKind, Exchange, ExchangeKind, Existing, Overflow, Queue, QueueKind, Result,
    RetryDelay, Topology,
};

use crate::{
    Argument, Client, Connection,
    admin::Admin,
    arguments::{UNREACHABLE_LIMIT, differing_argument},
    difference,
    protocol::{Call, QueueProperties},
    queue_arguments,
    record::is_temporary_queue,
};

const TEXTS: [&str; 9] = [
    "x-queue-type",
    "x-overflow",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-delayed-retry-type",
    "x-queue-mode",
    "x-queue-leader-locator",
    "x-max-age",
];

const NUMBERS: [&str; 17] = [
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-delivery-limit",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
    "x-consumer-timeout",
    "x-consumer-disconnected-timeout",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-queue-version",
    "x-quorum-initial-group-size",
    "x-quorum-target-group-size",
    "x-initial-cluster-size",
    "x-stream-max-segment-size-bytes",
];

const SINGLE_ACTIVE_CONSUMER: &str = "x-single-active-consumer";

/// Each argument may take two declarations.
const MAX_DECLARATIONS: usize = 2 * (TEXTS.len() + NUMBERS.len());

/// Reads the queue, and records it for the consumers of the client.
pub(crate) async fn adopt_queue(
    client: &Client,
    connection: &dyn Connection,
    call: Call,
    wanted: &Queue,
) -> Result<Existing<Queue>> {
    let (admin, is_provisioned) = (Admin::new(connection, call), client.options().provisioned);
    let properties = match admin.queue(&wanted.name).await {
        Ok(None) => return Ok(Existing::Missing),
        Ok(Some(_)) => match connection.queue_properties(call, &wanted.name).await? {
            None if !is_provisioned => probe_queue(connection, call, wanted).await?,
            properties => properties,
        },
        // RabbitMQ 4.3 refuses the lookup without any permission, which a dead-letter queue does not need.
        Err(error) if error.kind() == ErrorKind::Unauthorized && is_provisioned => None,
        Err(error) => return Err(error),
    };
    let Some(found) = properties.map(|properties| queue_of(wanted, &properties)) else {
        client.record().add_foreign_queue(&wanted.clone().without_delivery_limit());
        return Ok(Existing::Hidden);
    };
    if is_temporary_queue(&found) && !is_provisioned && admin.declare_queue(&found).await.is_ok() {
        client.record().add(&Topology::new().queue(found.clone()));
    } else {
        client.record().add_foreign_queue(&found);
    }
    Ok(Existing::Found(found))
}

async fn probe_queue(
    connection: &dyn Connection,
    call: Call,
    wanted: &Queue,
) -> Result<Option<QueueProperties>> {
    let own = BTreeMap::from_iter(queue_arguments(wanted, connection.version()));
    let mut queue = Queue::classic(wanted.name.clone());
    // Only arguments that the broker names are added: it does not compare those of other kinds of queues.
    let mut arguments = BTreeMap::from([("x-queue-type", own["x-queue-type"].clone())]);
    let mut last = String::new();
    for _ in 0..MAX_DECLARATIONS {
        let list = arguments.clone().into_iter().collect();
        let error = match connection.declare_queue(call, &queue, list).await {
            Ok(()) => {
                let arguments = arguments.into_iter().map(|(name, it)| (name.to_owned(), it));
                let properties = QueueProperties::new(queue.durable, queue.auto_delete, arguments);
                return Ok(Some(properties));
            }
            Err(error) if error.kind() == ErrorKind::Mismatch => error,
            Err(error) if error.kind() == ErrorKind::Unauthorized => break,
            Err(error) => return Err(error),
        };
        let reply = error.message();
        let Some((name, difference)) = differing_argument(reply).zip(difference(reply)) else {
            break;
        };
        match (name, known_name(name)) {
            ("durable", _) => queue.durable = !queue.durable,
            ("auto_delete", _) => queue.auto_delete = !queue.auto_delete,
            // Classic queues of older versions have no type.
            ("x-queue-type", _) if difference.found == "none" => drop(arguments.remove(name)),
            (_, Some(name)) => {
                // AMQP 0.9.1 cuts the reply after 255 bytes. Then the value may be the wanted one.
                let read = argument(name, difference.found).filter(|_| last != name);
                let Some(value) = read.or_else(|| own.get(name).cloned()) else { break };
                if arguments.insert(name, value.clone()) == Some(value) {
                    break;
                }
            }
            _ => break,
        }
        name.clone_into(&mut last);
    }
    Ok(None)
}

fn known_name(name: &str) -> Option<&'static str> {
    TEXTS.into_iter().chain(NUMBERS).chain([SINGLE_ACTIVE_CONSUMER]).find(|it| *it == name)
}

fn argument(name: &str, value: String) -> Option<Argument> {
    match name {
        SINGLE_ACTIVE_CONSUMER => value.parse().ok().map(Argument::Bool),
        _ if NUMBERS.contains(&name) => value.parse().ok().map(Argument::Number),
        _ => Some(Argument::Text(value.into())),
    }
}

fn queue_of(wanted: &Queue, properties: &QueueProperties) -> Queue {
    let arguments = &properties.arguments;
    let text = |name: &str| match arguments.get(name) {
        Some(Argument::Text(text)) => Some(text.clone()),
        _ => None,
    };
    let signed = |name: &str| match arguments.get(name) {
        Some(Argument::Number(number)) => Some(*number),
        _ => None,
    };
    let number = |name: &str| u64::try_from(signed(name)?).ok();
    let time = |name: &str| number(name).map(Duration::from_millis);
    let is = |name: &str, value: &str| text(name).as_deref() == Some(value);

    let mut queue = match text("x-queue-type").as_deref() {
        Some("quorum") => Queue::durable(wanted.name.clone()),
        Some("stream") => Queue::stream(wanted.name.clone()),
        _ => Queue::classic(wanted.name.clone()),
    };
    (queue.durable, queue.auto_delete) = (properties.durable, properties.auto_delete);
    (queue.message_ttl, queue.expires) = (time("x-message-ttl"), time("x-expires"));
    (queue.max_length, queue.max_length_bytes) =
        (number("x-max-length"), number("x-max-length-bytes"));
    if text("x-overflow").is_some_and(|it| it.starts_with("reject-publish")) {
        queue.overflow = Overflow::RejectPublish;
    }
    let routing_key = text("x-dead-letter-routing-key");
    queue.dead_letter =
        text("x-dead-letter-exchange").map(|exchange| DeadLetter { exchange, routing_key });
    queue.at_least_once_dead_letters = is("x-dead-letter-strategy", "at-least-once");
    queue.max_priority = number("x-max-priority").and_then(|it| u8::try_from(it).ok());
    queue.single_active_consumer =
        arguments.get(SINGLE_ACTIVE_CONSUMER) == Some(&Argument::Bool(true));
    if queue.kind == QueueKind::Quorum {
        if let Some(limit) = signed("x-delivery-limit") {
            queue.delivery_limit = u32::try_from(limit).ok().filter(|_| limit != UNREACHABLE_LIMIT);
        }
        let delay = time("x-delayed-retry-min").zip(time("x-delayed-retry-max"));
        queue.retry_delay = delay.map(|(min, max)| RetryDelay { min, max });
    }
    queue
}

/// Reads the exchange, and records it, so that a temporary one is restored with its bindings.
pub(crate) async fn adopt_exchange(
    client: &Client,
    admin: &Admin<'_>,
    wanted: &Exchange,
) -> Result<Existing<Exchange>> {
    if let Some(kind) = predeclared_kind(&wanted.name) {
        return Ok(Existing::Found(Exchange::new(wanted.name.clone(), kind)));
    }
    let is_provisioned = client.options().provisioned;
    let found = match admin.has_exchange(&wanted.name).await {
        Ok(false) => return Ok(Existing::Missing),
        Ok(true) if is_provisioned => None,
        Ok(true) => probe_exchange(admin, wanted).await?,
        Err(error) if error.kind() == ErrorKind::Unauthorized && is_provisioned => None,
        Err(error) => return Err(error),
    };
    client.record().add(&Topology::new().exchange(found.clone().unwrap_or_else(|| wanted.clone())));
    Ok(found.map_or(Existing::Hidden, Existing::Found))
}

async fn probe_exchange(admin: &Admin<'_>, wanted: &Exchange) -> Result<Option<Exchange>> {
    const FIELDS: usize = 5;
    let mut exchange = wanted.clone();
    for _ in 0..=FIELDS {
        let difference = match admin.declare_exchange(&exchange).await {
            Ok(()) => return Ok(Some(exchange)),
            Err(error) if error.kind() == ErrorKind::Mismatch => difference(error.message()),
            Err(error) if error.kind() == ErrorKind::Unauthorized => None,
            Err(error) => return Err(error),
        };
        let Some(difference) = difference else { break };
        match (difference.argument, &*difference.found) {
            ("kind", "direct") => exchange.kind = ExchangeKind::Direct,
            ("kind", "topic") => exchange.kind = ExchangeKind::Topic,
            ("kind", "fanout") => exchange.kind = ExchangeKind::Fanout,
            ("kind", "headers") => exchange.kind = ExchangeKind::Headers,
            ("durable", _) => exchange.durable = !exchange.durable,
            ("auto_delete", _) => exchange.auto_delete = !exchange.auto_delete,
            ("internal", _) => exchange.internal = !exchange.internal,
            ("alternate", "none") => exchange.alternate = None,
            ("alternate", name) => exchange.alternate = Some(Cow::Owned(name.to_owned())),
            _ => break,
        }
    }
    Ok(None)
}

fn predeclared_kind(name: &str) -> Option<ExchangeKind> {
    match name {
        "amq.direct" => Some(ExchangeKind::Direct),
        "amq.topic" => Some(ExchangeKind::Topic),
        "amq.fanout" => Some(ExchangeKind::Fanout),
        "amq.headers" | "amq.match" => Some(ExchangeKind::Headers),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Version;

    #[test]
    fn reads_the_arguments_that_it_declares() {
        let second = Duration::from_secs(1);
        for version in [Version { major: 3, minor: 13 }, Version { major: 4, minor: 3 }] {
            for queue in [
                Queue::classic("q")
                    .with_expires(second)
                    .with_max_length(5)
                    .with_overflow(Overflow::DropHead)
                    .with_max_priority(9),
                Queue::durable("q").without_delivery_limit().single_active_consumer(),
                Queue::durable("q")
                    .with_delivery_limit(3)
                    .with_message_ttl(second)
                    .with_max_length_bytes(7)
                    .with_dead_letter(DeadLetter::to("").with_routing_key("dead"))
                    .with_at_least_once_dead_letters(),
                Queue::stream("q"),
            ] {
                let arguments = queue_arguments(&queue, version).into_iter();
                let arguments = arguments.map(|(name, value)| (name.to_owned(), value));
                assert_eq!(queue_of(&queue, &QueueProperties::new(true, false, arguments)), queue);
            }
        }
    }
}
