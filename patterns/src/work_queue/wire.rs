use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::Message;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::{
    codec::{Codec, CodecError, Layout, Limits, Scalar},
    message::format_time,
};

const LAYOUT: Layout = Layout {
    marker: "type",
    payload: "params",
    others: &["timestamp", "priority"],
    may_be_flat: true,
};

#[derive(Serialize)]
struct TaskBody<'a, P> {
    r#type: &'a str,
    params: &'a P,
    timestamp: String,
    priority: u8,
}

pub(super) fn encode<P: Serialize>(
    codec: Codec,
    limits: Limits,
    task_type: &str,
    params: &P,
    timestamp: DateTime<Utc>,
    priority: u8,
) -> Result<Bytes, CodecError> {
    codec.encode_within(
        &TaskBody { r#type: task_type, params, timestamp: format_time(timestamp), priority },
        limits,
    )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TaskHead<'a> {
    #[serde(borrow)]
    r#type: Scalar<'a>,
    #[serde(borrow)]
    timestamp: Scalar<'a>,
    params: Option<IgnoredAny>,
}

/// The fields that are read before the parameters.
pub(super) struct Head {
    pub(super) codec: Codec,
    /// From the body, or otherwise from the message properties.
    pub(super) task_type: Option<String>,
    /// From the body if possible, because the message property is in whole seconds.
    pub(super) submitted: Option<DateTime<Utc>>,
}

pub(super) fn decode_head(
    message: &Message,
    limits: Limits,
    has_handler: impl Fn(&str) -> bool,
) -> Result<Head, CodecError> {
    let codec = Codec::of(message.content_type.as_deref(), &message.body)?;
    let body = codec.unpack(&message.body, limits)?;
    let head: TaskHead<'_> = codec.parse_head(&body)?;
    let task_type = match (head.r#type.as_text(), message.message_type.as_deref()) {
        // A plain body may have a field `type` of its own.
        (Some(field), Some(property)) if head.params.is_none() && !has_handler(field) => {
            Some(property)
        }
        (field, property) => field.or(property),
    };
    let in_body = head.timestamp.as_text().and_then(|text| DateTime::parse_from_rfc3339(text).ok());
    let submitted = in_body.map(|moment| moment.to_utc()).or(message.timestamp);
    Ok(Head { codec, task_type: task_type.map(str::to_owned), submitted })
}

pub(super) fn decode_params<P: DeserializeOwned>(
    codec: Codec,
    limits: Limits,
    body: &[u8],
) -> Result<P, CodecError> {
    LAYOUT.read(codec, limits, body)
}
