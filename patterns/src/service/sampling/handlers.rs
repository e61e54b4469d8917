//! Finds the schedules and tasks in a store that this release can no longer handle, before they are due.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_core::{Capability, Escaped, Result, Transport};
use tokio::time::sleep;

use super::{Reading, Sample, Sampler};
use crate::{
    background::Backoff,
    consumer::{Defaults, Gauge},
    schedule::visit_schedules,
    service::{
        problems::counted,
        snapshot::{Problem, ProblemKind, Severity},
    },
    store::{Lane, Store, Tenant},
    work_queue::{Form, visit_waiting},
};

/// Instances of the previous release still write during a deploy. Later, there is rarely anything new.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(15 * 60));

/// A search reads all that waits, so the pause is at least this multiple of its time.
const PAUSE_FACTOR: u32 = 10;

/// Unless a repair is awaited, the pause is at least this for each schedule and task, so many cost no more than few.
const PAUSE_PER_ITEM: Duration = Duration::from_secs(1);

/// Of the types and queues that are problems.
const MAX_CASES: usize = 20;

struct Search {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    tenant: Tenant,
    /// The parts that use the store, with their loops.
    parts: Vec<(String, Gauge)>,
    /// The queues of schedules that had no consumer at the last search.
    deserted: Vec<String>,
    /// How many schedules and tasks the last search has read.
    items: u32,
}

/// How many there are of each kind, with the name of the first.
struct Cases<K>(BTreeMap<K, (u64, String)>);

impl<K: Ord> Cases<K> {
    fn add(&mut self, kind: K, name: &str) {
        if self.0.len() < MAX_CASES || self.0.contains_key(&kind) {
            self.0.entry(kind).or_insert_with(|| (0, name.to_owned())).0 += 1;
        }
    }
}

impl Sampler {
    pub(in crate::service) fn handlers(
        &mut self,
        store: &Arc<dyn Store>,
        parts: Vec<(String, Gauge)>,
    ) -> Sample<()> {
        let (transport, tenant) = (Arc::clone(&self.transport), Tenant::of(&self.transport));
        let mut search = Search {
            transport,
            store: Arc::clone(store),
            tenant,
            parts,
            deserted: Vec::new(),
            items: 0,
        };
        self.add(|output| async move {
            let mut backoff = BACKOFF;
            let is_scheduler = |(part, _): &(String, Gauge)| part == "scheduler";
            while search.workers().next().is_some() || search.parts.iter().any(is_scheduler) {
                let start = search.transport.env().now();
                // The probe reports errors of the store.
                let found = search.run().await;
                if !found.as_ref().is_ok_and(|problems| problems.is_empty()) {
                    // A repair should show soon.
                    backoff = BACKOFF;
                }
                let mut pause = backoff.next_delay().max(start.elapsed() * PAUSE_FACTOR);
                if let Ok(problems) = found {
                    if problems.iter().all(|it| it.severity == Severity::Notice) {
                        pause = pause.max(PAUSE_PER_ITEM * search.items);
                    }
                    output.send_replace(Reading::new((), problems));
                }
                sleep(pause).await;
            }
        })
    }
}

fn lacks_handler(worker: &Gauge, task: Form<'_>) -> bool {
    worker.counters.demand.handlers.get().is_some_and(|(known, shares_queue)| {
        !known.has(task.task_type, task.version)
            && (known.has_name(task.task_type) || !shares_queue)
    })
}

impl Search {
    /// With the name of its part, and of its queue without a prefix.
    fn workers(&self) -> impl Iterator<Item = (&String, &Gauge, &String)> {
        self.parts.iter().filter_map(|(part, it)| Some((part, it, it.counters.demand.lane.get()?)))
    }

    async fn run(&mut self) -> Result<Vec<Problem>> {
        let (mut lacking, mut elsewhere) = (Cases(BTreeMap::new()), Cases(BTreeMap::new()));
        let mut add = |kind, (part, worker): (&String, &Gauge), task: Form<'_>| {
            if lacks_handler(worker, task) {
                let form = (task.task_type.to_owned(), task.version);
                lacking.add((kind, part.clone(), worker.queue.to_string(), form), task.name);
            }
        };
        let mut items = 0_u32;
        let schedule = |queue: &str, task: Form<'_>| {
            items = items.saturating_add(1);
            match self.workers().find(|it| it.2 == queue) {
                Some((part, worker, _)) => add(ProblemKind::Schedule, (part, worker), task),
                None => elsewhere.add(queue.to_owned(), task.name),
            }
        };
        visit_schedules(&*self.store, &self.tenant, schedule).await?;
        for (part, worker, lane) in self.workers().collect::<Vec<_>>() {
            let lane = Lane::new(self.tenant.clone(), &**lane);
            let task = |task: Form<'_>| {
                items = items.saturating_add(1);
                add(ProblemKind::Backlog, (part, worker), task);
            };
            visit_waiting(&*self.store, (&lane, &worker.queue), task).await?;
        }
        self.items = items;
        let mut problems = self.without_worker(elsewhere).await;
        for ((kind, part, queue, (task_type, version)), (count, first)) in lacking.0 {
            let version = version.map_or_else(String::new, |it| format!("version {it} of "));
            let (what, advice, subject) = match kind {
                ProblemKind::Schedule => (
                    counted(count, "schedule submits", "schedules submit"),
                    "set them again",
                    &first,
                ),
                _ => (
                    counted(count, "waiting task has", "waiting tasks have"),
                    "cancel them",
                    &queue,
                ),
            };
            let message = format!(
                "{what} {version}'{}', such as '{}', and this release has no handler for that; restore it, or {advice}",
                Escaped(&task_type),
                Escaped(&first)
            );
            problems.push(
                Problem::new(Severity::Degraded, kind, message).of_part(&part).about(subject),
            );
        }
        Ok(problems)
    }

    /// Only a notice, because workers may be scaled to zero.
    async fn without_worker(&mut self, schedules: Cases<String>) -> Vec<Problem> {
        let (before, mut problems) = (std::mem::take(&mut self.deserted), Vec::new());
        let has_counts = self.transport.capabilities().has(Capability::QueueCounts);
        for (queue, (count, first)) in schedules.0.into_iter().filter(|_| has_counts) {
            let queue = Defaults::of(&self.transport).naming.task_queue(&queue);
            let info = self.transport.queue_info(&queue).await;
            if info.is_ok_and(|info| info.is_none_or(|it| it.consumers == 0)) {
                let message = format!(
                    "{} to queue '{queue}', such as '{}', and it has no worker; start one, or remove them",
                    counted(count, "schedule submits", "schedules submit"),
                    Escaped(&first)
                );
                let problem =
                    Problem::new(Severity::Notice, ProblemKind::Schedule, message).about(&first);
                // Its worker may start together with this service.
                problems.extend(before.contains(&queue).then_some(problem));
                self.deserted.push(queue);
            }
        }
        problems
    }
}
