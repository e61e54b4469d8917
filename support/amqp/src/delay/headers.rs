//! The headers of delayed messages and retries.

use chrono::{DateTime, Utc};
use postrider_core::{Address, HeaderValue, Headers};

/// The start of the names of all delay queues.
pub(crate) const PREFIX: &str = "postrider.delay.";

/// The start of the headers that select the delay queues of a message.
pub(super) const ROUTE: &str = "postrider-delay-";

/// The queue for which a message passes the shared delay queues.
pub(super) const DESTINATION: &str = "postrider-delay-to";

/// The queue of the messages whose exit queue was missing.
pub(crate) const STRAY: &str = "postrider.delay.shared.stray";

/// The Unix time in milliseconds at which the delay ends.
pub(super) const DUE: &str = "postrider-due";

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

/// The counters of a message before a delayed retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of deliveries.
    pub attempts: u32,
    /// The number of failed deliveries.
    pub failures: u32,
}

impl Counts {
    pub(super) fn to_headers(self, first_failed: Option<DateTime<Utc>>) -> Headers {
        let mut headers = Headers::from_iter([
            (ATTEMPTS_HEADER, self.attempts),
            (FAILURES_HEADER, self.failures),
        ]);
        if let Some(time) = first_failed {
            headers.set(FIRST_FAILED, time.timestamp_millis());
        }
        headers
    }
}

/// Removes the route of a delay. Its end stays only if the message comes straight from a delay queue, so that a dead
/// letter is not delayed again.
pub(crate) fn remove_route(headers: &mut Headers) {
    if headers.get(DUE).is_some() {
        let keeps_due = deaths(headers).first().is_some_and(is_in_delay_queue);
        headers.retain(|name, _| !name.starts_with(ROUTE) && (keeps_due || name != DUE));
    }
}

/// Removes and returns a counter header.
pub fn take_count(headers: &mut Headers, name: &str) -> Option<u32> {
    let number = headers.get(name)?.as_int()?;
    headers.remove(name);
    Some(u32::try_from(number).unwrap_or(if number < 0 { 0 } else { u32::MAX }))
}

/// Removes and returns the time of the first failure. Ignored on a first delivery, because any client can set it.
pub(crate) fn take_first_failed(headers: &mut Headers, redelivered: bool) -> Option<DateTime<Utc>> {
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

pub(super) fn add_death(
    headers: &mut Headers,
    queue: &str,
    address: &Address,
    time: DateTime<Utc>,
) {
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
pub(crate) fn remove_delay_deaths(headers: &mut Headers) {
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
    use super::*;

    #[test]
    fn dead_letters_lose_the_end_of_their_delay() {
        let address = Address::queue("orders");
        let mut headers = Headers::from_iter([(DUE, 1), ("postrider-delay-3", 1)]);
        add_death(&mut headers, "postrider.delay.queue.orders.due", &address, DateTime::UNIX_EPOCH);
        remove_route(&mut headers);
        assert!(headers.get(DUE).is_some() && headers.get("postrider-delay-3").is_none());
        add_death(&mut headers, "orders", &address, DateTime::UNIX_EPOCH);
        remove_route(&mut headers);
        assert_eq!(headers.get(DUE), None);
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
