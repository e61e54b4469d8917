//! Counts the work of queues. A wrong zero would stop a busy worker, so a failed read fails the whole count.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use postrider::{
    ErrorKind, Store, Transport,
    consumer::Unhandled,
    operations::{DueWork, Fleet, Overview, ProjectionCatalog},
    service::{ProblemKind, Severity},
    store::{self, LINED_COMMAND, Lane, PARKED_TASK, RESUMED_TASK, TASK_DISPATCH, Tenant},
    work_queue::queue_of_lane,
};
use serde::Serialize;
use tokio::{sync::OnceCell, time::timeout};

use super::activity::Activity;
use crate::Result;

/// The first survey on a broker can take 15 seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize)]
pub(super) struct Backlog {
    total: u64,
    /// What a scaler should follow: the total, the due work and the lagging projections, and at least 1 after recent work.
    pub(super) demand: u64,
    pub(super) queues: BTreeMap<String, QueueBacklog>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) due: Option<DueWork>,
    /// 1 for each that lags, otherwise 0.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) projections: BTreeMap<String, u64>,
}

#[derive(Serialize)]
pub(super) struct QueueBacklog {
    pub(super) waiting: u64,
    pub(super) running: u64,
    pub(super) parked: u64,
    pub(super) total: u64,
    pub(super) consumers: u64,
    demand: u64,
}

pub(super) struct Counter<'a> {
    pub(super) transport: &'a Arc<dyn Transport>,
    pub(super) fleet: Fleet,
    pub(super) store: Option<Arc<dyn Store>>,
    /// `None` counts all tenants, because a program can choose a tenant that its URL does not show.
    pub(super) tenant: Option<Tenant>,
    pub(super) queues: Vec<String>,
    pub(super) max_parked: Option<u64>,
    /// Set to count due work: of the sagas and schedules with these names, or of all if it is empty.
    pub(super) due: Option<BTreeSet<String>>,
    pub(super) projections: Vec<String>,
    pub(super) activity: Option<Activity>,
}

impl Counter<'_> {
    pub(super) async fn read(&mut self) -> Result<Backlog> {
        timeout(READ_TIMEOUT, self.count())
            .await
            .map_err(|_| format!("the broker or the store has not answered for {READ_TIMEOUT:?}"))?
    }

    async fn count(&mut self) -> Result<Backlog> {
        // Before the queues, so that a message which moves on to its queue is counted twice rather than never.
        let due = match self.store.as_ref().zip(self.due.as_ref()) {
            Some((store, names)) => Some(DueWork::read(store, self.tenant.as_ref(), names).await?),
            None => None,
        };
        let mut unpublished = self.stored(LINED_COMMAND).await?;
        unpublished.extend(self.stored(TASK_DISPATCH).await?);
        let parked = self.stored(PARKED_TASK).await?;
        let resumed = self.stored(RESUMED_TASK).await?;
        let survey = OnceCell::<Overview>::new();
        let mut queues = BTreeMap::<String, QueueBacklog>::new();
        for name in &self.queues {
            let Some(info) = self.transport.queue_info(name).await? else {
                let advice = "see `postrider status`, or start its service once";
                return Err(format!("there is no queue '{name}'; {advice}").into());
            };
            let waiting = info.ready + Unhandled::of(self.transport, name).count().await?;
            let unpublished = unpublished.iter().filter(|it| queue_of_lane(&it.lane) == name);
            let parked =
                self.sum(&parked, name).await? + unpublished.map(|it| it.count).sum::<u64>();
            let parked = parked.min(self.max_parked.unwrap_or(u64::MAX));
            let resumed = self.sum(&resumed, name).await?;
            let consumers = u64::from(info.consumers);
            let running = match info.unsettled {
                Some(unsettled) => unsettled + resumed,
                None => {
                    let overview = survey.get_or_try_init(|| self.fleet.survey()).await?;
                    // Instances include their resumed tasks, but only the store has those of a crashed one.
                    reported(overview, name, consumers).max(resumed)
                }
            };
            let total = running.saturating_add(waiting + parked);
            let demand = total;
            queues.insert(
                name.clone(),
                QueueBacklog { waiting, running, parked, total, consumers, demand },
            );
        }
        let total = queues.values().map(|it| it.total).fold(0, u64::saturating_add);
        // After the queues, because their handlers record events.
        let projections = self.lagging().await?;
        let in_store = due.map_or(0, |it| it.total) + projections.values().sum::<u64>();
        let mut demand = total.saturating_add(in_store);
        if let Some(activity) = &mut self.activity {
            let overview = survey.get_or_try_init(|| self.fleet.survey()).await?;
            let now = self.transport.env().now();
            activity.add(overview, &self.queues, due.is_some(), now);
            for (name, queue) in &mut queues {
                queue.demand = queue.demand.max(activity.is_recent(Some(name), now).into());
            }
            demand = demand.max(activity.is_recent(None, now).into());
        }
        Ok(Backlog { total, demand, queues, due, projections })
    }

    async fn lagging(&self) -> Result<BTreeMap<String, u64>> {
        let mut lagging = BTreeMap::new();
        if let Some(store) = self.store.as_ref().filter(|_| !self.projections.is_empty()) {
            let catalog = ProjectionCatalog::read(store).await?;
            for name in &self.projections {
                lagging.insert(name.clone(), catalog.lags(name).await?.into());
            }
        }
        Ok(lagging)
    }

    async fn stored(&self, kind: &str) -> Result<Vec<store::Backlog>> {
        let Some(store) = &self.store else { return Ok(Vec::new()) };
        let mut lanes = match self.max_parked.filter(|_| kind != RESUMED_TASK) {
            Some(max) => store.backlog_up_to(kind, max).await?,
            None => store.backlog(kind).await?,
        };
        lanes.retain(|it| self.tenant.as_ref().is_none_or(|tenant| it.lane.tenant == *tenant));
        Ok(lanes)
    }

    async fn sum(&self, lanes: &[store::Backlog], queue: &str) -> Result<u64> {
        let mut sum = 0;
        for store::Backlog { lane, count, .. } in lanes {
            if self.belongs_to(lane, queue).await? {
                sum += count;
            }
        }
        Ok(sum)
    }

    /// The lane of a parked task names its queue as the code does: without the prefix, and before the template of a `Naming`.
    async fn belongs_to(&self, lane: &Lane, queue: &str) -> Result<bool> {
        let prefix = lane.tenant.as_str().split_once(':').map_or("", |(_, prefix)| prefix);
        let usual = format!("{prefix}{}", lane.name);
        if usual == queue || !queue.contains(&lane.name) {
            return Ok(usual == queue);
        }
        // If the queue does not exist under its usual name, its program has another template.
        match self.transport.queue_info(&usual).await {
            Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(false),
            found => Ok(found?.is_none()),
        }
    }
}

/// Returns the messages that the instances have received, plus one for each worker that has not reported and may be busy.
fn reported(overview: &Overview, queue: &str, consumers: u64) -> u64 {
    let instances = overview.services.iter().flat_map(|it| &it.instances);
    let running = instances.filter(|it| it.phase == "running");
    let parts = running.flat_map(|it| &it.parts).filter(|it| it.state == "consuming");
    let known = parts.flat_map(|it| &it.queues).filter(|it| it.name == queue).count();
    let unsettled =
        overview.queue(queue).map_or(0, |it| it.unsettled.saturating_add(it.prefetched));
    let silent = consumers.saturating_sub(known as u64);
    unsettled.saturating_add(silent.max(may_have_silent_paused_worker(overview, queue).into()))
}

/// A paused worker has no consumer, but still finishes its tasks.
fn may_have_silent_paused_worker(overview: &Overview, queue: &str) -> bool {
    let mut parts = overview.services.iter().flat_map(|it| &it.parts);
    let mut of_survey = overview.problems.iter().filter(|it| it.service.is_none());
    parts.any(|it| it.is_paused && it.queues.iter().any(|it| it == queue))
        && of_survey.any(|it| it.kind == ProblemKind::Broker && it.severity != Severity::Notice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_consumer_without_a_report_counts_as_busy() {
        let overview = |state: &str, unsettled: u64| -> Overview {
            let queues = json!([{ "name": "job", "unsettled": unsettled }]);
            let parts = json!([{ "state": state, "queues": queues }]);
            let services = json!([{ "instances": [{ "phase": "running", "parts": parts }] }]);
            serde_json::from_value(json!({ "services": services, "queues": queues })).unwrap()
        };
        assert_eq!(reported(&overview("consuming", 0), "job", 1), 0);
        assert_eq!(reported(&overview("consuming", 5), "job", 3), 7);
        assert_eq!(reported(&overview("paused", 5), "job", 0), 5);
        assert_eq!(reported(&overview("paused", 0), "job", 1), 1);
        assert_eq!(reported(&Overview::default(), "job", 2), 2);
        let prefetching =
            json!({ "queues": [{ "name": "job", "unsettled": 16, "prefetched": 32 }] });
        assert_eq!(reported(&serde_json::from_value(prefetching).unwrap(), "job", 0), 48);
    }

    #[test]
    fn a_paused_worker_counts_as_busy_while_an_instance_is_silent() {
        let count = |is_paused: bool, severity: &str| {
            let services = json!([{ "parts": [{ "is_paused": is_paused, "queues": ["job"] }] }]);
            let problems = json!([{ "kind": "broker", "severity": severity }]);
            let overview = json!({ "services": services, "problems": problems });
            reported(&serde_json::from_value(overview).unwrap(), "job", 0)
        };
        assert_eq!(count(true, "degraded"), 1);
        assert_eq!(count(true, "notice"), 0);
        assert_eq!(count(false, "degraded"), 0);
    }
}
