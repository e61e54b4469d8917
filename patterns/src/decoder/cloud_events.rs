use std::borrow::Cow;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use postrider_core::HeaderValue;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::{DecodeError, Decoded, Decoder, Received, received::media_type};
use crate::codec::{Body, Codec, CodecError, Scalar};

/// The content type of the structured mode.
pub(crate) const STRUCTURED: &str = "application/cloudevents+json";

/// Those of the AMQP binding, of SDKs for RabbitMQ, and of bridges from Kafka.
const PREFIXES: [&str; 4] = ["cloudEvents_", "cloudEvents:", "ce-", "ce_"];

/// Reads CloudEvents 1.0, in the binary mode and in the structured mode with JSON. Batches are dead-lettered.
///
/// The attribute `type` selects the handler, `partitionkey` is the [ordering key](Decoded::with_key), and an integer in
/// `version` is the [version](Decoded::with_version). An `id` is only unique within its source, so the
/// [ID](Decoded::with_id) is `<source> <id>`, unless it is a UUID.
///
/// To send CloudEvents, see [`EventBusBuilder::cloud_events`](crate::pubsub::EventBusBuilder::cloud_events).
///
/// # Example
///
/// ```
/// use postrider::{Subscription, decoder::CloudEvents};
///
/// let subscription = Subscription::durable("billing", "orders").decoder(CloudEvents::new());
/// # drop(subscription);
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
#[must_use = "pass it to Subscription::decoder or Worker::decoder"]
pub struct CloudEvents {}

impl CloudEvents {
    /// Creates a decoder.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Decoder for CloudEvents {
    fn decode(&self, received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
        let message = received.message();
        let body = || Codec::Json.unpack(&message.body, received.limits());
        match &*received.media_type() {
            STRUCTURED => structured(&body()?).map(Some),
            other if other.starts_with("application/cloudevents-batch") => Err(BATCH.into()),
            other if other.starts_with("application/cloudevents") => {
                Err(format!("unsupported format '{other}'; use {STRUCTURED} or the binary mode")
                    .into())
            }
            _ if is_binary(received) => binary(received).map(Some),
            // Some publishers label a structured event as plain JSON.
            _ => {
                let Ok(body) = body() else { return Ok(None) };
                match Codec::Json.parse_head(&body) {
                    Ok(Fields { specversion: Scalar::Text(_), .. }) => structured(&body).map(Some),
                    _ => Ok(None),
                }
            }
        }
    }
}

/// Returns the data of a CloudEvent that Postrider has sent. Its properties repeat the attributes.
pub(crate) fn own_data(received: &Received<'_>) -> Result<Option<Body>, CodecError> {
    let message = received.message();
    let is_labelled = || message.content_type.as_deref() == Some(STRUCTURED) || is_binary(received);
    if message.message_type.is_none() || !is_labelled() {
        return Ok(None);
    }
    let data = CloudEvents::new().decode(received).and_then(|it| it.map(|it| it.data).transpose());
    data.map_err(|error| Codec::Json.decode_error(error))
}

const BATCH: &str = "batches of CloudEvents are not supported; send one event in each message";

#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct Fields<'a> {
    specversion: Scalar<'a>,
    r#type: Scalar<'a>,
    source: Scalar<'a>,
    id: Scalar<'a>,
    partitionkey: Scalar<'a>,
    version: Scalar<'a>,
    datacontenttype: Scalar<'a>,
    data: Option<&'a RawValue>,
    data_base64: Scalar<'a>,
}

impl Fields<'_> {
    fn without_data(&self) -> Result<Decoded, DecodeError> {
        let required = |name, value| {
            text(value).ok_or_else(|| format!("the CloudEvent has no attribute '{name}'"))
        };
        let specversion = required("specversion", &self.specversion)?;
        if specversion != "1.0" {
            return Err(format!(
                "unsupported specversion '{specversion:.16}' of CloudEvents; use 1.0"
            )
            .into());
        }
        let mut decoded = Decoded::new(required("type", &self.r#type)?);
        let (source, id) = (required("source", &self.source)?, required("id", &self.id)?);
        decoded.id = Some(if Uuid::try_parse(&id).is_ok() { id } else { format!("{source} {id}") });
        decoded.key = text(&self.partitionkey);
        decoded.version = text(&self.version).and_then(|version| version.parse().ok());
        Ok(decoded)
    }
}

fn structured(body: &[u8]) -> Result<Decoded, DecodeError> {
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(BATCH.into());
    }
    let fields: Fields<'_> = Codec::parse_json(body)?;
    let (decoded, content_type) = (fields.without_data()?, fields.datacontenttype.as_text());
    Ok(match (fields.data.map(RawValue::get), &fields.data_base64) {
        // In Protobuf, a message with only default values has no bytes.
        (None, Scalar::Null) => with_bytes(decoded, content_type, Bytes::new()),
        (Some(json), Scalar::Null) => {
            // Data of another content type, such as XML, is a string that holds the document.
            let is_other = content_type.is_some_and(|name| !media_type(name).ends_with("json"));
            match is_other.then(|| serde_json::from_str::<String>(json)) {
                Some(Ok(document)) => with_bytes(decoded, content_type, document.into()),
                _ => decoded.with_encoded_data(Codec::Json, json.to_owned()),
            }
        }
        (None, Scalar::Text(base64)) => match BASE64_STANDARD.decode(&**base64) {
            Ok(bytes) => with_bytes(decoded, content_type, bytes.into()),
            Err(error) => {
                decoded.with_error(format!("the field 'data_base64' is invalid: {error}"))
            }
        },
        (None, _) => decoded.with_error("the field 'data_base64' is not text"),
        (Some(_), _) => decoded.with_error("the CloudEvent has both 'data' and 'data_base64'"),
    })
}

pub(super) fn is_binary(received: &Received<'_>) -> bool {
    !matches!(attribute(received, "specversion"), Scalar::Null)
}

fn binary(received: &Received<'_>) -> Result<Decoded, DecodeError> {
    let (message, attribute) = (received.message(), |name| attribute(received, name));
    let fields = Fields {
        specversion: attribute("specversion"),
        r#type: attribute("type"),
        source: attribute("source"),
        id: attribute("id"),
        partitionkey: attribute("partitionkey"),
        version: attribute("version"),
        datacontenttype: attribute("datacontenttype"),
        ..Fields::default()
    };
    let content_type = message.content_type.as_deref().or(fields.datacontenttype.as_text());
    Ok(with_bytes(fields.without_data()?, content_type, message.body.clone()))
}

/// Bridges from HTTP change the case of header names.
fn attribute<'a>(received: &Received<'a>, name: &str) -> Scalar<'a> {
    let is_it = |header: &str| {
        let mut parts =
            PREFIXES.iter().filter_map(|it| Some((it, header.split_at_checked(it.len())?)));
        parts.any(|(prefix, (start, rest))| {
            start.eq_ignore_ascii_case(prefix) && rest.eq_ignore_ascii_case(name)
        })
    };
    match received.message().headers.iter().find(|(header, _)| is_it(header)) {
        Some((_, HeaderValue::Int(number))) => Scalar::Number((*number).into()),
        Some((header, _)) => {
            received.header(header).map(Cow::Borrowed).map_or(Scalar::Other, Scalar::Text)
        }
        None => Scalar::Null,
    }
}

fn text(value: &Scalar<'_>) -> Option<String> {
    match value {
        Scalar::Number(number) => Some(number.to_string()),
        other => other.as_text().filter(|text| !text.is_empty()).map(str::to_owned),
    }
}

fn with_bytes(decoded: Decoded, content_type: Option<&str>, bytes: Bytes) -> Decoded {
    if content_type.is_some_and(|name| media_type(name) == "text/plain") {
        return match str::from_utf8(&bytes) {
            Ok(text) => decoded.with_data(text),
            Err(error) => decoded.with_error(format!("the data is not text: {error}")),
        };
    }
    match Codec::find(content_type, &bytes) {
        Some(_) if bytes.is_empty() => decoded,
        Some(codec) => decoded.with_encoded_data(codec, bytes),
        None => {
            let content_type = content_type.unwrap_or_default().to_owned().into();
            Decoded { data: Ok(Body { content_type, bytes }), ..decoded }
        }
    }
}
