//! Compares the lists of the last release with what exists today, for the tests of `cli` and `console`.

use std::{
    fs,
    path::{Path, PathBuf},
};

const BREAKS: &str = "dev/releases/breaks.txt";

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn files_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

fn folder_of_release() -> PathBuf {
    let folders = files_in(&in_repository("dev/releases/interfaces")).filter(|path| path.is_dir());
    let [folder] = folders.collect::<Vec<_>>().try_into().expect("the lists of one release");
    folder
}

pub(crate) fn released(list: &str) -> String {
    let lines = fs::read_to_string(folder_of_release().join(list)).expect(list);
    assert!(!lines.is_empty(), "{list} is empty");
    lines
}

/// Panics unless the lines of a list that no longer exist are exactly those with an entry among the breaks.
///
/// `kind` is the first word of those entries, and the beginning of the name of each list that they can refer to.
#[track_caller]
pub(crate) fn assert_kept(kind: &str, list: &str, mut exists: impl FnMut(&str) -> bool) {
    let lines = released(list);
    let checked: Vec<_> = lines.lines().map(|line| (line, exists(line))).collect();
    let of_kind: String = files_in(&folder_of_release())
        .filter_map(|file| Some(file.file_name()?.to_str()?.to_owned()))
        .filter(|name| name.starts_with(kind))
        .map(|name| released(&name))
        .collect();
    let breaks = fs::read_to_string(in_repository(BREAKS)).unwrap();
    let problems = problems(kind, &breaks, &of_kind, &checked);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Whether an entry is a line, or its first words or keys.
fn covers(entry: &str, line: &str) -> bool {
    line.strip_prefix(entry).is_some_and(|rest| {
        rest.is_empty() || entry.ends_with('=') || rest.starts_with([' ', '.', '[', ':', '='])
    })
}

/// `checked` has some lines of `released`, each with whether it still exists.
pub(crate) fn problems(
    kind: &str,
    breaks: &str,
    released: &str,
    checked: &[(&str, bool)],
) -> Vec<String> {
    let entries = breaks.lines().filter_map(|line| line.trim().split_once(' '));
    let entries: Vec<_> =
        entries.filter(|(word, _)| *word == kind).map(|(_, entry)| entry.trim()).collect();
    let mut problems = Vec::new();
    for entry in &entries {
        let kept = checked.iter().find(|(line, exists)| *exists && covers(entry, line));
        if let Some((line, _)) = kept {
            problems.push(format!(
                "`{line}` still exists; delete `{kind} {entry}` from {BREAKS}, or make it longer"
            ));
        } else if !released.lines().any(|line| covers(entry, line)) {
            problems.push(format!(
                "the last release has no `{kind} {entry}`; correct or delete that line of {BREAKS}"
            ));
        }
    }
    let unlisted: String = checked
        .iter()
        .filter(|(line, exists)| !exists && !entries.iter().any(|entry| covers(entry, line)))
        .map(|(line, _)| format!("\n{kind} {line}"))
        .collect();
    if !unlisted.is_empty() {
        problems.push(format!(
            "parts of the last release are gone. If users gain by that, add an upgrade step to CHANGELOG.md, \
             and this to {BREAKS}:{unlisted}"
        ));
    }
    problems
}
