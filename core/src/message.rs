use std::{borrow::Cow, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};

use crate::{Error, ErrorKind, HeaderValue, Headers, MAX_NAME_BYTES, Result};

/// The maximum number of levels of lists and maps in a header. More could overflow the stack of a
/// reader.
pub const MAX_HEADER_LEVELS: usize = 32;

/// The maximum size of all headers in bytes, including causation ID and key. RabbitMQ allows 128
/// KiB over AMQP 0.9.1, and adds its own headers.
pub const MAX_HEADER_BYTES: usize = 64 * 1024;

/// The maximum time to live or delay in milliseconds: 32 bits, as in an AMQP 1.0 header.
pub(crate) const MAX_MILLIS: u128 = u32::MAX as u128;

/// A body with optional properties and headers.
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use postrider_core::Message;
///
/// let message = Message::new(r#"{"total": 1177}"#)
///     .with_content_type("application/json")
///     .with_type("order.created")
///     .with_ttl(Duration::from_secs(60))
///     .with_header("tenant", "north");
/// assert!(message.durable);
/// assert_eq!(message.message_type.as_deref(), Some("order.created"));
/// ```
#[derive(Debug, Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Message {
    /// The payload. Clones share it.
    pub body: Bytes,
    /// A unique ID. Postrider sets a UUIDv7.
    pub message_id: Option<Cow<'static, str>>,
    /// The ID of the conversation; in a reply, the ID of the request.
    pub correlation_id: Option<Cow<'static, str>>,
    /// The ID of the message that caused this one.
    pub causation_id: Option<Cow<'static, str>>,
    /// The queue for replies.
    pub reply_to: Option<Cow<'static, str>>,
    /// The media type of the body, for example `application/msgpack`.
    pub content_type: Option<Cow<'static, str>>,
    /// The type of the message, for example `order.created`.
    pub message_type: Option<Cow<'static, str>>,
    /// When the message was created, over AMQP 0.9.1 in whole seconds.
    pub timestamp: Option<DateTime<Utc>>,
    /// The time to live in a queue, in whole milliseconds.
    pub ttl: Option<Duration>,
    /// The priority. Higher values are delivered first.
    pub priority: Option<u8>,
    /// Whether the message survives a broker restart in a durable queue. Default: true.
    pub durable: bool,
    /// The ordering key. Subscriptions ordered by key handle messages with the same key in order.
    pub key: Option<Cow<'static, str>>,
    /// When the reply is no longer needed.
    pub deadline: Option<DateTime<Utc>>,
    /// Application-defined headers.
    pub headers: Headers,
    /// How the body is compressed or otherwise encoded, for example `gzip`. Setting it does not
    /// change the body.
    #[cfg_attr(feature = "serde", serde(default))]
    pub content_encoding: Option<Cow<'static, str>>,
    /// The application that created the message. Over AMQP 1.0 it is the `group-id`, as RabbitMQ
    /// converts it; other brokers may deliver a group to a single consumer.
    #[cfg_attr(feature = "serde", serde(default))]
    pub app_id: Option<Cow<'static, str>>,
}

impl Message {
    /// Creates a durable message without other properties.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self {
            body: body.into(),
            message_id: None,
            correlation_id: None,
            causation_id: None,
            reply_to: None,
            content_type: None,
            message_type: None,
            timestamp: None,
            ttl: None,
            priority: None,
            durable: true,
            key: None,
            deadline: None,
            headers: Headers::new(),
            content_encoding: None,
            app_id: None,
        }
    }

    /// Sets [`message_id`](Self::message_id).
    #[must_use]
    pub fn with_message_id(mut self, id: impl Into<Cow<'static, str>>) -> Self {
        self.message_id = Some(id.into());
        self
    }

    /// Sets [`correlation_id`](Self::correlation_id).
    #[must_use]
    pub fn with_correlation_id(mut self, id: impl Into<Cow<'static, str>>) -> Self {
        self.correlation_id = Some(id.into());
        self
    }

    /// Sets [`causation_id`](Self::causation_id).
    #[must_use]
    pub fn with_causation_id(mut self, id: impl Into<Cow<'static, str>>) -> Self {
        self.causation_id = Some(id.into());
        self
    }

    /// Sets [`reply_to`](Self::reply_to).
    #[must_use]
    pub fn with_reply_to(mut self, queue: impl Into<Cow<'static, str>>) -> Self {
        self.reply_to = Some(queue.into());
        self
    }

    /// Sets [`content_type`](Self::content_type).
    #[must_use]
    pub fn with_content_type(mut self, content_type: impl Into<Cow<'static, str>>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets [`content_encoding`](Self::content_encoding).
    #[must_use]
    pub fn with_content_encoding(mut self, encoding: impl Into<Cow<'static, str>>) -> Self {
        self.content_encoding = Some(encoding.into());
        self
    }

    /// Sets [`app_id`](Self::app_id).
    #[must_use]
    pub fn with_app_id(mut self, id: impl Into<Cow<'static, str>>) -> Self {
        self.app_id = Some(id.into());
        self
    }

    /// Sets [`message_type`](Self::message_type).
    #[must_use]
    pub fn with_type(mut self, message_type: impl Into<Cow<'static, str>>) -> Self {
        self.message_type = Some(message_type.into());
        self
    }

    /// Sets [`timestamp`](Self::timestamp).
    #[must_use]
    pub fn with_timestamp(mut self, timestamp: DateTime<Utc>) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Sets [`ttl`](Self::ttl).
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets [`priority`](Self::priority).
    #[must_use]
    pub fn with_priority(mut self, priority: u8) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets [`durable`](Self::durable) to false.
    #[must_use]
    pub fn transient(mut self) -> Self {
        self.durable = false;
        self
    }

    /// Sets [`key`](Self::key).
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Cow<'static, str>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets [`deadline`](Self::deadline).
    #[must_use]
    pub fn with_deadline(mut self, deadline: DateTime<Utc>) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Adds a header, or replaces its value.
    #[must_use]
    pub fn with_header(
        mut self,
        name: impl Into<Cow<'static, str>>,
        value: impl Into<HeaderValue>,
    ) -> Self {
        self.headers.set(name, value);
        self
    }

    /// The approximate size of the headers in bytes, including properties that are sent as headers.
    fn header_bytes(&self) -> usize {
        let as_headers = [&self.causation_id, &self.key];
        self.headers.wire_bytes()
            + as_headers.iter().filter_map(|text| text.as_deref()).map(str::len).sum::<usize>()
    }

    /// Checks the properties and headers.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a text property or header name exceeds 255 bytes, the headers
    /// exceed [`MAX_HEADER_BYTES`] or [`MAX_HEADER_LEVELS`] or contain infinity or NaN, or the time
    /// to live exceeds 49 days.
    pub fn check(&self, operation: &'static str) -> Result<()> {
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, operation, why));
        // First, because the other checks recurse through all levels.
        if self.headers.is_deeper_than(MAX_HEADER_LEVELS) {
            return invalid(format!("a header has more than {MAX_HEADER_LEVELS} levels"));
        }
        let bytes = self.header_bytes();
        if bytes > MAX_HEADER_BYTES {
            return invalid(format!(
                "the headers have {bytes} bytes; the maximum is {MAX_HEADER_BYTES}"
            ));
        }
        let texts = [
            ("message_id", &self.message_id),
            ("correlation_id", &self.correlation_id),
            ("reply_to", &self.reply_to),
            ("content_type", &self.content_type),
            ("content_encoding", &self.content_encoding),
            ("message_type", &self.message_type),
            ("app_id", &self.app_id),
        ];
        let too_long = texts
            .iter()
            .filter_map(|(property, text)| text.as_deref().map(|text| (*property, text)))
            .chain(self.headers.too_long_name().map(|name| ("header name", name)))
            .find(|(_, text)| text.len() > MAX_NAME_BYTES);
        if let Some((property, text)) = too_long {
            let bytes = text.len();
            return invalid(format!(
                "{property} has {bytes} bytes; the maximum is {MAX_NAME_BYTES}"
            ));
        }
        if !self.headers.iter().all(|(_, value)| value.is_finite()) {
            return invalid("a floating-point number in a header is not finite".to_owned());
        }
        if self.ttl.is_some_and(|ttl| ttl.as_millis() > MAX_MILLIS) {
            return invalid("the time to live exceeds 49 days".to_owned());
        }
        Ok(())
    }
}
