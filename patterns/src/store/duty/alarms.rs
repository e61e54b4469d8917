use std::{collections::BTreeSet, future::pending};

use chrono::{DateTime, DurationRound, TimeDelta, Utc};
use postrider_core::Env;
use tokio::{sync::watch, time::sleep};

/// Later deadlines are left to polling, whose delay is small beside them.
const HORIZON: TimeDelta = TimeDelta::seconds(60);

/// Limits the number of alarms, and of the claims that they cause.
const RESOLUTION: TimeDelta = TimeDelta::milliseconds(10);

/// The times at which items that this process has stored are due.
#[derive(Debug)]
pub(crate) struct Alarms {
    times: watch::Sender<BTreeSet<DateTime<Utc>>>,
    clock: Env,
}

impl Alarms {
    pub(crate) fn new(clock: &Env) -> Self {
        Self { times: watch::Sender::default(), clock: clock.clone() }
    }

    pub(crate) fn set(&self, time: DateTime<Utc>) {
        let now = self.clock.timestamp();
        if time > now
            && time - now <= HORIZON
            && let Ok(time) = time.duration_round_up(RESOLUTION)
        {
            self.times.send_if_modified(|times| times.insert(time) && times.first() == Some(&time));
        }
    }

    /// Starts a round at once.
    pub(crate) fn ring(&self) {
        self.times.send_modify(|times| _ = times.insert(self.clock.timestamp()));
    }

    /// Waits until an alarm is due, and removes all that are. Cancellation safe.
    pub(super) async fn next(&self) {
        let env = &self.clock;
        let mut times = self.times.subscribe();
        loop {
            let first = times.borrow_and_update().first().copied();
            let due = async {
                let Some(first) = first else { return pending().await };
                sleep((first - env.timestamp()).to_std().unwrap_or_default()).await;
                first
            };
            tokio::select! {
                biased;
                first = due => {
                    let now = env.timestamp().max(first);
                    return self.times.send_modify(|times| times.retain(|time| *time > now));
                }
                _earlier = times.changed() => {}
            }
        }
    }
}
