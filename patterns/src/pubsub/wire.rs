//! Encoding of event bodies.

use postrider_core::Message;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::codec::{Codec, CodecError, Layout, Limits, Payload, Scalar, read_or_default};

const LAYOUT: Layout = Layout {
    marker: "event_type",
    payload: "data",
    others: &["event_id", "aggregate_id", "timestamp", "version", "metadata"],
    may_be_flat: true,
};

/// The encoded body. The order of the fields is part of the wire format.
#[derive(Serialize)]
pub(super) struct EventBody<'a, T> {
    pub(super) event_id: &'a str,
    pub(super) event_type: &'a str,
    pub(super) aggregate_id: Option<&'a str>,
    pub(super) data: &'a T,
    pub(super) timestamp: &'a str,
    pub(super) version: u32,
    pub(super) metadata: Metadata<'a>,
}

#[derive(Serialize)]
pub(super) struct Metadata<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) source: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) correlation_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) causation_id: Option<&'a str>,
}

/// The fields that are read before the data. The timestamp is not read, so it may have any type.
#[derive(Debug, Clone, Default)]
pub(super) struct EventHead {
    pub(super) event_id: Option<String>,
    pub(super) event_type: Option<String>,
    pub(super) aggregate_id: Option<String>,
    pub(super) version: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct HeadFields<'a> {
    event_id: Scalar<'a>,
    event_type: Scalar<'a>,
    aggregate_id: Scalar<'a>,
    version: Scalar<'a>,
    data: Option<IgnoredAny>,
}

pub(super) fn decode_head(
    codec: Codec,
    limits: Limits,
    body: &[u8],
) -> Result<EventHead, CodecError> {
    let body = codec.unpack(body, limits)?;
    let fields: HeadFields<'_> = codec.parse_head(&body)?;
    let head = EventHead {
        event_id: id(&fields.event_id),
        event_type: fields.event_type.as_text().map(str::to_owned),
        aggregate_id: id(&fields.aggregate_id),
        version: match fields.version {
            Scalar::Number(number) => u32::try_from(number).ok(),
            _ => None,
        },
    };
    for (field, is_valid, rule) in [
        (&fields.event_id, head.event_id.is_some(), "`event_id` must be text or an integer"),
        (&fields.event_type, head.event_type.is_some(), "`event_type` must be text"),
        (
            &fields.aggregate_id,
            head.aggregate_id.is_some(),
            "`aggregate_id` must be text or an integer",
        ),
        (&fields.version, head.version.is_some(), "`version` must be an unsigned 32-bit integer"),
    ] {
        // A plain body may use these names for other things.
        if !is_valid && !matches!(field, Scalar::Null) && fields.data.is_some() {
            return Err(codec.decode_error(rule));
        }
    }
    Ok(head)
}

/// IDs are text, but plain AMQP clients also send numbers.
fn id(field: &Scalar<'_>) -> Option<String> {
    match field {
        Scalar::Number(number) => Some(number.to_string()),
        other => other.as_text().map(str::to_owned),
    }
}

pub(super) fn data(message: &Message, limits: Limits) -> Payload<'_> {
    Payload::of(message, &LAYOUT, limits)
}

#[derive(Deserialize)]
struct MetadataOf<T> {
    metadata: Option<T>,
}

pub(super) fn decode_metadata<T: DeserializeOwned>(
    message: &Message,
    limits: Limits,
) -> Result<T, CodecError> {
    let Some(codec) = Codec::find(message.content_type.as_deref(), &message.body) else {
        return read_or_default(None);
    };
    let body = codec.unpack(&message.body, limits)?;
    if !codec.is_map(&body) {
        return read_or_default(None);
    }
    let body: MetadataOf<T> = codec.read(&body, limits)?;
    read_or_default(body.metadata)
}
