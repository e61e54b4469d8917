//! Reads a `serde_json::Value` without replacing infinity and NaN of MessagePack by null.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// Decodes as a [`Value`] does, but fails for numbers that JSON does not have.
pub(crate) struct FiniteJson(pub(crate) Value);

impl<'de> Deserialize<'de> for FiniteJson {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            return Value::deserialize(from).map(Self);
        }
        from.deserialize_any(FiniteVisitor).map(Self)
    }
}

struct FiniteVisitor;

macro_rules! scalars {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for FiniteVisitor {
    // `either_form` converts bytes for this type.
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    scalars! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_str(&str) }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Value, E> {
        Number::from_f64(number).map(Value::Number).ok_or_else(|| {
            E::custom(format_args!("JSON has no number {number}; send text or null instead"))
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(FiniteJson(item)) = list.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key_seed(Key)? {
            fields.insert(name, map.next_value::<FiniteJson>()?.0);
        }
        Ok(fields.into())
    }
}

/// A `String` would accept the bytes of a UUID if they are valid UTF-8.
struct Key;

impl<'de> DeserializeSeed<'de> for Key {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<String, D::Error> {
        match from.deserialize_str(FiniteVisitor)? {
            Value::String(name) => Ok(name),
            _ => Err(D::Error::custom("a key is not text")),
        }
    }
}
