//! What was confirmed and what was handled.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use postrider::core::Env;
use tokio::time::Instant;

/// The name of a pattern, a key, and the number of a message within that key.
pub(crate) type Id = (&'static str, u64, u64);

#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) confirmed: BTreeSet<Id>,
    pub(crate) repeated: usize,
    pub(crate) violations: Vec<String>,
    pub(crate) busy_keys: BTreeSet<u64>,
    handled: BTreeSet<Id>,
    /// For each pattern and key, the time of its last new message, and its longest pause.
    progress: BTreeMap<(&'static str, u64), (Instant, Duration)>,
}

impl Ledger {
    pub(crate) fn handle(&mut self, id @ (pattern, key, number): Id) {
        if pattern == "ordered" && number > 0 && !self.handled.contains(&(pattern, key, number - 1))
        {
            self.violations.push(format!("{id:?} has overtaken its predecessor"));
        }
        if !self.handled.insert(id) {
            self.repeated += 1;
            return;
        }
        let now = Env::system().now();
        let (last, pause) = self.progress.entry((pattern, key)).or_insert((now, Duration::ZERO));
        (*last, *pause) = (now, (now - *last).max(*pause));
    }

    pub(crate) fn missing(&self) -> Vec<Id> {
        self.confirmed.difference(&self.handled).copied().collect()
    }

    /// The number of keys, of all patterns, that have had a new message since `time`.
    pub(crate) fn moving_since(&self, time: Instant) -> usize {
        self.progress.values().filter(|(last, _)| *last > time).count()
    }

    /// Returns the longest pause of each pattern since the last call.
    pub(crate) fn take_pauses(&mut self) -> BTreeMap<&'static str, Duration> {
        let mut longest = BTreeMap::<_, Duration>::new();
        for ((pattern, _), (_, pause)) in &mut self.progress {
            let of_pattern = longest.entry(*pattern).or_default();
            *of_pattern = std::mem::take(pause).max(*of_pattern);
        }
        longest
    }
}
