//! The times of a schedule.

use std::{collections::VecDeque, iter, time::Duration};

use chrono::{DateTime, FixedOffset, TimeDelta, Utc};

#[cfg(feature = "cron")]
use super::cron::Cron;

/// Ten years.
const MAX_INTERVAL: Duration = Duration::from_secs(3_660 * 24 * 60 * 60);

#[derive(Debug, Clone)]
pub(super) enum Timing {
    /// Multiples of an interval since 1970, so that all instances agree without a common start.
    Every { millis: i64 },
    #[cfg(feature = "cron")]
    Cron(Cron),
}

impl Timing {
    pub(super) fn every(interval: Duration) -> Result<Self, String> {
        let is_whole = interval.subsec_nanos().is_multiple_of(1_000_000);
        match i64::try_from(interval.as_millis()) {
            Ok(millis @ 1..) if is_whole && interval <= MAX_INTERVAL => Ok(Self::Every { millis }),
            _ => Err(format!(
                "the interval must be whole milliseconds from 1 ms to 10 years, not {interval:?}"
            )),
        }
    }

    /// Returns the first tick that is later than `time`.
    pub(super) fn next_after(&self, time: DateTime<Utc>) -> Option<DateTime<Utc>> {
        match self {
            Self::Every { millis } => {
                let passed = time.timestamp_millis().div_euclid(*millis);
                DateTime::from_timestamp_millis((passed + 1) * millis)
            }
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.next_after(time),
        }
    }

    pub(super) fn local(&self, time: DateTime<Utc>) -> DateTime<FixedOffset> {
        let offset: Option<FixedOffset> = match self {
            Self::Every { .. } => None,
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.offset_at(time),
        };
        offset.map_or_else(|| time.fixed_offset(), |offset| time.with_timezone(&offset))
    }

    /// Returns the last `max` ticks from the tick `first` until `now`, the oldest first.
    ///
    /// It searches backwards in growing windows, because a long downtime can have millions of ticks.
    pub(super) fn latest(
        &self,
        first: DateTime<Utc>,
        now: DateTime<Utc>,
        max: usize,
    ) -> VecDeque<DateTime<Utc>> {
        let mut window = TimeDelta::seconds(1);
        loop {
            let is_all = now - first <= window;
            let start = if is_all { Some(first) } else { self.next_after(now - window) };
            let ticks = iter::successors(start, |tick| self.next_after(*tick));
            let mut ticks: VecDeque<_> = ticks.take_while(|tick| *tick <= now).collect();
            if is_all || ticks.len() >= max {
                return ticks.split_off(ticks.len().saturating_sub(max));
            }
            window = window * 2;
        }
    }
}

/// Returns an interval in its largest whole unit, such as `every 90s`.
pub(super) fn describe_interval(interval: Duration) -> String {
    let millis = interval.as_millis();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(size, _)| millis.is_multiple_of(*size));
    let (size, unit) = unit.unwrap_or((1, "ms"));
    format!("every {}{unit}", millis / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_latest_of_billions_of_ticks() {
        let timing = Timing::every(Duration::from_millis(2)).unwrap();
        let latest = |first, now, max| {
            let [first, now] = [first, now].map(|it| DateTime::from_timestamp_millis(it).unwrap());
            timing
                .latest(first, now, max)
                .iter()
                .map(DateTime::timestamp_millis)
                .collect::<Vec<_>>()
        };
        assert_eq!(latest(0, 90_000_000_001, 2), [89_999_999_998, 90_000_000_000]);
        assert_eq!(latest(4, 8, 10), [4, 6, 8]);
        assert_eq!(latest(2, 10_000, 10_000).len(), 5_000);
        assert!(latest(4, 3, 1).is_empty());
    }

    #[test]
    fn describes_intervals_in_their_largest_unit() {
        let described = [1_500, 90_000, 900_000, 7_200_000, 86_400_000]
            .map(|millis| describe_interval(Duration::from_millis(millis)));
        assert_eq!(described, ["every 1500ms", "every 90s", "every 15m", "every 2h", "every 1d"]);
    }
}
