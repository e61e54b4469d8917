//! The moments at which this process looks for the debounced tasks that it has submitted.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::Env;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// An alarm rings up to this late, so that close ones are one.
const PRECISION: Duration = Duration::from_millis(50);

/// The regular round of chores finds the tasks of further alarms.
const MAX_ALARMS: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Alarms {
    times: Mutex<BTreeSet<Instant>>,
    added: Notify,
}

impl Alarms {
    fn times(&self) -> MutexGuard<'_, BTreeSet<Instant>> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, at: Instant) {
        let mut times = self.times();
        // Not at once, because the clock of the store may be a little behind.
        if times.range(at + PRECISION / 10..=at + PRECISION).next().is_none() {
            times.insert(at + PRECISION);
            if times.len() > MAX_ALARMS {
                times.pop_last();
            }
            self.added.notify_one();
        }
    }

    /// Waits for the next alarm. It stands for all that have passed.
    pub(super) async fn next(&self) {
        loop {
            let Some(first) = self.times().first().copied() else {
                self.added.notified().await;
                continue;
            };
            tokio::select! {
                biased;
                () = sleep_until(first) => break,
                () = self.added.notified() => {}
            }
        }
        let mut times = self.times();
        *times = times.split_off(&(Env::system().now() + Duration::from_nanos(1)));
    }
}
