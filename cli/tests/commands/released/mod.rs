//! The commands, routes and JSON keys of each release in `dev/compat/interfaces` still exist.

mod arguments;
mod errands;
mod json;
mod keys;
pub(crate) mod shop;

use std::{collections::BTreeSet, fs};

/// Returns the lines of a list in all releases.
fn released(list: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let releases = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dev/compat/interfaces"));
    for release in releases.unwrap().map(|entry| entry.unwrap().path()).filter(|it| it.is_dir()) {
        lines.extend(fs::read_to_string(release.join(list)).expect(list).lines().map(Into::into));
    }
    assert!(!lines.is_empty(), "{list} is empty");
    lines
}
