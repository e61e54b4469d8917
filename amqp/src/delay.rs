//! Delay queues, for brokers that cannot delay messages.
//!
//! A message waits in a delay queue until it expires and is dead-lettered to its address. Each queue serves one delay
//! and address, so that no message waits for another. Delays are rounded up by at most 1/32 to limit the number of
//! queues.
//!
//! A delay queue expires a fixed time after its creation, with its messages: RabbitMQ counts only consumers as a use of a
//! quorum queue. Each queue therefore serves a limited period, and the next period has a queue of its own.
//!
//! # Example
//!
//! ```
//! use postrider_amqp::delay::{Counts, take_counts};
//! use postrider_core::Headers;
//!
//! // Counters are ignored unless the message was in a delay queue.
//! let mut headers = Headers::from_iter([("postrider-failures", 7)]);
//! assert_eq!(take_counts(&mut headers), Counts::default());
//! ```

use std::{borrow::Cow, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Capabilities, DeadLetter, Envelope, HeaderValue, Headers, Overflow, Queue,
};
use uuid::Uuid;

use crate::{Argument, Delivered};

const PREFIX: &str = "postrider.delay.";

/// The time in which messages are published to a delay queue is a quarter of its delay, within these limits.
const MIN_PERIOD: Duration = Duration::from_secs(600);
const MAX_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Additional lifetime of a delay queue, for messages that are sent late and for differences between clocks.
const RESERVE: Duration = Duration::from_secs(20 * 60);

/// The maximum expiry of a queue: 32 bits of milliseconds.
const MAX_EXPIRY: Duration = Duration::from_millis(u32::MAX as u64);

/// The number of deliveries before a delayed retry.
const ATTEMPTS_HEADER: &str = "postrider-attempt";

/// The number of failures before a delayed retry.
const FAILURES_HEADER: &str = "postrider-failures";

/// The annotation with the Unix time in milliseconds of a delayed retry; see "Delayed Retry" in the
/// documentation of quorum queues in RabbitMQ 4.3. The broker never removes it, so transports do.
pub const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The annotation, or header over AMQP 0.9.1, with the Unix time in milliseconds of the first
/// failure. Transports remove it from received messages.
pub const FIRST_FAILED: &str = "x-opt-postrider-first-failed";

pub(crate) const MAX_DELAY: Duration = Duration::from_secs(47 * 24 * 60 * 60);

/// The counters of a message before a delayed retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of deliveries.
    pub attempts: u32,
    /// The number of failed deliveries.
    pub failures: u32,
}

fn rounded(delay: Duration) -> Duration {
    // Rounds fractions of a millisecond up, so that messages are never early.
    let millis = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1);
    let step = (millis / 64).max(1).next_power_of_two();
    Duration::from_millis(millis.div_ceil(step).saturating_mul(step))
}

/// Returns the queue for a message that is published now, or `None` if the delay exceeds 48 days.
#[must_use]
pub(crate) fn delay_queue(address: &Address, delay: Duration, now: DateTime<Utc>) -> Option<Queue> {
    let ttl = rounded(delay);
    let period = (ttl / 4).clamp(MIN_PERIOD, MAX_PERIOD);
    let expires = ttl + period + RESERVE;
    let number = now.timestamp() / i64::try_from(period.as_secs()).unwrap_or(i64::MAX);
    (expires <= MAX_EXPIRY).then(|| queue_with_ttl(address, ttl, number).with_expires(expires))
}

/// Keeps a message in its delay queue until the next queue has stored it.
pub(crate) const STRATEGY: (&str, Argument) =
    ("x-dead-letter-strategy", Argument::Text(Cow::Borrowed("at-least-once")));

fn queue_with_ttl(address: &Address, ttl: Duration, period: i64) -> Queue {
    let (exchange, key) = (address.exchange_name(), address.routing_key());
    // Names contain no NUL, so the ID is unique for the address.
    let id = Uuid::new_v5(&Uuid::NAMESPACE_OID, format!("{exchange}\0{key}").as_bytes());
    Queue::durable(format!("{PREFIX}{}.{period}.{}", ttl.as_millis(), id.simple()))
        .with_message_ttl(ttl)
        .with_overflow(Overflow::RejectPublish)
        .with_dead_letter(DeadLetter::to(exchange.to_owned()).with_routing_key(key.to_owned()))
}

/// What to publish for a failed message.
#[derive(Debug)]
pub(crate) enum Retry {
    /// A copy with a delay.
    Copy(Envelope),
    /// A copy for the dead-letter exchange, because of the delivery limit.
    DeadLetter(Envelope),
    /// Nothing: the delivery limit is reached, and there is no dead-letter exchange.
    Drop,
}

/// `queue` is the declaration of the message's queue, if known.
#[must_use]
pub(crate) fn retry(
    queue: Option<&Queue>,
    Delivered { envelope, info }: &Delivered,
    delay: Duration,
    now: DateTime<Utc>,
    capabilities: &Capabilities,
) -> Retry {
    // The failed message may itself be a copy.
    let original = envelope.message.original_address(&envelope.address);
    let original = original.as_ref().unwrap_or(&envelope.address);
    let failures = info.failures.saturating_add(1);
    let limit = queue.filter(|queue| queue.delivery_limit.is_some_and(|limit| failures > limit));
    let Some(queue) = limit else {
        let first_failed = info.first_failed.unwrap_or(now).timestamp_millis();
        let counters = Headers::from_iter([
            (ATTEMPTS_HEADER, HeaderValue::from(info.attempt)),
            (FAILURES_HEADER, HeaderValue::from(failures)),
            (FIRST_FAILED, HeaderValue::from(first_failed)),
        ]);
        let mut copy =
            envelope.message.republished_to_queue(&info.queue, original, counters, capabilities);
        // The time to live could end the delay early.
        copy.message.ttl = None;
        return Retry::Copy(copy.after(delay.min(MAX_DELAY)));
    };
    let Some(dead_letter) = &queue.dead_letter else { return Retry::Drop };
    let mut message = envelope.message.republished(&Headers::new(), capabilities);
    message.ttl = None;
    add_death(&mut message.headers, &info.queue, original, now);
    let key = dead_letter.routing_key.as_deref().unwrap_or(original.routing_key());
    let address = Address::exchange(dead_letter.exchange.clone(), key.to_owned());
    Retry::DeadLetter(Envelope::new(address, message))
}

/// Removes and returns a counter header.
pub fn take_count(headers: &mut Headers, name: &str) -> Option<u32> {
    let number = headers.get(name)?.as_int()?;
    headers.remove(name);
    Some(u32::try_from(number).unwrap_or(if number < 0 { 0 } else { u32::MAX }))
}

/// Removes and returns the time of the first failure. Ignored on a first delivery, because any client can set it.
pub fn take_first_failed(headers: &mut Headers, redelivered: bool) -> Option<DateTime<Utc>> {
    let millis = headers.remove(FIRST_FAILED)?.as_int()?;
    DateTime::from_timestamp_millis(millis).filter(|_| redelivered)
}

/// Removes and returns the counters before a delayed retry. They are ignored unless the message was
/// in a delay queue.
pub fn take_counts(headers: &mut Headers) -> Counts {
    if !was_delayed(headers) {
        return Counts::default();
    }
    Counts {
        attempts: take_count(headers, ATTEMPTS_HEADER).unwrap_or(0),
        failures: take_count(headers, FAILURES_HEADER).unwrap_or(0),
    }
}

fn add_death(headers: &mut Headers, queue: &str, address: &Address, time: DateTime<Utc>) {
    let text = |text: &str| HeaderValue::Text(text.to_owned().into());
    let death: Headers = [
        ("count", HeaderValue::Int(1)),
        ("reason", text("delivery_limit")),
        ("queue", text(queue)),
        ("time", HeaderValue::Timestamp(time)),
        ("exchange", text(address.exchange_name())),
        ("routing-keys", HeaderValue::List(vec![text(address.routing_key())])),
    ]
    .into_iter()
    .collect();
    let mut deaths = match headers.remove("x-death") {
        Some(HeaderValue::List(deaths)) => deaths,
        _ => Vec::new(),
    };
    deaths.insert(0, HeaderValue::Map(death));
    write_deaths(headers, deaths);
}

/// Removes the `x-death` entries of delay queues.
pub fn remove_delay_deaths(headers: &mut Headers) {
    let deaths = deaths(headers);
    if deaths.iter().any(is_in_delay_queue) {
        let left = deaths.iter().filter(|death| !is_in_delay_queue(death)).cloned().collect();
        write_deaths(headers, left);
    }
}

/// Whether a message was in a delay queue.
#[must_use]
pub fn was_delayed(headers: &Headers) -> bool {
    deaths(headers).iter().any(is_in_delay_queue)
}

fn deaths(headers: &Headers) -> &[HeaderValue] {
    headers.get("x-death").and_then(HeaderValue::as_list).unwrap_or_default()
}

fn is_in_delay_queue(death: &HeaderValue) -> bool {
    let queue = death.as_map().and_then(|death| death.get("queue"));
    queue.and_then(HeaderValue::as_text).is_some_and(|queue| queue.starts_with(PREFIX))
}

/// Sets `x-death`, latest entry first, and the headers that repeat the first and last entry.
fn write_deaths(headers: &mut Headers, deaths: Vec<HeaderValue>) {
    const FIELDS: [&str; 3] = ["queue", "reason", "exchange"];
    for (which, death) in [("first", deaths.last()), ("last", deaths.first())] {
        for field in FIELDS {
            let name = format!("x-{which}-death-{field}");
            match death.and_then(HeaderValue::as_map).and_then(|death| death.get(field)) {
                Some(value) => headers.set(name, value.clone()),
                None => drop(headers.remove(&name)),
            }
        }
    }
    if deaths.is_empty() {
        headers.remove("x-death");
    } else {
        headers.set("x-death", deaths);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use postrider_core::DeliveryInfo;

    use super::*;

    #[test]
    fn rounds_delays_up_by_at_most_a_32nd() {
        let mut delays = std::collections::HashSet::new();
        for micros in (1..200_000_000).step_by(997) {
            let delay = Duration::from_micros(micros);
            let rounded_delay = rounded(delay);
            assert!(rounded_delay >= delay, "{delay:?} {rounded_delay:?}");
            let late = rounded_delay - delay;
            assert!(late <= Duration::from_millis(1) + delay / 32, "{delay:?} {rounded_delay:?}");
            delays.insert(rounded_delay);
        }
        assert!(delays.len() < 1_500, "{} delay queues", delays.len());
    }

    #[test]
    fn each_address_and_delay_has_its_own_queue() {
        let second = Duration::from_secs(1);
        let queue = |address, ttl| delay_queue(&address, ttl, DateTime::UNIX_EPOCH).unwrap();
        let first = queue(Address::queue("q"), second);
        assert_eq!(first, queue(Address::exchange("", "q"), second));
        assert_ne!(first.name, queue(Address::exchange("q", ""), second).name);
        assert_ne!(first.name, queue(Address::queue("q"), second * 2).name);
        first.check().unwrap();
    }

    /// A queue expires with the messages that it still contains.
    #[test]
    fn messages_expire_before_their_queue() {
        let queue = |delay, second: u64| {
            let time = DateTime::from_timestamp(i64::try_from(second).unwrap(), 0).unwrap();
            delay_queue(&Address::queue("q"), delay, time).unwrap()
        };
        for delay in [1, 300, 3_600, 86_400, 47 * 86_400].map(Duration::from_secs) {
            let (mut created_at, mut created) = (0, queue(delay, 0));
            for second in (0..3 * 86_400).step_by(60) {
                let used = queue(delay, second);
                if used.name != created.name {
                    (created_at, created) = (second, used);
                }
                // The time in which a queue is not declared again, and in which a message is sent.
                let sent_at = Duration::from_secs(second - created_at + 30 + 500);
                let expires_at = sent_at + created.message_ttl.unwrap();
                assert!(expires_at < created.expires.unwrap(), "{delay:?} at {second}");
            }
        }
    }

    #[test]
    fn ignores_counters_unless_the_message_was_delayed() {
        let address = Address::queue("orders");
        let mut headers: Headers =
            [(FAILURES_HEADER, HeaderValue::Int(1_000))].into_iter().collect();
        assert_eq!(take_counts(&mut headers), Counts::default());
        add_death(&mut headers, "postrider.delay.1000.x", &address, DateTime::UNIX_EPOCH);
        assert_eq!(take_counts(&mut headers), Counts { attempts: 0, failures: 1_000 });
    }

    #[test]
    fn reads_the_first_failure_of_redelivered_messages_only() {
        let recorded: Headers = [(FIRST_FAILED, HeaderValue::Int(1_000))].into_iter().collect();
        for (redelivered, time) in [(false, None), (true, DateTime::from_timestamp(1, 0))] {
            let mut headers = recorded.clone();
            assert_eq!(take_first_failed(&mut headers, redelivered), time);
            assert!(headers.is_empty());
        }
    }

    #[test]
    fn copies_reach_only_their_queue_and_fit_into_a_delay_queue() {
        let message = postrider_core::Message::new("x").with_header("CC", "audit");
        let envelope = Arc::new(Envelope::new(Address::queue("orders"), message));
        let delivered = Delivered { envelope, info: DeliveryInfo::first("orders".into()) };
        let capabilities = Capabilities::minimal();
        let copy = retry(None, &delivered, Duration::MAX, DateTime::UNIX_EPOCH, &capabilities);
        let Retry::Copy(copy) = copy else { panic!("{copy:?}") };
        assert_eq!(copy.message.headers.get("CC"), None);
        let queue = delay_queue(&copy.address, copy.delay, DateTime::UNIX_EPOCH);
        assert!(queue.is_some(), "{:?}", copy.delay);
    }

    #[test]
    fn removes_deaths_in_delay_queues() {
        let address = Address::exchange("events", "order.new");
        let mut headers = Headers::new();
        add_death(&mut headers, "postrider.delay.1000.x", &address, DateTime::UNIX_EPOCH);
        let mut both = headers.clone();
        remove_delay_deaths(&mut headers);
        assert!(headers.is_empty(), "{headers:?}");

        add_death(&mut both, "orders", &address, DateTime::UNIX_EPOCH);
        remove_delay_deaths(&mut both);
        let first = both.get("x-first-death-queue").and_then(HeaderValue::as_text);
        assert_eq!(first, Some("orders"));
        let deaths = both.get("x-death").and_then(HeaderValue::as_list).map(<[_]>::len);
        assert_eq!(deaths, Some(1));
    }
}
