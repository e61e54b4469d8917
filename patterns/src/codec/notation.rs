//! The JSON notation for values that only MessagePack has. [`ReadableBody`](super::ReadableBody) describes it.

use bytes::Bytes;
use serde::Deserialize;
use uuid::Uuid;

use super::{json_tree::JsonTree, numbers, value::Value};

const TAGS: [&str; 5] = ["$uuid", "$hex", "$float", "$ext", "$map"];

/// Whether a map with only this key stands for another value.
pub(crate) fn is_tag(key: &str) -> bool {
    TAGS.contains(&key)
}

/// Returns a value that JSON can express.
pub(super) fn write(value: Value) -> Value {
    let tagged = |tag: &str, value: Value| Value::Map(vec![(tag.into(), value)]);
    match value {
        Value::Bytes(bytes) => match Uuid::from_slice(&bytes) {
            Ok(id) => tagged("$uuid", id.to_string().into()),
            Err(_) => tagged("$hex", encode_hex(&bytes).into()),
        },
        Value::Float(number) if !number.is_finite() => tagged("$float", number.to_string().into()),
        Value::Extension(kind, bytes) => {
            tagged("$ext", Value::List(vec![Value::Int(kind.into()), encode_hex(&bytes).into()]))
        }
        Value::List(items) => Value::List(items.into_iter().map(write).collect()),
        Value::Map(entries) if is_object(&entries) => {
            Value::Map(entries.into_iter().map(|(key, value)| (key, write(value))).collect())
        }
        Value::Map(entries) => {
            let pair = |(key, value)| Value::List(vec![write(key), write(value)]);
            tagged("$map", Value::List(entries.into_iter().map(pair).collect()))
        }
        plain => plain,
    }
}

fn is_object(entries: &[(Value, Value)]) -> bool {
    match entries {
        [(Value::Text(key), _)] => !is_tag(key),
        _ => entries.iter().all(|(key, _)| key.as_text().is_some()),
    }
}

/// Reverses [`write()`].
pub(super) fn read(json: &JsonTree<'_>) -> Result<Value, String> {
    match json {
        JsonTree::Object(fields) => match &fields[..] {
            [(tag, value)] if is_tag(tag) => {
                read_tagged(tag, value).map_err(|why| format!("invalid {tag}: {why}"))
            }
            fields => {
                let entries =
                    fields.iter().map(|(name, value)| Ok(((&**name).into(), read(value)?)));
                entries.collect::<Result<_, _>>().map(Value::Map)
            }
        },
        JsonTree::List(items) => items.iter().map(read).collect::<Result<_, _>>().map(Value::List),
        JsonTree::Scalar(raw) => numbers::check(raw.get()).and_then(|()| parse(json)),
    }
}

fn read_tagged(tag: &str, raw: &JsonTree<'_>) -> Result<Value, String> {
    let bytes = |hex: &str| decode_hex(hex).ok_or("expected pairs of hexadecimal digits");
    Ok(match tag {
        "$uuid" => Value::Bytes(Bytes::copy_from_slice(parse::<Uuid>(raw)?.as_bytes())),
        "$hex" => Value::Bytes(bytes(&parse::<String>(raw)?)?),
        "$float" => {
            Value::Float(parse::<String>(raw)?.parse().map_err(|_| "expected inf, -inf or NaN")?)
        }
        "$ext" => {
            let [kind, hex] = raw.as_pair().ok_or("expected a type and its bytes")?;
            Value::Extension(parse(kind)?, bytes(&parse::<String>(hex)?)?)
        }
        _ => {
            let JsonTree::List(pairs) = raw else {
                return Err("expected a list of pairs".to_owned());
            };
            let entries = pairs.iter().map(|pair| {
                let [key, value] = pair.as_pair().ok_or("expected a key and its value")?;
                Ok((read(key)?, read(value)?))
            });
            Value::Map(entries.collect::<Result<_, String>>()?)
        }
    })
}

fn parse<'a, T: Deserialize<'a>>(json: &JsonTree<'a>) -> Result<T, String> {
    let JsonTree::Scalar(raw) = *json else {
        return Err("expected neither a list nor an object".to_owned());
    };
    serde_json::from_str(raw.get()).map_err(|error| error.to_string())
}

pub(crate) fn encode_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

pub(crate) fn decode_hex(hex: &str) -> Option<Bytes> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| match pair {
        [high, low] => u8::try_from(digit(*high)? << 4 | digit(*low)?).ok(),
        _ => None,
    };
    hex.as_bytes().chunks(2).map(byte).collect()
}
