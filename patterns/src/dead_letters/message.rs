use std::{fmt, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{Address, COPY_HEADERS, Envelope, Escaped, HeaderValue, Message};
use serde::{Deserialize, Serialize};

use super::{
    death::{DeadReason, Death, read_time},
    fixture::Fixture,
};
use crate::{
    codec::{ReadableBody, search},
    error::{ErrorClass, codes},
    message::{
        UNHANDLED_SUFFIX, header_text, headers,
        parked::{KEY_PARKED, PARKED_KEY, PARKED_NUMBER},
    },
};

const BROKER_HEADERS: [&str; 9] = [
    "x-death",
    "x-first-death-queue",
    "x-first-death-reason",
    "x-first-death-exchange",
    "x-last-death-queue",
    "x-last-death-reason",
    "x-last-death-exchange",
    "x-delivery-count",
    "postrider-reason",
];

const POSTRIDER_HEADERS: [&str; 20] = [
    headers::UNHANDLED_SINCE,
    headers::VISITS,
    headers::RETRIES,
    headers::WAITED_MS,
    headers::START_BY,
    PARKED_KEY,
    PARKED_NUMBER,
    headers::BLOCKED_KEY,
    headers::BLOCKED_NUMBER,
    headers::ERROR_CLASS,
    headers::ERROR_CODE,
    headers::ERROR_MESSAGE,
    headers::ATTEMPTS,
    headers::LOCAL_RETRIES,
    headers::HOST,
    headers::ORIGIN_QUEUE,
    headers::ORIGIN_EXCHANGE,
    headers::ORIGIN_KEY,
    headers::FIRST_FAILED_AT,
    headers::DEAD_LETTERED_AT,
];

/// A message in a dead-letter queue, with the reason of its failure. Cloning is cheap.
///
/// Unknown values are `None`.
///
/// The serde form is readable, for test fixtures. It differs from the message in two ways:
///
/// - `content_encoding` and `app_id` appear as the headers `postrider-content-encoding` and `postrider-app-id`.
/// - The command line adds the header `postrider-body`, with a valid body as JSON. For a message without an ID, it also adds
///   `postrider-derived-id`, which it derives from the contents. Reading the file drops these two headers.
///
/// # Example: a dead letter in a test
///
/// ```
/// use postrider::{ErrorClass, dead_letters::DeadMessage};
///
/// // A file written with `serde_json::to_string_pretty(&dead)`.
/// let file = r#"{
///     "body": {"text": "{\"type\": \"send_email\", \"params\": {}}"},
///     "content_type": "application/json",
///     "headers": [
///         {"name": "tenant", "text": "north"},
///         {"name": "postrider-error-class", "text": "INVALID"}
///     ]
/// }"#;
/// let dead: DeadMessage = serde_json::from_str(file)?;
/// assert_eq!(dead.class(), Some(ErrorClass::Invalid));
/// let message = dead.original();
/// assert_eq!(message.headers.len(), 1);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(into = "Fixture", try_from = "Fixture")]
pub struct DeadMessage(Arc<Envelope>);

impl DeadMessage {
    /// Wraps a message from a dead-letter queue.
    #[must_use]
    pub const fn new(envelope: Arc<Envelope>) -> Self {
        Self(envelope)
    }

    /// The message as stored, with the reason in its headers.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.0.message
    }

    /// Returns the body as JSON, or else as text or hexadecimal digits.
    #[must_use]
    pub fn readable_body(&self) -> ReadableBody {
        ReadableBody::new(self.message().content_type.as_deref(), &self.message().body)
    }

    /// Returns the headers with their values as text. Bytes that are not UTF-8 become hexadecimal digits.
    pub fn readable_headers(&self) -> impl Iterator<Item = (&str, String)> {
        self.message().headers.iter().map(|(name, value)| (name, header_text(value)))
    }

    /// Whether an ID, the type, the key, a header (as `name=value`) or the body (as JSON) has this text, in any case. A number
    /// must match completely.
    #[must_use]
    pub fn contains(&self, text: &str) -> bool {
        let Message { correlation_id, causation_id, message_type, key, .. } = self.message();
        let has = |own: &str| search::find(own, text).is_some();
        has(&self.id())
            || [correlation_id, causation_id, message_type, key]
                .into_iter()
                .flatten()
                .any(|it| has(it))
            || self.readable_headers().any(|(name, value)| has(&format!("{name}={value}")))
            || has(&self.body_text())
    }

    /// Returns one line of the body: around `text` if it [contains](Self::contains) that, or else the beginning of the payload.
    #[doc(hidden)]
    #[must_use]
    pub fn preview(&self, text: &str) -> String {
        search::preview(&self.body_text(), text)
    }

    fn body_text(&self) -> String {
        search::text_of(self.message().content_type.as_deref(), &self.message().body)
    }

    /// The W3C trace ID, from the header `traceparent`.
    #[must_use]
    pub fn trace_id(&self) -> Option<&str> {
        let id = self.text(headers::TRACEPARENT)?.split('-').nth(1)?;
        (id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
    }

    /// Whether the dead letter blocks an ordering key. Redriving it then [drains](crate::EventBus::drain_key) the key.
    #[must_use]
    pub fn blocks_key(&self) -> bool {
        self.origin_queue().is_some_and(|queue| self.blocked_key(&queue).is_some())
    }

    /// Returns the message as before its failure, durable and without a time to live.
    #[must_use]
    pub fn original(&self) -> Message {
        let mut message = self.message().clone();
        for name in POSTRIDER_HEADERS.iter().chain(&BROKER_HEADERS).chain(&COPY_HEADERS) {
            message.headers.remove(name);
        }
        if self.code() == Some(codes::TOO_MANY_HOPS) {
            // The next router would dead-letter it again.
            message.headers.remove(headers::HOPS);
        }
        message
    }

    /// The reason why the message was dead-lettered.
    #[must_use]
    pub fn reason(&self) -> DeadReason {
        if self.code().is_some() {
            return DeadReason::Failed;
        }
        self.last_death().map_or(DeadReason::Unknown, |death| death.reason)
    }

    /// The class of the last error.
    #[must_use]
    pub fn class(&self) -> Option<ErrorClass> {
        self.text(headers::ERROR_CLASS)?.parse().ok()
    }

    /// The code of the last error.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.text(headers::ERROR_CODE).map(current_code)
    }

    /// The message of the last error, or the reason of a rejection.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.text(headers::ERROR_MESSAGE).or_else(|| self.text("postrider-reason"))
    }

    /// The host of the last failure.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.text(headers::HOST)
    }

    /// How often the message was delivered.
    #[must_use]
    pub fn attempts(&self) -> Option<u32> {
        let attempts = self.message().headers.get(headers::ATTEMPTS)?.as_int()?;
        u32::try_from(attempts).ok()
    }

    /// The [attempt](postrider_core::DeliveryInfo::attempt) of the delivery that has failed last.
    pub(crate) fn delivery_attempt(&self) -> Option<u32> {
        let retries = self.message().headers.get(headers::LOCAL_RETRIES);
        let retries = retries.map_or(Some(0), |count| u32::try_from(count.as_int()?).ok())?;
        self.attempts()?.checked_sub(retries)
    }

    /// The original queue. Any publisher can forge it.
    #[must_use]
    pub fn origin_queue(&self) -> Option<String> {
        let queue = self.text(headers::ORIGIN_QUEUE).map(str::to_owned);
        queue.or_else(|| self.last_death().map(|death| death.queue))
    }

    /// The address that the message was originally published to.
    #[must_use]
    pub fn origin_address(&self) -> Option<Address> {
        let header = |name| self.text(name).map(str::to_owned);
        let (exchange, key) = header(headers::ORIGIN_EXCHANGE)
            .zip(header(headers::ORIGIN_KEY))
            .or_else(|| self.last_death().map(|death| (death.exchange, death.routing_key)))?;
        let address = if exchange.is_empty() {
            Address::queue(key)
        } else {
            Address::exchange(exchange, key)
        };
        // For a retried or redriven message, the recorded address can be that of its queue.
        self.message().original_address(&address).or(Some(address))
    }

    /// The timestamp of the publisher, over AMQP 0.9.1 in seconds.
    #[must_use]
    pub fn published_at(&self) -> Option<DateTime<Utc>> {
        self.message().timestamp
    }

    /// The time of the first failure, if it was
    /// [recorded](postrider_core::DeliveryInfo::first_failed).
    #[must_use]
    pub fn first_failed_at(&self) -> Option<DateTime<Utc>> {
        self.message().headers.get(headers::FIRST_FAILED_AT).and_then(read_time)
    }

    /// The time when the message was dead-lettered.
    #[must_use]
    pub fn dead_lettered_at(&self) -> Option<DateTime<Utc>> {
        let time = self.message().headers.get(headers::DEAD_LETTERED_AT).and_then(read_time);
        time.or_else(|| self.last_death()?.time)
    }

    /// The entries of the broker's `x-death` header, the latest first.
    #[must_use]
    pub fn deaths(&self) -> Vec<Death> {
        let list = self.message().headers.get("x-death").and_then(HeaderValue::as_list);
        let tables = list.unwrap_or_default().iter().filter_map(HeaderValue::as_map);
        let mut deaths: Vec<_> = tables.filter_map(Death::read).collect();
        // A message that waited for a handler still belongs to its own queue.
        for Death { queue, .. } in &mut deaths {
            queue.truncate(queue.strip_suffix(UNHANDLED_SUFFIX).unwrap_or(queue).len());
        }
        deaths
    }

    fn last_death(&self) -> Option<Death> {
        self.deaths().into_iter().next()
    }

    /// Returns the key that this dead letter blocks in the partition `queue`.
    pub(crate) fn blocked_key(&self, queue: &str) -> Option<&str> {
        self.code()?;
        let key = self.text(headers::BLOCKED_KEY).or_else(|| self.text(PARKED_KEY))?;
        // Dead letters of the broker block no key, whatever their headers contain.
        let is_of_broker = self.last_death().is_some_and(|death| death.queue == queue);
        (!is_of_broker).then_some(key)
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.message().headers.get(name).and_then(HeaderValue::as_text)
    }
}

/// One line, with [escaped](Escaped) control characters.
impl fmt::Display for DeadMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = self.message();
        let id = message.message_id.as_deref().unwrap_or("without an ID");
        let kind = message.message_type.as_deref().unwrap_or("message");
        write!(f, "{} {}: ", Escaped(kind), Escaped(id))?;
        match (self.code().map(Escaped), self.error().map(Escaped)) {
            (Some(code), error) => write!(f, "{code}: {}", error.unwrap_or(Escaped("")))?,
            (None, Some(error)) => write!(f, "{}: {error}", self.reason())?,
            (None, None) => write!(f, "{}", self.reason())?,
        }
        match self.attempts() {
            Some(1) => f.write_str(", at the first attempt"),
            Some(attempts) => write!(f, ", after {attempts} attempts"),
            None => Ok(()),
        }
    }
}

/// Returns the error code for which that of a stored dead letter stands.
pub(super) fn current_code(code: &str) -> &str {
    if code == KEY_PARKED { codes::KEY_BLOCKED } else { code }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Env, Headers};

    use super::*;

    fn dead(message: Message) -> DeadMessage {
        let address = Address::exchange("dead_letter_exchange", "dead_letter_orders");
        DeadMessage::new(Arc::new(Envelope::new(address, message)))
    }

    fn expired() -> Message {
        let death: Headers = [
            ("count", HeaderValue::Int(2)),
            ("reason", "expired".into()),
            ("queue", "orders".into()),
            ("time", Env::system().timestamp().into()),
            ("exchange", "event_bus".into()),
            ("routing-keys", vec![HeaderValue::from("order.created")].into()),
        ]
        .into_iter()
        .collect();
        Message::new("{}")
            .with_header("tenant", "north")
            .with_header("x-death", vec![HeaderValue::Map(death)])
            .with_header("x-first-death-queue", "orders")
    }

    #[test]
    fn reads_dead_letters_of_the_broker() {
        let dead = dead(expired());
        assert_eq!(dead.reason(), DeadReason::Expired);
        assert_eq!(dead.origin_queue().as_deref(), Some("orders"));
        let address = Address::exchange("event_bus", "order.created");
        assert_eq!(dead.origin_address(), Some(address));
        assert_eq!(dead.deaths()[0].count, 2);
        assert!(dead.dead_lettered_at().is_some());
        assert_eq!((dead.class(), dead.code(), dead.attempts()), (None, None, None));
        assert_eq!(dead.to_string(), "message without an ID: expired");
        assert_eq!(dead.original(), Message::new("{}").with_header("tenant", "north"));
    }

    #[test]
    fn headers_of_postrider_take_precedence_over_those_of_the_broker() {
        let message = expired()
            .with_type("order.created")
            .with_message_id("7")
            .with_header(headers::ERROR_CLASS, "TRANSIENT")
            .with_header(headers::ERROR_CODE, "LOCKED")
            .with_header(headers::ERROR_MESSAGE, "the ledger is locked")
            .with_header(headers::ATTEMPTS, 9)
            .with_header(headers::LOCAL_RETRIES, 3)
            .with_header(headers::ORIGIN_QUEUE, "billing.orders");
        let dead = dead(message);
        assert_eq!(dead.reason(), DeadReason::Failed);
        assert_eq!(dead.class(), Some(ErrorClass::Transient));
        assert_eq!(dead.delivery_attempt(), Some(6));
        assert_eq!(dead.origin_queue().as_deref(), Some("billing.orders"));
        let line = "order.created 7: LOCKED: the ledger is locked, after 9 attempts";
        assert_eq!(dead.to_string(), line);
        assert_eq!(dead.original().headers.len(), 1);
    }

    #[test]
    fn ignores_invalid_headers() {
        let message = Message::new("")
            .with_header("x-death", vec![HeaderValue::Int(1), HeaderValue::Map(Headers::new())])
            .with_header(headers::ERROR_CLASS, "HOT")
            .with_header(headers::ATTEMPTS, -1)
            .with_header(headers::DEAD_LETTERED_AT, "yesterday");
        let dead = dead(message);
        assert_eq!(dead.reason(), DeadReason::Unknown);
        assert_eq!((dead.class(), dead.attempts()), (None, None));
        assert_eq!((dead.dead_lettered_at(), dead.origin_queue()), (None, None));
    }
}
