use std::{borrow::Cow, time::Duration};

use postrider_core::{Difference, Exchange, Overflow, Queue, QueueKind};

use crate::version::Version;

const DELIVERY_LIMIT: &str = "x-delivery-limit";

/// The delivery limit that stands for none, from RabbitMQ 4.0 on.
const NO_LIMIT: i64 = -1;

/// The same for RabbitMQ 3. Without the argument, an upgrade to 4.0 would apply its default of 20.
pub(crate) const UNREACHABLE_LIMIT: i64 = i32::MAX as i64;

/// The value of an argument of a queue or exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Argument {
    /// Text.
    Text(Cow<'static, str>),
    /// An integer. Durations are in milliseconds.
    Number(i64),
    /// A Boolean.
    Bool(bool),
}

fn text(text: impl Into<Cow<'static, str>>) -> Argument {
    Argument::Text(text.into())
}

fn millis(time: Duration) -> Argument {
    Argument::Number(i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
}

fn number(number: u64) -> Argument {
    Argument::Number(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Returns the arguments to declare a queue with. Includes RabbitMQ's defaults, which differ between versions.
///
/// # Example
///
/// ```
/// use postrider_amqp::{Argument, Version, queue_arguments};
/// use postrider_core::Queue;
///
/// let arguments = queue_arguments(&Queue::durable("orders"), Version { major: 4, minor: 3 });
/// assert!(arguments.contains(&("x-queue-type", Argument::Text("quorum".into()))));
/// assert!(arguments.contains(&("x-delivery-limit", Argument::Number(20))));
/// ```
#[must_use]
pub fn queue_arguments(queue: &Queue, version: Version) -> Vec<(&'static str, Argument)> {
    let mut arguments = vec![("x-queue-type", text(queue.kind.to_string()))];
    if let Some(ttl) = queue.message_ttl {
        arguments.push(("x-message-ttl", millis(ttl)));
    }
    if let Some(unused) = queue.expires {
        arguments.push(("x-expires", millis(unused)));
    }
    if let Some(messages) = queue.max_length {
        arguments.push(("x-max-length", number(messages)));
    }
    if let Some(bytes) = queue.max_length_bytes {
        arguments.push(("x-max-length-bytes", number(bytes)));
    }
    // A policy replaces the default, but not the argument of a classic queue. Only an exclusive queue can state it:
    // RabbitMQ would refuse other programs that declare the same queue without it.
    let is_limited = queue.max_length.is_some() || queue.max_length_bytes.is_some();
    if queue.overflow != Overflow::default() || (is_limited && queue.exclusive) {
        arguments.push(("x-overflow", text(queue.overflow.to_string())));
    }
    if let Some(dead_letter) = &queue.dead_letter {
        arguments.push(("x-dead-letter-exchange", text(dead_letter.exchange.clone())));
        if let Some(key) = &dead_letter.routing_key {
            arguments.push(("x-dead-letter-routing-key", text(key.clone())));
        }
    }
    if queue.at_least_once_dead_letters {
        arguments.push(("x-dead-letter-strategy", text("at-least-once")));
    }
    if queue.kind == QueueKind::Quorum {
        let none = if version.drops_at_negative_limit() { UNREACHABLE_LIMIT } else { NO_LIMIT };
        let limit = queue.delivery_limit.map_or(none, i64::from);
        arguments.push((DELIVERY_LIMIT, Argument::Number(limit)));
    }
    if let Some(delay) = queue.retry_delay.filter(|_| version.delays_retries()) {
        arguments.push(("x-delayed-retry-type", text("failed")));
        arguments.push(("x-delayed-retry-min", millis(delay.min)));
        arguments.push(("x-delayed-retry-max", millis(delay.max)));
    }
    if let Some(highest) = queue.max_priority {
        arguments.push(("x-max-priority", number(highest.into())));
    }
    if queue.single_active_consumer {
        arguments.push(("x-single-active-consumer", Argument::Bool(true)));
    }
    arguments
}

/// Returns the arguments of an existing queue without a delivery limit, if the broker's `reply` to its
/// declaration shows that it has the other value for "none".
pub(crate) fn with_existing_limit(
    queue: &Queue,
    version: Version,
    reply: &str,
) -> Option<Vec<(&'static str, Argument)>> {
    let difference = difference(reply).filter(|it| it.argument == field(DELIVERY_LIMIT))?;
    let found = difference.found.parse().ok()?;
    if queue.delivery_limit.is_some() || ![NO_LIMIT, UNREACHABLE_LIMIT].contains(&found) {
        return None;
    }
    let mut arguments = queue_arguments(queue, version);
    arguments.iter_mut().find(|(name, _)| *name == DELIVERY_LIMIT)?.1 = Argument::Number(found);
    Some(arguments)
}

/// Returns the arguments to declare an exchange with.
#[must_use]
pub fn exchange_arguments(exchange: &Exchange) -> Vec<(&'static str, Argument)> {
    let alternate = exchange.alternate.clone();
    alternate.map(|name| ("alternate-exchange", text(name))).into_iter().collect()
}

fn field(argument: &str) -> &'static str {
    match argument {
        "x-queue-type" | "type" => "kind",
        "durable" => "durable",
        "exclusive" => "exclusive",
        "auto_delete" => "auto_delete",
        "internal" => "internal",
        "alternate-exchange" => "alternate",
        "x-message-ttl" => "message_ttl",
        "x-expires" => "expires",
        "x-max-length" => "max_length",
        "x-max-length-bytes" => "max_length_bytes",
        "x-overflow" => "overflow",
        "x-dead-letter-exchange" | "x-dead-letter-routing-key" => "dead_letter",
        "x-dead-letter-strategy" => "at_least_once_dead_letters",
        "x-delivery-limit" => "delivery_limit",
        "x-delayed-retry-type" | "x-delayed-retry-min" | "x-delayed-retry-max" => "retry_delay",
        "x-max-priority" => "max_priority",
        "x-single-active-consumer" => "single_active_consumer",
        _ => "arguments",
    }
}

/// Returns the broker's name of the argument in a [`difference`].
pub(crate) fn differing_argument(reply: &str) -> Option<&str> {
    let (_, rest) = reply.split_once("inequivalent arg '")?;
    rest.split('\'').next()
}

/// Parses an error of RabbitMQ such as `inequivalent arg 'x-message-ttl' for queue 'q' in vhost '/': received the value
/// '60000' of type 'signedint' but current is none`.
#[must_use]
pub fn difference(reply: &str) -> Option<Difference> {
    let argument = differing_argument(reply)?;
    let (wanted, found) = match reply.rsplit_once(": received ") {
        Some((_, values)) => values.split_once(" but current is ").unwrap_or((values, "different")),
        None => ("unknown", "different"),
    };
    let value = |text: &str| {
        let text = text.strip_prefix("the value ").unwrap_or(text);
        let text = text.split(" of type ").next().unwrap_or(text);
        text.trim_matches('\'').to_owned()
    };
    Some(Difference { argument: field(argument), wanted: value(wanted), found: value(found) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_differing_arguments() {
        let found = difference(
            "PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'a: received' in \
             vhost '/': received the value '60000' of type 'signedint' but current is none",
        )
        .unwrap();
        assert_eq!(
            (found.argument, &*found.wanted, &*found.found),
            ("message_ttl", "60000", "none")
        );
        let found = difference(
            "PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x' in vhost '/': \
             received 'topic' but current is 'direct'",
        )
        .unwrap();
        assert_eq!((found.argument, &*found.wanted, &*found.found), ("kind", "topic", "direct"));
        assert_eq!(difference("PRECONDITION_FAILED - unknown delivery tag 7"), None);
    }

    #[test]
    fn quorum_queues_always_have_a_delivery_limit_argument() {
        let version = Version { major: 4, minor: 3 };
        let limit = |queue: &Queue| {
            let arguments = queue_arguments(queue, version);
            let limit = arguments.into_iter().find(|(name, _)| *name == "x-delivery-limit");
            limit.map(|(_, value)| value)
        };
        assert_eq!(limit(&Queue::durable("q")), Some(Argument::Number(20)));
        let unlimited = Queue::durable("q").without_delivery_limit();
        assert_eq!(limit(&unlimited), Some(Argument::Number(-1)));
        assert_eq!(limit(&Queue::classic("q")), None);
    }
}
