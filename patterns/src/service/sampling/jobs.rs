//! Watches a store for the stored tasks, parked tasks, kept commands and run-time schedules of the service's tenant.
//!
//! It also starts the work for them in those workers that have not expected any.

use std::{collections::HashMap, sync::Arc, time::Duration};

use postrider_core::{Env, Result};
use tokio::time::{Instant, sleep, timeout};

use super::{INTERVAL, Reading, Sample, Sampler, TIMEOUT, pause};
use crate::{
    consumer::Gauge,
    service::{
        problems::counted_up_to_many,
        snapshot::{Problem, ProblemKind, Severity},
    },
    store::{
        Backlog, Board, Counting, ItemQuery, PRESENCE_INTERVAL, Store, Tenant,
        has_run_time_scheduler,
        kinds::{
            LINE_CHECK, PARKED_TASK, RESUMED_TASK, RUN_TIME_SCHEDULE, TASK_DISPATCH, TASK_QUEUE,
        },
        with_clock_of, without_worker,
    },
    work_queue::HeldLine,
};

const USUAL_INTERVAL: Duration = Duration::from_secs(15);

/// A queue that has had parked tasks for this long is a notice.
const MAX_PARKED_TIME: Duration = Duration::from_secs(60);

struct Watch {
    store: Arc<dyn Store>,
    tenant: Tenant,
    env: Env,
    /// The parts that use the store, with their loops.
    parts: Vec<(String, Gauge)>,
    /// Since when each queue has had parked tasks.
    parked_since: HashMap<String, Instant>,
    unscheduled_since: Option<Instant>,
}

impl Sampler {
    pub(in crate::service) fn jobs(
        &mut self,
        store: &Arc<dyn Store>,
        parts: Vec<(String, Gauge)>,
    ) -> Sample<()> {
        let (env, tenant) =
            (with_clock_of(store, self.transport.env()), Tenant::of(&self.transport));
        let (store, parked_since) = (Arc::clone(store), HashMap::new());
        let mut watch = Watch { store, tenant, env, parts, parked_since, unscheduled_since: None };
        self.add(|output| async move {
            loop {
                let (start, mut next) = (watch.env.now(), INTERVAL);
                // The probe reports errors of the store.
                if let Ok(Ok((problems, parked))) = timeout(TIMEOUT, watch.read()).await {
                    // A repair should show soon.
                    let usual = if problems.is_empty() { USUAL_INTERVAL } else { INTERVAL };
                    next = pause(usual, parked, watch.env.now() - start);
                    output.send_replace(Reading::new((), problems));
                }
                sleep(next).await;
            }
        })
    }
}

impl Watch {
    /// Also returns the number of parked tasks.
    async fn read(&mut self) -> Result<(Vec<Problem>, u64)> {
        let parked = self.backlog(PARKED_TASK).await?;
        self.report_demand(&parked).await?;
        let count = parked.iter().map(|backlog| backlog.count).sum();
        let mut problems = self.parked_problems(parked).await?;
        problems.extend(self.schedule_problem().await?);
        problems.extend(self.held_lines().await?);
        Ok((problems, count))
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        if !Board::of(&self.store).may_have(kind).await {
            return Ok(Vec::new());
        }
        let mut backlog = Counting::UpToMany.backlog(&*self.store, kind).await?;
        backlog.retain(|it| it.lane.tenant == self.tenant);
        Ok(backlog)
    }

    fn workers(&self) -> impl Iterator<Item = (&String, &Gauge, &String)> {
        self.parts.iter().filter_map(|(part, it)| Some((part, it, it.counters.demand.lane.get()?)))
    }

    async fn report_demand(&self, parked: &[Backlog]) -> Result<()> {
        let has = |backlog: &[Backlog], queue: &str| backlog.iter().any(|it| it.lane.name == queue);
        if self.workers().any(|(_, it, _)| !it.counters.demand.parked.is_cancelled()) {
            let resumed = self.backlog(RESUMED_TASK).await?;
            let wanted =
                self.workers().filter(|(.., lane)| has(parked, lane) || has(&resumed, lane));
            wanted.for_each(|(_, it, _)| it.counters.demand.parked.cancel());
        }
        if self.workers().any(|(_, it, _)| !it.counters.demand.stored.is_cancelled()) {
            let (marked, submitted) =
                (self.backlog(TASK_QUEUE).await?, self.backlog(TASK_DISPATCH).await?);
            let wanted = self
                .workers()
                .filter(|(_, it, _)| has(&marked, &it.queue) || has(&submitted, &it.queue));
            wanted.for_each(|(_, it, _)| it.counters.demand.stored.cancel());
        }
        Ok(())
    }

    async fn parked_problems(&mut self, parked: Vec<Backlog>) -> Result<Vec<Problem>> {
        let now = self.env.now();
        self.parked_since.retain(|queue, _| parked.iter().any(|it| it.lane.name == *queue));
        let unattended = without_worker(&self.store, parked.clone(), self.env.timestamp()).await?;
        let mut problems = Vec::new();
        for backlog in &parked {
            let (queue, tasks) =
                (&backlog.lane.name, counted_up_to_many(backlog.count, "task waits", "tasks wait"));
            let time = now - *self.parked_since.entry(queue.clone()).or_insert(now);
            let part = self.workers().find(|(.., lane)| *lane == queue).map(|(part, ..)| part);
            // After a start or an outage, a worker needs some time to look at its tasks.
            if unattended.contains(backlog) && time >= PRESENCE_INTERVAL {
                problems.push(Problem::parked_without_worker(backlog));
            } else if let Some(part) = part.filter(|_| time >= MAX_PARKED_TIME) {
                let message = format!("{tasks} for a limit of queue '{queue}'");
                problems.push(
                    Problem::new(Severity::Notice, ProblemKind::Backlog, message)
                        .of_part(part)
                        .about(queue),
                );
            }
        }
        Ok(problems)
    }

    /// Only the service with the worker of a command reports it, although others may share the store.
    async fn held_lines(&self) -> Result<Vec<Problem>> {
        // Each head has a check, and the relay polls for those anyway.
        if self.workers().next().is_none() || !Board::of(&self.store).may_have(LINE_CHECK).await {
            return Ok(Vec::new());
        }
        let held = HeldLine::read(&self.store, HeldLine::MAX_LISTED).await?;
        let problems = held.iter().filter_map(|line| {
            let (part, ..) = self.workers().find(|(_, gauge, _)| *gauge.queue == *line.queue)?;
            Some(Problem::held_line(line).of_part(part))
        });
        Ok(problems.collect())
    }

    async fn schedule_problem(&mut self) -> Result<Option<Problem>> {
        let first = ItemQuery::new(RUN_TIME_SCHEDULE, 1).with_prefix(self.tenant.item_key(""));
        let is_unscheduled = !self.store.items(&first).await?.is_empty()
            && !has_run_time_scheduler(&self.store, &self.tenant, self.env.timestamp()).await?;
        let now = self.env.now();
        self.unscheduled_since = is_unscheduled.then(|| self.unscheduled_since.unwrap_or(now));
        let lasts = self.unscheduled_since.is_some_and(|since| now - since >= PRESENCE_INTERVAL);
        Ok(lasts.then(|| Problem::schedules_without_scheduler(&self.tenant)))
    }
}
