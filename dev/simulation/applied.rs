//! Counts the seeds in which a check has applied: its situation has occurred, and was judged.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

thread_local! {
    /// A seed runs all its processes on one thread.
    static NOTED: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) };
}

/// Notes that `check` applies in the running seed.
pub(crate) fn note(check: &'static str) {
    NOTED.with_borrow_mut(|noted| noted.insert(check));
}

pub(crate) fn note_if(applies: bool, check: &'static str) {
    if applies {
        note(check);
    }
}

/// The seeds in which each check of a test has applied.
#[derive(Debug)]
pub(crate) struct Tally(BTreeMap<&'static str, BTreeSet<u64>>);

impl Tally {
    pub(crate) fn of(checks: &[&'static str]) -> Self {
        assert!(!checks.is_empty(), "a seeded test needs at least one check");
        Self(checks.iter().map(|check| (*check, BTreeSet::new())).collect())
    }

    /// Takes the notes of the seed that has just run on this thread.
    pub(crate) fn add(&mut self, seed: u64) {
        for check in NOTED.take() {
            self.0.entry(check).and_modify(|seeds| seeds.extend([seed]));
        }
    }

    /// Returns the checks that have applied in no seed.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        self.0.iter().filter(|(_, seeds)| seeds.is_empty()).map(|(check, _)| *check).collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(check, seeds)| {
            let first: Vec<_> = seeds.iter().take(8).collect();
            writeln!(f, "'{check}' has applied in {} seeds, first in {first:?}", seeds.len())
        })
    }
}
