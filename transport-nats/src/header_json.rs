//! Headers as a JSON object, in which `{"type": value}` stands for the types that JSON lacks.

use base64::prelude::{BASE64_STANDARD, Engine};
use postrider_core::{HeaderValue, Headers};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use serde_json::{Value, json};

pub(crate) fn write<'a>(headers: impl IntoIterator<Item = (&'a str, &'a HeaderValue)>) -> Value {
    Value::Object(
        headers.into_iter().map(|(name, value)| (name.to_owned(), write_value(value))).collect(),
    )
}

fn write_value(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Text(text) => json!(text),
        HeaderValue::Int(number) => json!(number),
        HeaderValue::Bool(flag) => json!(flag),
        HeaderValue::List(items) => items.iter().map(write_value).collect(),
        HeaderValue::Map(entries) => json!({ "map": write(entries.iter()) }),
        HeaderValue::Bytes(bytes) => json!({ "bytes": BASE64_STANDARD.encode(bytes) }),
        HeaderValue::Timestamp(time) => json!({ "time": time }),
        // Readers of JSON may round a number.
        HeaderValue::Float(number) => json!({ "float": format!("{number:e}") }),
        _ => Value::Null,
    }
}

pub(crate) fn read(object: &Value) -> Option<Headers> {
    object
        .as_object()?
        .iter()
        .map(|(name, value)| Some((name.clone(), read_value(value)?)))
        .collect()
}

fn read_value(value: &Value) -> Option<HeaderValue> {
    match value {
        Value::Null => Some(HeaderValue::Null),
        Value::Bool(flag) => Some(HeaderValue::Bool(*flag)),
        Value::Number(number) => number.as_i64().map(HeaderValue::Int),
        Value::String(text) => Some(text.clone().into()),
        Value::Array(items) => {
            items.iter().map(read_value).collect::<Option<_>>().map(HeaderValue::List)
        }
        Value::Object(typed) => match typed.iter().next().map(|(kind, value)| (&**kind, value))? {
            ("map", entries) => read(entries).map(HeaderValue::Map),
            ("bytes", text) => {
                Some(HeaderValue::Bytes(BASE64_STANDARD.decode(text.as_str()?).ok()?.into()))
            }
            ("time", text) => text.as_str()?.parse().ok().map(HeaderValue::Timestamp),
            ("float", text) => text.as_str()?.parse().ok().map(HeaderValue::Float),
            _ => None,
        },
    }
}

pub(crate) fn serialize<S: Serializer>(
    headers: &Headers,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    write(headers.iter()).serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Headers, D::Error> {
    read(&Value::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("invalid headers"))
}
