//! Compares a run with that of another build, to show that a refactoring has changed no commit and no message.

use std::{env, fs, path::PathBuf};

use super::timeline::Timeline;

/// Names a folder with one file for each seed. So it serves one scenario.
const VARIABLE: &str = "POSTRIDER_SIMULATION_RECORDS";

/// Returns the file for the record of a seed, if the variable is set.
pub(super) fn file_of(seed: u64) -> Option<PathBuf> {
    Some(PathBuf::from(env::var_os(VARIABLE)?).join(seed.to_string()))
}

/// Writes the record of a run, unless the file exists. Otherwise describes the first entry that differs from it.
pub(super) fn write_or_compare(file: PathBuf, timeline: &Timeline) -> Option<String> {
    let entries = timeline.fingerprints();
    let Ok(recorded) = fs::read_to_string(&file) else {
        return fs::write(file, entries.join("\n"))
            .err()
            .map(|error| format!("no record: {error}"));
    };
    let recorded: Vec<_> = recorded.lines().collect();
    let differs = |at: &usize| entries.get(*at).map(String::as_str) != recorded.get(*at).copied();
    let first = (0..entries.len().max(recorded.len())).find(differs)?;
    Some(format!(
        "entry {first} differs from its record, which has {:?}; this run has {:?}",
        recorded.get(first),
        entries.get(first)
    ))
}
