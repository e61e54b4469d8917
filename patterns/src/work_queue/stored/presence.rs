//! The handlers that a worker runs: it records that they are alive, and learns of their cancellation.
//!
//! This is an item of the worker, because a change of a task's record would conflict with the commit of its handler.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::sleep};
use uuid::Uuid;

use super::{record::Holder, records::Records};
use crate::{
    background::Failures,
    error::shorten,
    store::{
        Changes, ItemChange, ItemQuery, decode, encode, is_ahead,
        kinds::{TASK, TASK_WORKER},
        leases_end,
    },
    work_queue::{TaskProgress, cancellation::CancelledTasks, report::within_bounds},
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RENEW_AFTER: TimeDelta = TimeDelta::seconds(10);

/// A handler counts as interrupted after this time without a sign of its worker.
const LEASE: TimeDelta = TimeDelta::seconds(30);

/// The stored form.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Presence {
    until: DateTime<Utc>,
    /// The progress of each run.
    runs: BTreeMap<u64, Option<(f64, String)>>,
    /// For how long the worker has been unable to renew it.
    #[serde(skip)]
    stalled_for: TimeDelta,
}

impl Presence {
    pub(super) async fn read(records: &Records, worker: Uuid) -> Result<Self> {
        let item = records.store.item(TASK_WORKER, &worker.to_string()).await?;
        let stored = item.map_or_else(|| Ok(Self::default()), |item| decode(&item.data))?;
        let now = records.now();
        Ok(Self { stalled_for: now - leases_end(&*records.store, now), ..stored })
    }

    /// Whether a handler that was recorded at `started` may still run.
    pub(super) fn may_run(
        &self,
        holder: Holder,
        started: DateTime<Utc>,
        now: DateTime<Utc>,
    ) -> bool {
        let is_recent = |time| now - time < LEASE + self.stalled_for && !is_ahead(time, now);
        is_recent(started) || (is_recent(self.until - LEASE) && self.runs.contains_key(&holder.run))
    }

    /// Returns the last time at which a handler that was recorded at `started` is known to have run.
    pub(super) fn last_seen(&self, holder: Holder, started: DateTime<Utc>) -> DateTime<Utc> {
        if self.runs.contains_key(&holder.run) { started.max(self.until - LEASE) } else { started }
    }

    pub(super) fn progress(&self, holder: Holder) -> Option<TaskProgress> {
        let (fraction, message) = self.runs.get(&holder.run)?.clone()?;
        Some(TaskProgress { fraction, message })
    }
}

#[derive(Debug)]
pub(super) struct ActiveRuns {
    worker: Uuid,
    state: Mutex<State>,
    started: Notify,
}

#[derive(Debug, Default)]
struct State {
    last_run: u64,
    runs: BTreeMap<u64, Option<(f64, String)>>,
    has_progress: bool,
}

impl ActiveRuns {
    pub(super) fn new(worker: Uuid) -> Self {
        Self { worker, state: Mutex::default(), started: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self) -> Holder {
        let mut state = self.state();
        state.last_run += 1;
        let run = state.last_run;
        state.runs.insert(run, None);
        self.started.notify_one();
        Holder { worker: self.worker, run }
    }

    pub(super) fn contains(&self, holder: Holder) -> bool {
        holder.worker == self.worker && self.state().runs.contains_key(&holder.run)
    }

    pub(super) fn remove(&self, holder: Holder) {
        self.state().runs.remove(&holder.run);
    }

    pub(super) fn set_progress(&self, holder: Holder, fraction: f64, message: &str) {
        let mut state = self.state();
        if let Some(progress) = state.runs.get_mut(&holder.run) {
            *progress = Some((within_bounds(fraction), shorten(message).to_owned()));
            state.has_progress = true;
        }
    }

    /// Never returns. Uses the store only while handlers run.
    pub(super) async fn watch(self: Arc<Self>, records: Records, cancelled: Arc<CancelledTasks>) {
        let failures = Failures::default();
        loop {
            self.started.notified().await;
            let mut renewed = records.now();
            loop {
                sleep(POLL_INTERVAL).await;
                if self.state().runs.is_empty() {
                    break;
                }
                let polled = self.poll(&records, &cancelled).await;
                let renewed = self.renew(&records, &mut renewed).await;
                failures.check("running tasks not checked", polled.and(renewed));
            }
        }
    }

    async fn poll(&self, records: &Records, cancelled: &CancelledTasks) -> Result<()> {
        let query = ItemQuery::new(TASK, usize::MAX).owned_by(self.worker);
        records.store.items(&query).await?.iter().for_each(|item| cancelled.add(&item.key));
        Ok(())
    }

    async fn renew(&self, records: &Records, renewed: &mut DateTime<Utc>) -> Result<()> {
        let now = records.now();
        let runs = {
            let mut state = self.state();
            if !std::mem::take(&mut state.has_progress) && (now - *renewed).abs() < RENEW_AFTER {
                return Ok(());
            }
            state.runs.clone().into_iter().collect()
        };
        let presence = Presence { until: now + LEASE, runs, ..Presence::default() };
        let item = ItemChange::put(TASK_WORKER, self.worker.to_string(), encode(&presence)?);
        records.store.commit(Changes::new().item(item.due_at(presence.until + LEASE))).await?;
        *renewed = now;
        Ok(())
    }
}
