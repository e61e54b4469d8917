use std::{collections::BTreeSet, future::pending};

use chrono::{DateTime, DurationRound, TimeDelta, Utc};
use postrider_core::Env;
use tokio::{sync::watch, time::sleep};

/// Later deadlines are left to polling, whose delay is small beside them.
const HORIZON: TimeDelta = TimeDelta::seconds(60);

/// Limits the number of alarms, and of the claims that they cause.
const RESOLUTION: TimeDelta = TimeDelta::milliseconds(10);

/// The times at which sagas that this instance has released are due again.
#[derive(Debug, Default)]
pub(super) struct Alarms(watch::Sender<BTreeSet<DateTime<Utc>>>);

impl Alarms {
    pub(super) fn set(&self, time: DateTime<Utc>, now: DateTime<Utc>) {
        if time > now
            && time - now <= HORIZON
            && let Ok(time) = time.duration_round_up(RESOLUTION)
        {
            self.0.send_if_modified(|times| times.insert(time) && times.first() == Some(&time));
        }
    }

    /// Waits until an alarm is due, and removes all that are. Cancellation safe.
    pub(super) async fn next(&self, env: &Env) {
        let mut times = self.0.subscribe();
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
                    return self.0.send_modify(|times| times.retain(|time| *time > now));
                }
                _earlier = times.changed() => {}
            }
        }
    }
}
