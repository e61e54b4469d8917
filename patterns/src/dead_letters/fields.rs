//! Merges and compares the fields of bodies. It works on JSON text, so that numbers keep their digits.
//!
//! The recursion follows the old body, whose depth [`ReadableBody`](crate::codec::ReadableBody) limits.

use std::collections::HashMap;

use serde_json::value::{RawValue, to_raw_value};

use crate::codec::{Codec, json_text::Fields, notation::is_tag};

/// Returns `None` for anything but an object, also for the notation of a value that only MessagePack has.
pub(super) fn object(value: &RawValue, codec: Codec) -> Option<Fields<'_>> {
    let fields: Fields<'_> = serde_json::from_str(value.get()).ok()?;
    let is_notation =
        codec == Codec::MessagePack && matches!(&fields.0[..], [(it, _)] if is_tag(it));
    (!is_notation).then_some(fields)
}

/// Merges objects field by field. Any other value of `changes` replaces the old one.
pub(super) fn merge(
    old: &RawValue,
    changes: &RawValue,
    codec: Codec,
) -> serde_json::Result<Box<RawValue>> {
    let (Some(old), Some(Fields(changes))) = (object(old, codec), object(changes, codec)) else {
        return Ok(changes.to_owned());
    };
    let mut merged: Vec<_> = old.0.into_iter().map(|(name, it)| (name, it.to_owned())).collect();
    for (name, change) in changes {
        let mut is_new = true;
        for (_, value) in merged.iter_mut().filter(|(own, _)| *own == name) {
            (*value, is_new) = (merge(value, change, codec)?, false);
        }
        if is_new {
            merged.push((name, change.to_owned()));
        }
    }
    to_raw_value(&Fields(merged.iter().map(|(name, it)| (name.clone(), &**it)).collect()))
}

/// Returns the paths that only `old` has, without those below another one.
pub(super) fn dropped(old: &RawValue, new: &RawValue, codec: Codec) -> Vec<String> {
    let paths = steps_to_dropped(old, new, codec).into_iter();
    paths.map(|path| path.strip_prefix('.').unwrap_or(&path).to_owned()).collect()
}

fn steps_to_dropped(old: &RawValue, new: &RawValue, codec: Codec) -> Vec<String> {
    let kept: HashMap<_, _> = children(new, codec).into_iter().collect();
    let below = |(step, old): (String, _)| match kept.get(&step) {
        Some(new) => {
            steps_to_dropped(old, new, codec).iter().map(|rest| format!("{step}{rest}")).collect()
        }
        None => vec![step],
    };
    children(old, codec).into_iter().flat_map(below).collect()
}

/// Returns the values within `value`, each with its step of a path: `.name`, `[index]` or `[key]`.
fn children(value: &RawValue, codec: Codec) -> Vec<(String, &RawValue)> {
    if let Some(Fields(fields)) = object(value, codec) {
        return fields.into_iter().map(|(name, value)| (format!(".{name}"), value)).collect();
    }
    if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(value.get()) {
        return items.into_iter().enumerate().map(|(at, it)| (format!("[{at}]"), it)).collect();
    }
    let map = serde_json::from_str::<Fields<'_>>(value.get()).ok().and_then(|it| it.get("$map"));
    let entries: Option<Vec<(&RawValue, &RawValue)>> =
        map.and_then(|it| serde_json::from_str(it.get()).ok());
    let step = |key: &RawValue| format!("[{}]", key.get().split_whitespace().collect::<String>());
    entries.into_iter().flatten().map(|(key, value)| (step(key), value)).collect()
}
