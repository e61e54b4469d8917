//! When two tags of tasks or sagas are the same.

use std::borrow::Cow;

/// A longer tag ends with its hash, so that it fits into the headers of each step.
const MAX_BYTES: usize = 256;

/// Returns the form in which a tag is indexed, compared and passed on to the tasks of a saga. It is its own normal form.
pub(crate) fn normal_tag(tag: &str) -> Cow<'_, str> {
    let tag = tag.trim();
    if tag.len() <= MAX_BYTES {
        return tag.into();
    }
    let start: String = tag.chars().take(40).collect();
    format!("{start}…{}", blake3::hash(tag.as_bytes()).to_hex()).into()
}

/// Whether a query for the tag `wanted` selects work with the tag `own`.
pub(crate) fn selects_tag(wanted: Option<&str>, own: Option<&str>) -> bool {
    wanted.is_none() || wanted.map(normal_tag) == own.map(normal_tag)
}
