use std::time::Duration;

use postrider_core::{Address, Envelope, Error, ErrorKind, Headers, Message, Result};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::codec::Own;

/// The fields of a stored [`Envelope`].
#[derive(Deserialize)]
struct StoredEnvelope {
    address: Address,
    message: Message,
    delay: Duration,
    /// Stored envelopes can have their complete headers here, and only those without nulls in `message`.
    #[serde(default)]
    headers_with_nulls: Option<Headers>,
}

/// Encodes an envelope for a database, as MessagePack.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if headers are nested too deeply. [`Changes::check`](super::Changes::check) rejects them
/// earlier.
pub fn encode_envelope(envelope: &Envelope) -> Result<Vec<u8>> {
    encode(envelope)
}

pub(crate) fn decode_envelope(data: &[u8]) -> Result<Envelope> {
    let StoredEnvelope { address, mut message, delay, headers_with_nulls } = decode(data)?;
    if let Some(headers) = headers_with_nulls {
        message.headers = headers;
    }
    Ok(Envelope::new(address, message).after(delay))
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    // From nothing, it would grow about seven times for the record of a task.
    let mut bytes = Vec::with_capacity(1_024);
    // With the names of fields, so that a record can gain fields.
    rmp_serde::encode::write_named(&mut bytes, value).map_err(|error| {
        Error::new(ErrorKind::Invalid, "encode", "the message cannot be encoded").with_source(error)
    })?;
    bytes.shrink_to_fit();
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(data: &[u8]) -> Result<T> {
    match rmp_serde::from_slice(data) {
        Ok(Own(value)) => Ok(value),
        Err(error) => Err(damaged(error)),
    }
}

fn damaged(error: rmp_serde::decode::Error) -> Error {
    let reason = "the stored data is damaged, or uses features of a newer version of Postrider";
    Error::new(ErrorKind::Invalid, "decode", reason).with_source(error)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use chrono::{DateTime, Utc};
    use postrider_core::{HeaderValue, MAX_HEADER_LEVELS};

    use super::*;

    #[track_caller]
    fn assert_restored(envelope: &Envelope) {
        let encoded = encode_envelope(envelope).unwrap();
        assert_eq!(decode_envelope(&encoded).unwrap(), *envelope);
    }

    /// Values of all types, with their extremes.
    fn headers() -> Headers {
        let time = DateTime::from_timestamp(-1, 999_999_999).unwrap();
        let values = [
            HeaderValue::Null,
            HeaderValue::Bool(true),
            HeaderValue::Int(i64::MIN),
            HeaderValue::Int(i64::MAX),
            HeaderValue::Float(f64::MIN_POSITIVE),
            HeaderValue::Float(1.0),
            HeaderValue::Text("\0 ä 🦀".into()),
            HeaderValue::Bytes(Bytes::from_static(&[0, 255])),
            HeaderValue::Bytes(Bytes::new()),
            HeaderValue::Timestamp(time),
            HeaderValue::List(vec![HeaderValue::Int(1), HeaderValue::List(Vec::new())]),
            HeaderValue::Map([("b", 1), ("a", 2)].into_iter().collect()),
        ];
        values.into_iter().enumerate().map(|(n, value)| (format!("{}", 20 - n), value)).collect()
    }

    #[test]
    fn restores_all_properties_and_headers() {
        let mut message = Message::new(vec![0, 1, 255])
            .with_message_id("id")
            .with_correlation_id("")
            .with_causation_id("cause")
            .with_reply_to("replies")
            .with_content_type("text/plain")
            .with_type("order.created")
            .with_timestamp(DateTime::<Utc>::MAX_UTC)
            .with_ttl(Duration::new(1, 999_999_999))
            .with_priority(255)
            .transient()
            .with_content_encoding("gzip")
            .with_app_id("shop")
            .with_key("key")
            .with_deadline(DateTime::<Utc>::MIN_UTC);
        message.headers = headers();
        let address = Address::exchange("event_bus", "order.created");
        assert_restored(&Envelope::new(address, message).after(Duration::from_nanos(1)));
        assert_restored(&Envelope::new(Address::queue("q"), Message::new("")));
    }

    #[test]
    fn reads_headers_with_nulls_that_are_stored_beside_the_message() {
        #[derive(Serialize)]
        struct Stored {
            address: Address,
            message: Message,
            delay: Duration,
            headers_with_nulls: Headers,
        }

        let stored = Stored {
            address: Address::queue("q"),
            message: Message::new("").with_header("list", Vec::<HeaderValue>::new()),
            delay: Duration::ZERO,
            headers_with_nulls: Headers::from_iter([("list", vec![HeaderValue::Null])]),
        };
        let read = decode_envelope(&encode(&stored).unwrap()).unwrap();
        assert_eq!(read.message.headers, stored.headers_with_nulls);
    }

    #[test]
    fn restores_the_deepest_headers_that_messages_can_have() {
        for nest in [
            |value| HeaderValue::List(vec![value]),
            |value| HeaderValue::Map([("x", value)].into_iter().collect()),
        ] {
            let deepest = (1..MAX_HEADER_LEVELS).fold(HeaderValue::Int(1), |value, _| nest(value));
            let message = Message::new("").with_header("deep", deepest);
            message.check("test").unwrap();
            assert_restored(&Envelope::new(Address::queue("q"), message));
        }
    }
}
