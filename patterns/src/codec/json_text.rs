//! Reformats JSON. `serde_json::Value` would sort the fields, and round large numbers.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
    ser::Error,
};
use serde_json::value::RawValue;

use super::MAX_DEPTH;

/// Valid JSON, which takes the indentation of its serializer.
pub(super) struct JsonText<'a> {
    raw: &'a RawValue,
    depth: usize,
}

impl<'a> JsonText<'a> {
    pub(super) const fn new(raw: &'a RawValue) -> Self {
        Self { raw, depth: 1 }
    }
}

impl Serialize for JsonText<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let inner = |raw| Self { raw, depth: self.depth + 1 };
        let text = self.raw.get();
        match text.bytes().next() {
            Some(b'{' | b'[') if self.depth >= MAX_DEPTH => {
                Err(S::Error::custom(format!("{MAX_DEPTH} or more levels of lists and maps")))
            }
            Some(b'{') => {
                let Fields(fields) = serde_json::from_str(text).map_err(S::Error::custom)?;
                to.collect_map(fields.into_iter().map(|(name, raw)| (name, inner(raw))))
            }
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(text).map_err(S::Error::custom)?;
                to.collect_seq(items.into_iter().map(inner))
            }
            // Other languages escape all characters beyond ASCII.
            Some(b'"') => {
                to.serialize_str(&serde_json::from_str::<String>(text).map_err(S::Error::custom)?)
            }
            _ => self.raw.serialize(to),
        }
    }
}

/// The fields of a JSON object, in their order.
pub(crate) struct Fields<'a>(pub(crate) Vec<(String, &'a RawValue)>);

impl<'a> Fields<'a> {
    pub(crate) fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| *value)
    }
}

impl Serialize for Fields<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}
