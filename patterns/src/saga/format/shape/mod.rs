//! Compares a value with the JSON of an earlier one.
//!
//! JSON stores tuples, lists and sets alike, and structs like maps. Only the types of the new value distinguish them.

mod read;
mod write;

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
};

use serde::Serialize;
use serde_json::{Map, Value};

/// What the types of a value say about its JSON. Parts without such knowledge are left out.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Shape {
    order: Order,
    /// In a struct, a field that is null equals a missing one.
    is_struct: bool,
    items: BTreeMap<usize, Self>,
    fields: BTreeMap<String, Self>,
    /// Whether its encoding differs each time, as with a nonce.
    is_random: bool,
}

/// The meaning of the order in an array.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Order {
    Tuple,
    List,
    /// A set, or a collection that may be one.
    #[default]
    Any,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Match {
    /// Only sets may have another order.
    Exact,
    /// Lists may have another order too, because they may have been collected from a set. Maps count as structs.
    Reordered,
    /// Also ignores the parts whose encoding is random.
    Loose,
}

static UNKNOWN: Shape = Shape::unknown();

impl Shape {
    const fn unknown() -> Self {
        Self {
            order: Order::Any,
            is_struct: false,
            items: BTreeMap::new(),
            fields: BTreeMap::new(),
            is_random: false,
        }
    }

    /// Marks the parts in which two encodings of the same value differ.
    fn mark_random(&mut self, first: &Value, second: &Value) {
        match (first, second) {
            _ if first == second => {}
            (Value::Object(first), Value::Object(second)) if first.keys().eq(second.keys()) => {
                for ((name, first), second) in
                    first.iter().zip(second.values()).filter(|((_, a), b)| a != b)
                {
                    self.fields.entry(name.clone()).or_default().mark_random(first, second);
                }
            }
            _ => self.is_random = true,
        }
    }

    /// As [`of`](Self::of), and finds the random parts. `json` is an encoding of `value`.
    pub(crate) fn with_random<T: Serialize + ?Sized>(value: &T, json: &Value) -> Self {
        let mut shape = Self::of(value);
        if let Ok(again) = serde_json::to_value(value) {
            shape.mark_random(json, &again);
        }
        shape
    }

    pub(crate) fn has_random(&self) -> bool {
        self.is_random || self.fields.values().any(Self::has_random)
    }

    /// Whether `value`, which has this shape, is the same as `earlier`.
    pub(crate) fn matches(&self, value: &Value, earlier: &Value, how: Match) -> bool {
        match (value, earlier) {
            _ if self.is_random && how == Match::Loose => true,
            (Value::Array(items), Value::Array(earlier)) => self.matches_items(items, earlier, how),
            (Value::Object(fields), Value::Object(earlier)) => {
                self.matches_fields(fields, earlier, how)
            }
            _ => value == earlier || (is_zero(value) && is_zero(earlier)),
        }
    }

    /// Whether the input of a repeated start is that of the first.
    pub(crate) fn matches_input(&self, input: &Value, earlier: &Value) -> bool {
        let how = if self.has_random() { Match::Loose } else { Match::Exact };
        self.matches(input, earlier, how)
    }

    /// Returns the path to the first part in which `value`, which has this shape, differs from `earlier`. The keys of maps are
    /// data, so it has `*` for each.
    pub(crate) fn first_difference(&self, value: &Value, earlier: &Value) -> Option<String> {
        if self.matches(value, earlier, Match::Loose) {
            return None;
        }
        let path = match (value, earlier) {
            (Value::Object(fields), Value::Object(_)) => fields.iter().find_map(|(name, field)| {
                let rest = self
                    .fields
                    .get(name)
                    .unwrap_or(&UNKNOWN)
                    .first_difference(field, &earlier[name])?;
                Some(format!(".{}{rest}", if self.is_struct { name } else { "*" }))
            }),
            (Value::Array(items), Value::Array(earlier)) => {
                items.iter().zip(earlier).enumerate().find_map(|(index, (item, earlier))| {
                    let rest = self
                        .items
                        .get(&index)
                        .unwrap_or(&UNKNOWN)
                        .first_difference(item, earlier)?;
                    Some(format!("[{index}]{rest}"))
                })
            }
            _ => None,
        };
        Some(path.unwrap_or_default())
    }

    fn matches_items(&self, items: &[Value], earlier: &[Value], how: Match) -> bool {
        let matches = |position: usize, earlier: &Value| {
            self.items.get(&position).unwrap_or(&UNKNOWN).matches(&items[position], earlier, how)
        };
        if items.len() != earlier.len() {
            return false;
        }
        if self.order == Order::Tuple || (self.order == Order::List && how == Match::Exact) {
            return earlier.iter().enumerate().all(|(position, item)| matches(position, item));
        }
        let mut unmatched = HashMap::<_, Vec<_>>::new();
        // Reversed, so that items in the same order are found first.
        for item in earlier.iter().rev() {
            unmatched.entry(fingerprint(item)).or_default().push(item);
        }
        items.iter().enumerate().all(|(position, item)| {
            let similar = unmatched.entry(fingerprint(item)).or_default();
            let found = similar.iter().rposition(|earlier| matches(position, earlier));
            found.map(|found| similar.remove(found)).is_some()
        })
    }

    fn matches_fields(
        &self,
        fields: &Map<String, Value>,
        earlier: &Map<String, Value>,
        how: Match,
    ) -> bool {
        let may_lack = |value: &Value| value.is_null() && (self.is_struct || how != Match::Exact);
        let matches = |(name, value)| match earlier.get(name) {
            Some(earlier) => self.fields.get(name).unwrap_or(&UNKNOWN).matches(value, earlier, how),
            None => may_lack(value),
        };
        fields.iter().all(matches)
            && earlier.iter().all(|(name, value)| fields.contains_key(name) || may_lack(value))
    }
}

/// Stored journals can have 0 in place of 0.0, and the reverse.
fn is_zero(value: &Value) -> bool {
    value.as_f64() == Some(0.0)
}

/// Hashes a value so that all values that may match it have the same hash. Others may have it too.
pub(crate) fn fingerprint(value: &Value) -> u64 {
    // A sum does not depend on the order.
    let sum = |parts: &mut dyn Iterator<Item = u64>| parts.fold(0, u64::wrapping_add);
    match value {
        Value::Array(items) => hash(&("array", sum(&mut items.iter().map(fingerprint)))),
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            hash(&(
                "object",
                sum(&mut fields.map(|(name, value)| hash(&(name, fingerprint(value))))),
            ))
        }
        scalar if is_zero(scalar) => 0,
        scalar => hash(scalar),
    }
}

pub(crate) fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the name of a type without references, modules and parameters, or `[` for a slice.
///
/// Rust does not promise the format of these names. The tests of sagas notice a change.
fn bare_name(type_name: &str) -> &str {
    let name = type_name.trim_start_matches('&').trim_start_matches("mut ");
    if name.starts_with('[') {
        return "[";
    }
    let path = name.split('<').next().unwrap_or_default();
    path.rsplit(':').next().unwrap_or_default()
}
