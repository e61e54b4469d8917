use chrono::{DateTime, NaiveDateTime, Utc};
use postrider_core::{Address, Envelope, HeaderValue, Message};
use serde::de::DeserializeOwned;

use crate::codec::{self, Codec, CodecError, Limits};

/// A message that a [`Decoder`](super::Decoder) reads.
#[derive(Debug, Clone, Copy)]
pub struct Received<'a> {
    envelope: &'a Envelope,
    limits: Limits,
}

impl<'a> Received<'a> {
    /// Wraps a message, to call a decoder in a test.
    #[must_use]
    pub const fn new(envelope: &'a Envelope, limits: Limits) -> Self {
        Self { envelope, limits }
    }

    /// Returns the body, properties and headers.
    #[must_use]
    pub const fn message(&self) -> &'a Message {
        &self.envelope.message
    }

    /// Returns the exchange and the routing key. Retries and redrives have those of the original.
    #[must_use]
    pub const fn address(&self) -> &'a Address {
        &self.envelope.address
    }

    /// Returns the limits of the worker or subscription. The body is within them; apply them if you decompress it.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns a header, or `None` if it is missing or not text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a str> {
        match self.message().headers.get(name)? {
            // RabbitMQ converts some texts to bytes between its protocols.
            HeaderValue::Bytes(bytes) => str::from_utf8(bytes).ok(),
            value => value.as_text(),
        }
    }

    pub(super) fn media_type(&self) -> String {
        media_type(self.message().content_type.as_deref().unwrap_or_default())
    }

    /// Decodes the whole body as JSON or MessagePack, by its content type.
    ///
    /// # Errors
    ///
    /// As [`Codec::decode`].
    pub fn body<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        let message = self.message();
        Codec::decode_within(message.content_type.as_deref(), &message.body, self.limits)
    }
}

/// Returns a content type in lower case and without parameters.
pub(super) fn media_type(content_type: &str) -> String {
    codec::media_type(content_type).to_ascii_lowercase()
}

/// Parses ISO 8601. As in Celery, a time without an offset is UTC.
pub(super) fn parse_time(text: &str) -> Option<DateTime<Utc>> {
    text.parse().or_else(|_| text.parse().map(|time: NaiveDateTime| time.and_utc())).ok()
}
