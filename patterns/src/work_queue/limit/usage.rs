//! How much of its limit a key has used. Pure; times are milliseconds since 1970.

use std::{mem, time::Duration};

use chrono::DateTime;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::store::is_ahead;

/// A lease that ends this much later than expected comes from a wrong clock, and not from a deploy that has shortened it.
pub(super) const IMPLAUSIBLE: Duration = Duration::from_secs(30 * 60);

/// The numbers of a limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) rate: Option<Rate>,
    pub(super) at_once: Option<u32>,
    pub(super) lease: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    pub(super) tasks: u32,
    pub(super) period: Duration,
}

pub(super) fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(i64::MAX)
}

impl Rate {
    /// How long a start counts. The excess allows for different clocks, and for timestamps in whole milliseconds.
    pub(super) fn window(self) -> i64 {
        millis(self.period + (self.period / 25).min(Duration::from_secs(1))) + 1
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Usage {
    /// The key and the version of the bucket's guard.
    pub(super) guard: (Uuid, u64),
    /// When it was last changed.
    changed: i64,
    holders: Vec<Holder>,
    /// How long a start counts.
    window: i64,
    /// How often a crowded worker has found no slot since the last permit.
    pub(super) polls: u32,
    /// Until when how many starts count, in order.
    starts: Vec<(i64, u32)>,
    /// The lines that take turns, the next one first, each with the time at which it loses its place.
    waiting: Vec<(String, i64)>,
    /// Leases that have ended within this time still count, because they could not be renewed.
    #[serde(skip)]
    pub(super) stalled_for: i64,
}

/// The permits of one worker. It always writes their total, so that it can repeat a commit with an unknown result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) worker: Uuid,
    /// The end of the lease.
    pub(super) until: i64,
    pub(super) running: u32,
    /// Handlers that may start until the end of the lease. The rate thus holds however slow the store or the worker is.
    pub(super) starting: u32,
}

impl Usage {
    /// Moves its times back if a clock has written them that was ahead. They would block the key until they come.
    /// Returns whether it did.
    pub(super) fn advance_to(&mut self, now: i64) -> bool {
        let time = |millis| DateTime::from_timestamp_millis(millis).unwrap_or_default();
        let changed = mem::replace(&mut self.changed, now);
        let was_ahead = is_ahead(time(changed), time(now));
        if was_ahead {
            let step = changed - now;
            self.holders.iter_mut().for_each(|holder| holder.until -= step);
            self.starts.iter_mut().for_each(|(until, _)| *until -= step);
            // A line without a place commits the usage before it waits.
            self.waiting.clear();
        }
        self.expire(now);
        was_ahead
    }

    /// Shortens the times that `bounds` cannot explain, for writers that do not record their clock. Returns whether it did.
    pub(super) fn cap(&mut self, bounds: Bounds, now: i64) -> bool {
        let (lease, margin, window) = (millis(bounds.lease), millis(IMPLAUSIBLE), self.window);
        let mut is_capped = false;
        for holder in self.holders.iter_mut().filter(|it| it.until - now > lease + margin) {
            (holder.until, is_capped) = (now + lease, true);
        }
        let plausible =
            self.starts.partition_point(|(until, _)| until - now <= 2 * window + margin);
        for (_, count) in self.starts.split_off(plausible) {
            self.add_starts(now, count);
            is_capped = true;
        }
        if is_capped {
            self.waiting.clear();
        }
        is_capped
    }

    fn expire(&mut self, now: i64) {
        let leases_end = now.saturating_sub(self.stalled_for);
        for holder in self.holders.extract_if(.., |it| it.until <= leases_end).collect::<Vec<_>>() {
            self.add_starts(holder.until, holder.starting);
        }
        self.starts.retain(|(until, _)| *until > now);
        self.waiting.retain(|(_, until)| *until > now);
    }

    /// Counts earlier starts by the period of `bounds`, which a deploy may have changed.
    pub(super) fn adopt(&mut self, bounds: Bounds, now: i64) {
        let Some(window) = bounds.rate.map(Rate::window).filter(|it| *it != self.window) else {
            return;
        };
        let old = mem::replace(&mut self.window, window);
        for (until, count) in mem::take(&mut self.starts) {
            // Rounding can have moved a start into the future.
            self.add_starts(until.saturating_sub(old).min(now), count);
        }
        // Their places last until a start by the old period.
        self.waiting.clear();
        self.expire(now);
    }

    /// Starts are rounded up to a hundredth of the window, which bounds the size of the item.
    pub(super) fn add_starts(&mut self, at: i64, count: u32) {
        if count == 0 {
            return;
        }
        let (end, step) = (at.saturating_add(self.window), (self.window / 100).max(1));
        let until = end.saturating_add((step - end.rem_euclid(step)) % step);
        match self.starts.binary_search_by_key(&until, |(until, _)| *until) {
            Ok(index) => self.starts[index].1 = self.starts[index].1.saturating_add(count),
            Err(index) => self.starts.insert(index, (until, count)),
        }
    }

    pub(super) fn hold(&mut self, holder: Holder) {
        self.holders.retain(|other| other.worker != holder.worker);
        self.holders.extend((holder.running > 0 || holder.starting > 0).then_some(holder));
    }

    pub(super) fn has_holder(&self, worker: Uuid) -> bool {
        self.holders.iter().any(|it| it.worker == worker)
    }

    pub(super) fn is_held_after(&self, time: i64) -> bool {
        self.holders.iter().any(|it| it.until > time)
    }

    fn held(&self, count: impl Fn(&Holder) -> u32) -> u32 {
        self.holders.iter().map(count).fold(0, u32::saturating_add)
    }

    fn started(&self) -> u32 {
        self.starts
            .iter()
            .map(|(_, count)| *count)
            .fold(self.held(|it| it.starting), u32::saturating_add)
    }

    pub(super) fn free(&self, bounds: Bounds) -> u32 {
        let slots = bounds.at_once.map(|max| max.saturating_sub(self.held(|it| it.running)));
        let starts = bounds.rate.map(|rate| rate.tasks.saturating_sub(self.started()));
        slots.unwrap_or(u32::MAX).min(starts.unwrap_or(u32::MAX))
    }

    /// Returns how many tasks of a line may start. Each line before it keeps a permit.
    pub(super) fn share(&self, line: &str, bounds: Bounds) -> u32 {
        let ahead = self.waiting.iter().take_while(|(it, _)| it != line).count();
        let lines = self.waiting.len().max(ahead + 1);
        let [ahead, lines] = [ahead, lines].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        self.free(bounds).saturating_sub(ahead).div_ceil(lines)
    }

    /// Returns when the rate allows another start; `None` if it does now, or if that depends on handlers.
    pub(super) fn next_start(&self, rate: Rate) -> Option<i64> {
        let mut excess = self.started().checked_sub(rate.tasks)?;
        self.starts.iter().find_map(|(until, count)| match excess.checked_sub(*count) {
            Some(rest) => {
                excess = rest;
                None
            }
            None => Some(*until),
        })
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &str> {
        self.waiting.iter().map(|(line, _)| line.as_str())
    }

    pub(super) fn waits_until(&self, line: &str) -> Option<i64> {
        self.waiting.iter().find(|(it, _)| it == line).map(|(_, until)| *until)
    }

    /// Keeps the place of a line, or gives it the last one.
    pub(super) fn wait(&mut self, line: &str, until: i64) {
        match self.waiting.iter_mut().find(|(it, _)| it == line) {
            Some(place) => place.1 = until,
            None => self.waiting.push((line.to_owned(), until)),
        }
    }

    pub(super) fn leave(&mut self, line: &str) {
        self.waiting.retain(|(it, _)| it != line);
    }

    /// Returns when nothing of it counts any more.
    pub(super) fn end(&self) -> Option<i64> {
        let holders = self.holders.iter().map(|it| it.until.saturating_add(self.window));
        let starts = self.starts.last().map(|(until, _)| *until);
        holders.chain(starts).chain(self.waiting.iter().map(|(_, until)| *until)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    const fn per_second(tasks: u32) -> (Rate, Bounds) {
        let rate = Rate { tasks, period: SECOND };
        (rate, Bounds { rate: Some(rate), at_once: None, lease: SECOND })
    }

    #[test]
    fn permits_of_a_crashed_worker_count_as_starts_at_the_end_of_its_lease() {
        let ((rate, bounds), mut usage) =
            (per_second(2), Usage { window: 1_000, ..Usage::default() });
        usage.hold(Holder { worker: Uuid::nil(), until: 5_000, running: 0, starting: 2 });
        assert_eq!((usage.free(bounds), usage.next_start(rate)), (0, None));
        usage.expire(5_999);
        assert_eq!((usage.free(bounds), usage.next_start(rate)), (0, Some(6_000)));
        usage.expire(6_000);
        assert_eq!((usage.free(bounds), usage.end()), (2, None));
    }

    #[test]
    fn starts_and_slots_of_a_clock_that_was_ahead_end_in_time() {
        const DAY: i64 = 86_400_000;
        let bounds = Bounds { at_once: Some(1), ..per_second(1).1 };
        let mut usage = Usage { window: 1_000, ..Usage::default() };
        usage.advance_to(DAY);
        usage.add_starts(DAY, 1);
        usage.hold(Holder { worker: Uuid::nil(), until: DAY + 5_000, running: 1, starting: 0 });
        let free = [2_000, 6_999, 7_000].map(|now| {
            usage.advance_to(now);
            usage.free(bounds)
        });
        assert_eq!(free, [0, 0, 1]);
    }

    #[test]
    fn times_of_an_unknown_clock_are_capped() {
        const DAY: i64 = 86_400_000;
        let bounds = Bounds { at_once: Some(1), ..per_second(1).1 };
        let mut usage = Usage { window: 1_000, ..Usage::default() };
        usage.add_starts(DAY, 1);
        usage.hold(Holder { worker: Uuid::nil(), until: DAY, running: 1, starting: 0 });
        assert_eq!(
            (usage.cap(bounds, 0), usage.cap(bounds, 0), usage.free(bounds)),
            (true, false, 0)
        );
        usage.expire(millis(bounds.lease).max(1_000));
        assert_eq!(usage.free(bounds), 1);
    }

    #[test]
    fn size_does_not_depend_on_the_rate() {
        let mut usage = Usage { window: 60_000, ..Usage::default() };
        (0..60_000).for_each(|at| usage.add_starts(at, 1));
        assert_eq!((usage.starts.len(), usage.started()), (101, 60_000));
    }

    #[test]
    fn earlier_lines_keep_a_permit() {
        let mut usage = Usage::default();
        usage.wait("a", 1);
        usage.wait("b", 1);
        let shares = |tasks| ["a", "b", "new"].map(|line| usage.share(line, per_second(tasks).1));
        assert_eq!([shares(1), shares(2), shares(10)], [[1, 0, 0], [1, 1, 0], [5, 5, 3]]);
    }
}
