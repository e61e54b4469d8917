//! Finds the fields of stored JSON that a type does not read.
//!
//! It compares the JSON with that of the decoded value. A hook in the decoder would miss flattened structs and tagged enums,
//! which serde reads from a buffer.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

use super::{json_text::Fields, keeping_plain};

/// Hardly any type accepts it, and none has it as its default.
const ODD_VALUE: &[u8] = br#"[{"?":[]}]"#;

/// Decodes JSON as the type, and encodes the value again.
type Recode<'a> = &'a dyn Fn(&[u8]) -> Option<Bytes>;

/// Whether a value encodes to exactly these bytes, so that it has lost nothing. That is the usual case, and needs no allocation.
pub(crate) fn is_json_of(json: &[u8], value: &impl Serialize) -> bool {
    let mut rest = Unmatched(json);
    keeping_plain(|| serde_json::to_writer(&mut rest, value)).is_ok() && rest.0.is_empty()
}

/// A writer that accepts only these bytes.
struct Unmatched<'a>(&'a [u8]);

impl io::Write for Unmatched<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.strip_prefix(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the name of a field in `stored` that is not null, and has no effect on the decoded value. `again` is the JSON of that value.
pub(crate) fn lost_field(
    stored: &[u8],
    again: &[u8],
    ignored: &[&str],
    recode: Recode<'_>,
) -> Option<String> {
    if stored == again {
        return None;
    }
    let written = all_names(again).into_iter().collect();
    let mut search = Search { stored, again, ignored, recode, written, read: BTreeSet::new() };
    search.within(serde_json::from_slice(stored).ok()?, serde_json::from_slice(again).ok(), 0)
}

/// Whether two JSON texts have the same fields, at any depth.
pub(crate) fn have_same_fields(one: &[u8], other: &[u8]) -> bool {
    one == other || all_names(one) == all_names(other)
}

/// Hash maps and sets have another order each time, which changes only the order of the bytes.
pub(crate) fn is_reordering(one: &[u8], other: &[u8]) -> bool {
    let count = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        counts
    };
    one == other || count(one) == count(other)
}

/// Sorted, and with repetitions.
fn all_names(json: &[u8]) -> Vec<String> {
    let mut open = vec![serde_json::from_slice(json).unwrap_or(Value::Null)];
    let mut names = Vec::new();
    while let Some(value) = open.pop() {
        match value {
            Value::Array(items) => open.extend(items),
            Value::Object(fields) => {
                for (name, field) in fields {
                    names.push(name);
                    open.push(field);
                }
            }
            _ => {}
        }
    }
    names.sort_unstable();
    names
}

struct Search<'a> {
    stored: &'a [u8],
    again: &'a [u8],
    ignored: &'a [&'a str],
    recode: Recode<'a>,
    /// The names in `again`.
    written: BTreeSet<String>,
    /// The depths and names of the fields that were tried. A list must not need a trial for each item.
    read: BTreeSet<(usize, String)>,
}

impl Search<'_> {
    /// `twin` is the same place in the JSON of the decoded value.
    fn within(
        &mut self,
        value: &RawValue,
        twin: Option<&RawValue>,
        depth: usize,
    ) -> Option<String> {
        if twin.is_some_and(|twin| twin.get() == value.get()) {
            return None;
        }
        if value.get().starts_with('[') {
            let twins: Vec<&RawValue> = twin.and_then(parse).unwrap_or_default();
            let mut items = parse::<Vec<&RawValue>>(value)?.into_iter().enumerate();
            return items
                .find_map(|(index, item)| self.within(item, twins.get(index).copied(), depth + 1));
        }
        let Fields(fields) = parse(value)?;
        let twins: BTreeMap<String, &RawValue> = twin.and_then(parse).unwrap_or_default();
        for (name, field) in fields.into_iter().filter(|(_, field)| field.get() != "null") {
            let own_twin = twins.get(&name).copied();
            // Below an alias, only the name shows that a field was written again.
            let is_written = own_twin.is_some() || (twin.is_none() && self.written.contains(&name));
            if !is_written && self.ignored.contains(&&*name) {
                continue;
            }
            if !is_written && self.read.insert((depth, name.clone())) && !self.has_effect(field) {
                return Some(name);
            }
            if let Some(lost) = self.within(field, own_twin, depth + 1) {
                return Some(lost);
            }
        }
        None
    }

    /// A field can be read without being written again: under an alias, or with `skip_serializing_if`.
    fn has_effect(&self, field: &RawValue) -> bool {
        let start = field.get().as_ptr().addr() - self.stored.as_ptr().addr();
        let changed =
            [&self.stored[..start], ODD_VALUE, &self.stored[start + field.get().len()..]].concat();
        (self.recode)(&changed).is_none_or(|json| !is_reordering(&json, self.again))
    }
}

fn parse<'a, T: Deserialize<'a>>(value: &'a RawValue) -> Option<T> {
    serde_json::from_str(value.get()).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(alias = "positions")]
        lines: Vec<Line>,
        #[serde(skip_serializing_if = "HashSet::is_empty")]
        labels: HashSet<u8>,
        #[serde(flatten)]
        payment: Option<Payment>,
    }

    #[derive(Serialize, Deserialize)]
    struct Line {
        #[serde(alias = "price")]
        cents: u64,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "by")]
    enum Payment {
        Card { last: u16 },
    }

    #[test]
    fn only_a_field_without_an_effect_is_lost() {
        let recode = |json: &[u8]| {
            Some(serde_json::to_vec(&serde_json::from_slice::<Order>(json).ok()?).ok()?.into())
        };
        for (stored, lost) in [
            (r#"{"lines":[{"cents":1}]}"#, None),
            (r#"{"positions": [{"price": 0}, {"price": 2}], "labels": []}"#, None),
            (r#"{"fee":null,"removed":{"a":1}}"#, None),
            (r#"{"labels":[1,2,3,4,5,6,7,8],"fee":0}"#, Some("fee")),
            (r#"{"lines":[{"cents":1},{"cents":1,"tax":2}]}"#, Some("tax")),
            (r#"{"positions":[{"price":1,"tax":2}]}"#, Some("tax")),
            (r#"{"by":"Card","last":7,"issuer":"x"}"#, Some("issuer")),
        ] {
            let again: Bytes = recode(stored.as_bytes()).unwrap();
            let found = lost_field(stored.as_bytes(), &again, &["removed"], &recode);
            assert_eq!(found.as_deref(), lost, "{stored}");
        }
    }
}
