//! Turns parts of JSON into the text of a type, an ID or a key.

use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::{Value, value::RawValue};

/// Sorting needs a tree, which can have 100 times the size of its text.
const MAX_SORTED_BYTES: usize = 16 * 1024;

/// Returns the [`text`] of a field, unless it is missing or null.
pub(super) fn field(object: &[u8], name: Option<&str>) -> Option<String> {
    let found = serde_json::Deserializer::from_slice(object).deserialize_map(Field(name?));
    found.ok()?.map(text)
}

/// Returns a string without its quotes, and other values as JSON with sorted keys.
pub(super) fn text(value: &RawValue) -> String {
    let json = value.get();
    let text = if json.starts_with(['{', '[']) && json.len() <= MAX_SORTED_BYTES {
        serde_json::from_str(json).map(|tree| sorted(&tree))
    } else {
        serde_json::from_str(json)
    };
    text.unwrap_or_else(|_| json.to_owned())
}

/// As in NestJS, keys are sorted without regard to case.
fn sorted(value: &Value) -> String {
    let Value::Object(fields) = value else { return value.to_string() };
    let mut fields: Vec<_> = fields.iter().collect();
    fields.sort_by_cached_key(|(name, _)| (name.to_lowercase(), *name));
    let field = |(name, value): (&String, _)| format!("{}:{}", Value::from(&**name), sorted(value));
    format!("{{{}}}", fields.into_iter().map(field).collect::<Vec<_>>().join(","))
}

struct Field<'a>(&'a str);

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        // Keys are raw, so that a lone surrogate in another key does not hide the field.
        while let Some((key, value)) = map.next_entry::<&RawValue, _>()? {
            if text(key) == self.0 {
                found = value;
            }
        }
        Ok(found)
    }
}
