//! The JSON in the columns `properties` and `headers`, as described in `migrations/1/tables.sql`.

use std::{borrow::Cow, fmt, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use chrono::{DateTime, Utc};
use postrider_core::{HeaderValue, Headers, Message};
use serde::{
    Deserializer, Serializer,
    de::{MapAccess, Visitor},
    ser::SerializeMap,
};
use serde_json::{Value, json};

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Rounds up, so that nothing is delivered early.
pub(crate) fn delay_millis(delay: Duration) -> i64 {
    i64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

/// PostgreSQL has no NUL in text.
pub(crate) fn text(text: &str) -> Value {
    if text.contains('\0') { json!({"text": STANDARD.encode(text)}) } else { text.into() }
}

fn read_text(value: Value) -> Option<Cow<'static, str>> {
    match value {
        Value::String(text) => Some(text.into()),
        other => String::from_utf8(read_bytes(other.get("text")?)?).ok().map(Cow::Owned),
    }
}

fn read_bytes(value: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(value.as_str()?).ok()
}

fn time(time: DateTime<Utc>) -> Value {
    json!([time.timestamp(), time.timestamp_subsec_nanos()])
}

fn read_time(value: &Value) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(value.get(0)?.as_i64()?, value.get(1)?.as_u64()?.try_into().ok()?)
}

pub(crate) fn properties(message: &Message) -> String {
    let texts = [
        ("message_id", &message.message_id),
        ("correlation_id", &message.correlation_id),
        ("causation_id", &message.causation_id),
        ("reply_to", &message.reply_to),
        ("content_type", &message.content_type),
        ("content_encoding", &message.content_encoding),
        ("type", &message.message_type),
        ("key", &message.key),
        ("app_id", &message.app_id),
    ];
    let times = [("timestamp", message.timestamp), ("deadline", message.deadline)];
    let mut json = Vec::with_capacity(256);
    // Without a tree of values, because each message pays for this.
    let mut write = || {
        let mut serializer = serde_json::Serializer::new(&mut json);
        let mut object = serializer.serialize_map(None)?;
        for (name, value) in texts {
            match value.as_deref() {
                Some(value) if value.contains('\0') => {
                    object.serialize_entry(name, &text(value))?;
                }
                Some(value) => object.serialize_entry(name, value)?,
                None => {}
            }
        }
        for (name, value) in times {
            if let Some(value) = value {
                object
                    .serialize_entry(name, &(value.timestamp(), value.timestamp_subsec_nanos()))?;
            }
        }
        if !message.durable {
            object.serialize_entry("transient", &true)?;
        }
        object.end()
    };
    write().ok().and_then(|()| String::from_utf8(json).ok()).unwrap_or_default()
}

/// Returns `None` if some are malformed. Unknown ones are ignored, so that later releases can add some.
pub(crate) fn read_properties(json: &str, message: &mut Message) -> Option<()> {
    serde_json::Deserializer::from_str(json)
        .deserialize_map(Properties(message))
        .ok()?
        .then_some(())
}

/// Reads without a map of all properties. Its result says whether none was malformed.
struct Properties<'a>(&'a mut Message);

#[derive(serde::Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for Properties<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<bool, A::Error> {
        let (message, mut is_complete) = (self.0, true);
        while let Some((Name(name), value)) = map.next_entry::<_, Value>()? {
            let field = match &*name {
                "message_id" => &mut message.message_id,
                "correlation_id" => &mut message.correlation_id,
                "causation_id" => &mut message.causation_id,
                "reply_to" => &mut message.reply_to,
                "content_type" => &mut message.content_type,
                "content_encoding" => &mut message.content_encoding,
                "type" => &mut message.message_type,
                "key" => &mut message.key,
                "app_id" => &mut message.app_id,
                "timestamp" | "deadline" => {
                    let field = if name == "deadline" {
                        &mut message.deadline
                    } else {
                        &mut message.timestamp
                    };
                    *field = read_time(&value);
                    is_complete &= field.is_some();
                    continue;
                }
                "transient" => {
                    message.durable = value != true;
                    continue;
                }
                _ => continue,
            };
            *field = read_text(value);
            is_complete &= field.is_some();
        }
        Ok(is_complete)
    }
}

pub(crate) fn headers(headers: &Headers) -> Value {
    headers.iter().map(|(name, value)| Value::Array(vec![text(name), header(value)])).collect()
}

fn header(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Bool(value) => (*value).into(),
        HeaderValue::Int(number) => (*number).into(),
        // As text, because PostgreSQL would not keep it apart from a whole number.
        HeaderValue::Float(number) => json!({"float": format!("{number:?}")}),
        HeaderValue::Text(value) => text(value),
        HeaderValue::Bytes(bytes) => json!({"bytes": STANDARD.encode(bytes)}),
        HeaderValue::Timestamp(value) => json!({"time": time(*value)}),
        HeaderValue::List(items) => items.iter().map(header).collect(),
        HeaderValue::Map(entries) => json!({"map": headers(entries)}),
        _ => Value::Null,
    }
}

pub(crate) fn read_headers(json: &str) -> Option<Headers> {
    read_pairs(serde_json::from_str(json).ok()?)
}

fn read_pairs(pairs: Value) -> Option<Headers> {
    let Value::Array(pairs) = pairs else { return None };
    let read = |mut pair: Value| {
        Some((read_text(pair.get_mut(0)?.take())?, read_header(pair.get_mut(1)?.take())?))
    };
    pairs.into_iter().map(read).collect()
}

fn read_header(value: Value) -> Option<HeaderValue> {
    Some(match value {
        Value::Null => HeaderValue::Null,
        Value::Bool(value) => value.into(),
        Value::Number(number) => number.as_i64()?.into(),
        Value::String(text) => text.into(),
        Value::Array(items) => {
            HeaderValue::List(items.into_iter().map(read_header).collect::<Option<_>>()?)
        }
        Value::Object(tagged) => {
            let (tag, value) = tagged.into_iter().next()?;
            match tag.as_str() {
                "float" => HeaderValue::Float(value.as_str()?.parse().ok()?),
                "text" => String::from_utf8(read_bytes(&value)?).ok()?.into(),
                "bytes" => HeaderValue::Bytes(read_bytes(&value)?.into()),
                "time" => read_time(&value)?.into(),
                "map" => read_pairs(value)?.into(),
                _ => return None,
            }
        }
    })
}
