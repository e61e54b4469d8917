//! The time of the servers, so that delays and expiry do not depend on the clock of this machine.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Env, sync::lock};
use tokio::time::Instant;

/// How long a server counts after its last answer.
const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Clock {
    env: Env,
    /// By the name of each server, with the time of its last answer.
    readings: Mutex<HashMap<String, (Reading, Instant)>>,
}

/// The server had `time` at some moment between the two others.
#[derive(Debug, Clone, Copy)]
struct Reading {
    time: DateTime<Utc>,
    asked: Instant,
    answered: Instant,
}

impl Reading {
    fn bounds(self, now: Instant) -> [DateTime<Utc>; 2] {
        [self.answered, self.asked].map(|then| self.time + (now - then))
    }
}

impl Clock {
    pub(crate) fn new(env: Env) -> Self {
        Self { env, readings: Mutex::default() }
    }

    /// Takes a new reading if it is more precise, or shows that a clock has drifted or jumped.
    pub(crate) fn set(&self, server: &str, time: DateTime<Utc>, asked: Instant) {
        let (now, mut readings) = (self.env.now(), lock(&self.readings));
        readings.retain(|_, (_, heard)| now < *heard + MAX_AGE);
        let new = Reading { time, asked, answered: now };
        let old = readings.get(server).map_or(new, |it| it.0);
        let ([earliest, latest], [from, to]) = (new.bounds(now), old.bounds(now));
        let is_better = latest - earliest < to - from || latest < from || to < earliest;
        readings.insert(server.to_owned(), (if is_better { new } else { old }, now));
    }

    fn bounds(&self) -> [DateTime<Utc>; 2] {
        let (readings, now) = (lock(&self.readings), self.env.now());
        let widest = readings
            .values()
            .map(|it| it.0.bounds(now))
            .reduce(|a, b| [a[0].min(b[0]), a[1].max(b[1])]);
        widest.unwrap_or_else(|| [self.env.timestamp(); 2])
    }

    /// How much the clocks of the servers differ at least.
    pub(crate) fn spread(&self) -> Duration {
        let (readings, now) = (lock(&self.readings), self.env.now());
        let common = readings
            .values()
            .map(|it| it.0.bounds(now))
            .reduce(|a, b| [a[0].max(b[0]), a[1].min(b[1])]);
        common.and_then(|[from, to]| (from - to).to_std().ok()).unwrap_or_default()
    }

    /// The time that has at least passed since a time of the server.
    pub(crate) fn age(&self, time: DateTime<Utc>) -> Duration {
        (self.bounds()[0] - time).to_std().unwrap_or_default()
    }

    /// The time after which a time of the server has certainly passed.
    pub(crate) fn until(&self, time: DateTime<Utc>) -> Option<Duration> {
        (time - self.bounds()[0]).to_std().ok()
    }

    /// A time of the server that is at least `delay` from now.
    pub(crate) fn after(&self, delay: Duration) -> DateTime<Utc> {
        self.bounds()[1] + delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_that_is_ahead_makes_nothing_early() {
        let (env, minute) = (Env::simulated(1), Duration::from_secs(60));
        let (clock, now) = (Clock::new(env.clone()), env.timestamp());
        clock.set("right", now, env.now());
        clock.set("ahead", now + minute, env.now());
        assert_eq!(
            (clock.age(now), clock.after(minute), clock.spread()),
            (Duration::ZERO, now + 2 * minute, minute)
        );
        clock.set("ahead", now, env.now());
        assert_eq!((clock.after(minute), clock.spread()), (now + minute, Duration::ZERO));
    }
}
