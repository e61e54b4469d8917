//! Merges and compares the fields of bodies, in linear time.

use std::{collections::HashMap, fmt::Write};

use serde_json::value::RawValue;

use crate::codec::{Codec, json_text::Fields, json_tree::JsonTree, notation::is_tag};

/// Each path repeats the names above it, so all of them can be far larger than the body.
const MAX_PATH_BYTES: usize = 1024 * 1024;

/// Returns `None` for anything but an object, also for the notation of a value that only MessagePack has.
pub(super) fn object(value: &RawValue, codec: Codec) -> Option<Fields<'_>> {
    let fields: Fields<'_> = serde_json::from_str(value.get()).ok()?;
    (!is_notation(&fields.0, codec)).then_some(fields)
}

fn is_notation<T>(fields: &[(impl AsRef<str>, T)], codec: Codec) -> bool {
    codec == Codec::MessagePack && matches!(fields, [(it, _)] if is_tag(it.as_ref()))
}

/// Merges objects field by field. Any other value of `changes` replaces the old one. Of repeated names, the last counts.
pub(super) fn merge<'a>(old: JsonTree<'a>, changes: JsonTree<'a>, codec: Codec) -> JsonTree<'a> {
    match (old, changes) {
        (JsonTree::Object(old), JsonTree::Object(changes))
            if !is_notation(&old, codec) && !is_notation(&changes, codec) =>
        {
            let names: Vec<_> = changes.iter().map(|(name, _)| name.clone()).collect();
            let mut changes: HashMap<_, _> =
                changes.into_iter().map(|(name, it)| (name, Some(it))).collect();
            let change = |(name, old)| match changes.get_mut(&name) {
                Some(change) => Some((name, merge(old, change.take()?, codec))),
                None => Some((name, old)),
            };
            let mut merged: Vec<_> = old.into_iter().rev().filter_map(change).collect();
            merged.reverse();
            merged.extend(
                names.into_iter().filter_map(|name| changes.remove(&name)?.map(|it| (name, it))),
            );
            JsonTree::Object(merged)
        }
        (_, changes) => changes,
    }
}

/// Returns the paths that only `old` has, without those below another one.
pub(super) fn dropped(old: &JsonTree<'_>, new: &JsonTree<'_>, codec: Codec) -> Vec<String> {
    let mut search = Dropped { codec, path: String::new(), found: Vec::new(), bytes: 0 };
    search.compare(old, Some(new));
    search.found.extend((search.bytes > MAX_PATH_BYTES).then(|| "(and more)".to_owned()));
    search.found
}

struct Dropped {
    codec: Codec,
    path: String,
    found: Vec<String>,
    bytes: usize,
}

impl Dropped {
    fn compare(&mut self, old: &JsonTree<'_>, new: Option<&JsonTree<'_>>) {
        let length = self.path.len();
        match (old, new) {
            _ if self.bytes > MAX_PATH_BYTES => {}
            (_, None) => {
                self.bytes += length;
                let path = self.path.strip_prefix('.').unwrap_or(&self.path);
                self.found.extend((self.bytes <= MAX_PATH_BYTES).then(|| path.to_owned()));
            }
            (JsonTree::Scalar(_), _) => {}
            (JsonTree::List(items), Some(new)) => {
                let kept = if let JsonTree::List(kept) = new { &kept[..] } else { &[] };
                for (index, item) in items.iter().enumerate() {
                    write!(self.path, "[{index}]").expect("a string accepts any text");
                    self.compare(item, kept.get(index));
                    self.path.truncate(length);
                }
            }
            (JsonTree::Object(_), Some(new)) => {
                let mut kept: HashMap<_, _> = entries(new, self.codec)
                    .into_iter()
                    .map(|(step, it)| (step, Some(it)))
                    .collect();
                for (step, value) in entries(old, self.codec) {
                    self.path.push_str(&step);
                    match kept.get_mut(&step).map(Option::take) {
                        // A repeated name is compared once.
                        Some(None) => {}
                        new => self.compare(value, new.flatten()),
                    }
                    self.path.truncate(length);
                }
            }
        }
    }
}

/// Returns the values of an object or a map, each with its step of a path: `.name` or `[key]`.
fn entries<'t, 'a>(value: &'t JsonTree<'a>, codec: Codec) -> Vec<(String, &'t JsonTree<'a>)> {
    let JsonTree::Object(fields) = value else { return Vec::new() };
    match &fields[..] {
        _ if !is_notation(fields, codec) => {
            fields.iter().map(|(name, it)| (format!(".{name}"), it)).collect()
        }
        [(tag, JsonTree::List(pairs))] if tag == "$map" => {
            let step = |key| format!("[{}]", serde_json::to_string(key).unwrap_or_default());
            pairs
                .iter()
                .filter_map(JsonTree::as_pair)
                .map(|[key, value]| (step(key), value))
                .collect()
        }
        _ => Vec::new(),
    }
}
