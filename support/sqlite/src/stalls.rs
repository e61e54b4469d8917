//! The recent periods in which a process could not write. No lease may end because of one.

use std::{cmp::Reverse, ops::Range, time::Duration};

use crate::{
    SECOND,
    notes::{Note, Notes},
};

/// Older ones are forgotten, so that the leases of a crashed process end even if the file is never free for long.
const MAX_STALLS: usize = 64;

/// In microseconds since 1970, the one with the latest end first. Those of several processes overlap.
#[derive(Debug, Default)]
pub(crate) struct Stalls(Vec<Range<i64>>);

impl Stalls {
    pub(crate) fn read(notes: &Notes, now: i64) -> Self {
        let numbers = notes.read::<{ 2 * MAX_STALLS }>(Note::Stalls);
        let stalls = numbers.chunks_exact(2).map(|ends| ends[0]..ends[1]);
        // The clock may have been set back.
        Self(stalls.filter(|it| it.start > 0 && !it.is_empty() && it.end < now + SECOND).collect())
    }

    pub(crate) fn write(&self, notes: &Notes) {
        let mut ends = self.0.iter().flat_map(|it| [it.start, it.end]);
        notes.write(Note::Stalls, [0; 2 * MAX_STALLS].map(|none| ends.next().unwrap_or(none)));
    }

    /// Adds a stall, or prolongs the one with its start.
    pub(crate) fn add(&mut self, stall: Range<i64>) {
        self.0.retain(|it| it.start != stall.start);
        self.0.push(stall);
        self.0.sort_by_key(|it| Reverse(it.end));
        self.0.truncate(MAX_STALLS);
    }

    /// Returns how long ago the first stall began after which writes have been possible for less than `recovery` in total.
    pub(crate) fn duration(&self, recovery: Duration, now: i64) -> Duration {
        let between = |from: i64, to: i64| Duration::from_micros((to - from).max(0).unsigned_abs());
        let mut began = now;
        let mut writable = Duration::ZERO;
        for stall in &self.0 {
            writable += between(stall.end, began);
            if writable >= recovery {
                break;
            }
            began = began.min(stall.start);
        }
        between(began, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(stalls: &[Range<i64>], now: i64) -> u64 {
        let mut all = Stalls::default();
        stalls.iter().for_each(|it| all.add(it.start * SECOND..it.end * SECOND));
        all.duration(Duration::from_secs(5), now * SECOND).as_secs()
    }

    #[test]
    fn a_stall_counts_until_writes_have_been_possible_for_a_while() {
        assert_eq!([30, 34, 35].map(|now| seconds(&[10..20, 10..30], now)), [20, 24, 0]);
    }

    #[test]
    fn the_pauses_between_stalls_add_up() {
        let stalls = [10..20, 23..40, 25..41];
        assert_eq!([42, 43, 46].map(|now| seconds(&stalls, now)), [32, 20, 0]);
    }

    #[test]
    fn an_endless_series_of_stalls_holds_no_lease_for_ever() {
        let stalls: Vec<_> = (1..1_000).map(|start| start..start + 2).collect();
        assert_eq!(seconds(&stalls, 1_001), MAX_STALLS as u64 + 1);
    }
}
