use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Address, Envelope, HeaderValue, Headers, Message};
use serde::{Deserialize, Serialize};

use super::DeadMessage;
use crate::codec::{
    ReadableBody,
    notation::{self, encode_hex},
};

// A fixture has these properties as headers.
const CONTENT_ENCODING: &str = "postrider-content-encoding";
const APP_ID: &str = "postrider-app-id";

// These headers are only for people and scripts, and are dropped when read.
const DERIVED_ID: &str = "postrider-derived-id";
const READABLE_BODY: &str = "postrider-body";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Fixture {
    /// Ignored when the fixture is read.
    #[serde(rename = "summary", alias = "what")]
    _summary: Option<String>,
    body: Body,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<Cow<'static, str>>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    message_type: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_id: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    causation_id: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply_to: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<DateTime<Utc>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline: Option<DateTime<Utc>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u8>,
    #[serde(default = "yes")]
    durable: bool,
    #[serde(default)]
    headers: Vec<Header>,
}

fn yes() -> bool {
    true
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Body {
    Text(String),
    Hex(String),
}

#[derive(Serialize, Deserialize)]
struct Header {
    name: String,
    #[serde(flatten)]
    value: Value,
    /// Exported files can have the complete value here, and one without nulls in `value`.
    #[serde(skip_serializing)]
    with_nulls: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none", skip_deserializing)]
    json: Option<ReadableBody>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Value {
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    Bytes(String),
    Timestamp(DateTime<Utc>),
    List(Vec<Self>),
    Map(Vec<Header>),
    Null,
}

impl DeadMessage {
    /// Returns the serde form with up to two more headers, which are dropped when it is read:
    ///
    /// - `postrider-derived-id` has the [ID](Self::id) of a dead letter without a message ID
    /// - `postrider-body` has the [body](Self::readable_body) in its field `json`, if it is valid
    #[doc(hidden)]
    #[must_use]
    pub fn annotated(&self) -> impl Serialize + use<> {
        let mut fixture = Fixture::from(self.clone());
        if self.own_id().is_none() {
            fixture.headers.push(write_header((DERIVED_ID, &self.id().into())));
        }
        if let body @ ReadableBody::Json(_) = self.readable_body() {
            let header = write_header((READABLE_BODY, &"".into()));
            fixture.headers.push(Header { json: Some(body), ..header });
        }
        fixture
    }
}

impl From<DeadMessage> for Fixture {
    fn from(dead: DeadMessage) -> Self {
        let mut message = dead.message().clone();
        for (name, text) in [(CONTENT_ENCODING, message.content_encoding), (APP_ID, message.app_id)]
        {
            if let Some(text) = text {
                message.headers.set(name, HeaderValue::Text(text));
            }
        }
        Self {
            _summary: Some(dead.to_string()),
            body: match std::str::from_utf8(&message.body) {
                Ok(text) => Body::Text(text.to_owned()),
                Err(_) => Body::Hex(encode_hex(&message.body)),
            },
            content_type: message.content_type,
            message_type: message.message_type,
            message_id: message.message_id,
            correlation_id: message.correlation_id,
            causation_id: message.causation_id,
            reply_to: message.reply_to,
            key: message.key,
            timestamp: message.timestamp,
            deadline: message.deadline,
            ttl_ms: message.ttl.and_then(|ttl| u64::try_from(ttl.as_millis()).ok()),
            priority: message.priority,
            durable: message.durable,
            headers: message.headers.iter().map(write_header).collect(),
        }
    }
}

impl TryFrom<Fixture> for DeadMessage {
    type Error = InvalidHex;

    fn try_from(fixture: Fixture) -> Result<Self, InvalidHex> {
        let mut message = Message::new(match fixture.body {
            Body::Text(text) => Bytes::from(text),
            Body::Hex(hex) => decode_hex(&hex)?,
        });
        message.content_type = fixture.content_type;
        message.message_type = fixture.message_type;
        message.message_id = fixture.message_id;
        message.correlation_id = fixture.correlation_id;
        message.causation_id = fixture.causation_id;
        message.reply_to = fixture.reply_to;
        message.key = fixture.key;
        message.timestamp = fixture.timestamp;
        message.deadline = fixture.deadline;
        message.ttl = fixture.ttl_ms.map(Duration::from_millis);
        message.priority = fixture.priority;
        message.durable = fixture.durable;
        message.headers = read_headers(fixture.headers)?;
        message.headers.retain(|name, _| ![DERIVED_ID, READABLE_BODY].contains(&name));
        message.content_encoding = take_text(&mut message.headers, CONTENT_ENCODING);
        message.app_id = take_text(&mut message.headers, APP_ID);
        Ok(Self::new(Arc::new(Envelope::new(Address::queue(""), message))))
    }
}

fn take_text(headers: &mut Headers, name: &str) -> Option<Cow<'static, str>> {
    let text = headers.get(name)?.as_text()?.to_owned();
    headers.remove(name);
    Some(text.into())
}

fn write_header((name, value): (&str, &HeaderValue)) -> Header {
    Header { name: name.to_owned(), value: write_value(value), with_nulls: None, json: None }
}

fn write_value(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Bool(value) => Value::Bool(*value),
        HeaderValue::Int(number) => Value::Int(*number),
        HeaderValue::Float(number) => Value::Float(*number),
        HeaderValue::Text(text) => Value::Text(text.clone().into_owned()),
        HeaderValue::Bytes(bytes) => Value::Bytes(encode_hex(bytes)),
        HeaderValue::Timestamp(time) => Value::Timestamp(*time),
        HeaderValue::List(items) => Value::List(items.iter().map(write_value).collect()),
        HeaderValue::Map(headers) => Value::Map(headers.iter().map(write_header).collect()),
        HeaderValue::Null => Value::Null,
        other => Value::Text(format!("{other:?}")),
    }
}

fn read_headers(headers: Vec<Header>) -> Result<Headers, InvalidHex> {
    let read = |Header { name, value, with_nulls, .. }| {
        Ok((name, read_value(with_nulls.unwrap_or(value))?))
    };
    headers.into_iter().map(read).collect()
}

fn read_value(value: Value) -> Result<HeaderValue, InvalidHex> {
    Ok(match value {
        Value::Bool(value) => HeaderValue::Bool(value),
        Value::Int(number) => HeaderValue::Int(number),
        Value::Float(number) => HeaderValue::Float(number),
        Value::Text(text) => HeaderValue::Text(text.into()),
        Value::Bytes(hex) => HeaderValue::Bytes(decode_hex(&hex)?),
        Value::Timestamp(time) => HeaderValue::Timestamp(time),
        Value::List(items) => {
            HeaderValue::List(items.into_iter().map(read_value).collect::<Result<_, _>>()?)
        }
        Value::Map(headers) => HeaderValue::Map(read_headers(headers)?),
        Value::Null => HeaderValue::Null,
    })
}

#[derive(Debug, thiserror::Error)]
#[error("invalid hexadecimal text '{0}'")]
pub(super) struct InvalidHex(String);

fn decode_hex(hex: &str) -> Result<Bytes, InvalidHex> {
    notation::decode_hex(hex).ok_or_else(|| InvalidHex(hex.to_owned()))
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;

    fn full_message() -> Message {
        let map: Headers =
            [("deep", HeaderValue::List(vec![HeaderValue::Int(1)]))].into_iter().collect();
        let mut message = Message::new(vec![0x81, 0xa1, 0xff])
            .with_content_type("application/msgpack")
            .with_type("order.created")
            .with_message_id("7")
            .with_correlation_id("8")
            .with_causation_id("9")
            .with_reply_to("answers")
            .with_key("customer-3")
            .with_timestamp(Env::system().timestamp())
            .with_deadline(Env::system().timestamp())
            .with_ttl(Duration::from_millis(1_500))
            .with_priority(9)
            .with_content_encoding("gzip")
            .with_app_id("shop")
            .transient();
        let values = [
            HeaderValue::Bool(true),
            HeaderValue::Int(i64::MIN),
            HeaderValue::Float(0.1),
            "ä".into(),
            Bytes::from_static(&[0, 255]).into(),
            Env::system().timestamp().into(),
            HeaderValue::List(vec![HeaderValue::Int(1), "two".into()]),
            map.into(),
            HeaderValue::Null,
            Headers::from_iter([("null", HeaderValue::Null)]).into(),
        ];
        for (number, value) in values.into_iter().enumerate() {
            message.headers.set(format!("header-{number}"), value);
        }
        message
    }

    #[test]
    fn round_trips_through_json() {
        for message in [full_message(), Message::new(r#"{"order": 7}"#), Message::new("")] {
            let envelope = Envelope::new(Address::queue("dead"), message);
            let dead = DeadMessage::new(Arc::new(envelope));
            let json = serde_json::to_string_pretty(&dead).unwrap();
            let read: DeadMessage = serde_json::from_str(&json).unwrap();
            assert_eq!(read.message(), dead.message(), "{json}");
        }
    }

    #[test]
    fn writes_nulls_and_saves_two_properties_as_headers() {
        let message = Message::new("")
            .with_app_id("shop")
            .with_content_encoding("gzip")
            .with_header("a", HeaderValue::Null)
            .with_header("b", vec![HeaderValue::Null]);
        let dead = DeadMessage::new(Arc::new(Envelope::new(Address::queue("dead"), message)));
        let expected = serde_json::json!({
            "summary": dead.to_string(),
            "body": {"text": ""},
            "durable": true,
            "headers": [
                {"name": "a", "null": null},
                {"name": "b", "list": ["null"]},
                {"name": "postrider-content-encoding", "text": "gzip"},
                {"name": "postrider-app-id", "text": "shop"},
            ],
        });
        assert_eq!(serde_json::to_value(&dead).unwrap(), expected);

        let read: DeadMessage = serde_json::from_value(expected).unwrap();
        assert_eq!(read.message(), dead.message());
    }

    #[test]
    fn reads_nulls_that_are_saved_beside_the_value() {
        let json = r#"{"body": {"text": ""}, "headers": [
            {"name": "a", "text": "", "with_nulls": "null"},
            {"name": "b", "list": [], "with_nulls": {"list": ["null"]}}]}"#;
        let read: DeadMessage = serde_json::from_str(json).unwrap();
        let message = Message::new("")
            .with_header("a", HeaderValue::Null)
            .with_header("b", vec![HeaderValue::Null]);
        assert_eq!(*read.message(), message);
    }

    #[test]
    fn reads_handwritten_fixtures() {
        let json = r#"{"body": {"text": "{\"order\": 7}"}, "type": "order.created",
            "headers": [{"name": "tenant", "text": "north"}, {"name": "tries", "int": 3}]}"#;
        let read: DeadMessage = serde_json::from_str(json).unwrap();
        let message = Message::new(r#"{"order": 7}"#)
            .with_type("order.created")
            .with_header("tenant", "north")
            .with_header("tries", 3);
        assert_eq!(*read.message(), message);
        assert!(serde_json::to_string(&read).unwrap().starts_with(r#"{"summary":"order.created "#));
        for wrong in [
            r#"{"body": {"hex": "abc"}}"#,
            r#"{"body": {"hex": "äß"}}"#,
            r#"{"body": {"hex": "+1"}}"#,
            r#"{"body": {"text": ""}, "tpye": ""}"#,
        ] {
            assert!(serde_json::from_str::<DeadMessage>(wrong).is_err(), "{wrong}");
        }
    }
}
