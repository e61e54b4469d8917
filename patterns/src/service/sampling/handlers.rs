//! Finds the schedules and tasks in a store that this release can no longer handle, before they are due.
//!
//! A search reads only a slice of many. It reads all if that shows a problem, or if an earlier release had more handlers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use postrider_core::{Capability, Escaped, Result, Transport};
use tokio::time::sleep;

use super::{Reading, Sample, Sampler, earlier_handlers::EarlierHandlers};
use crate::{
    background::{Backoff, SEARCH_PAUSE_FACTOR},
    consumer::{Defaults, Gauge},
    schedule::visit_schedules,
    service::{
        problems::counted,
        snapshot::{Problem, ProblemKind, Severity},
    },
    store::{Lane, Pages, Store, Tenant},
    work_queue::{Form, visit_waiting},
};

/// Instances of the previous release still write during a deploy. Later, there is rarely anything new.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(15 * 60));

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
    schedules: Pages,
    /// For each worker.
    tasks: Vec<[Pages; 2]>,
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
            schedules: Pages::default(),
            tasks: Vec::new(),
        };
        self.add(|output| async move {
            let (mut backoff, mut has_problems) = (BACKOFF, false);
            let is_scheduler = |(part, _): &(String, Gauge)| part == "scheduler";
            while workers(&search.parts).next().is_some() || search.parts.iter().any(is_scheduler) {
                let start = search.transport.env().now();
                // The probe reports errors of the store.
                let found = search.run(has_problems).await;
                if !found.as_ref().is_ok_and(|problems| problems.is_empty()) {
                    // A repair should show soon.
                    backoff = BACKOFF;
                }
                let mut pause = backoff.next_delay().max(start.elapsed() * SEARCH_PAUSE_FACTOR);
                if let Ok(problems) = found {
                    has_problems = !problems.is_empty();
                    if problems.iter().all(|it| it.severity == Severity::Notice) {
                        pause = pause.max(PAUSE_PER_ITEM * search.items());
                    }
                    output.send_replace(Reading::new((), problems));
                }
                sleep(pause).await;
            }
        })
    }
}

fn lacks_handler(worker: &Gauge, task_type: &str, version: Option<u32>) -> bool {
    worker.counters.demand.handlers.get().is_some_and(|(known, shares_queue)| {
        !known.has(task_type, version) && (known.has_name(task_type) || !shares_queue)
    })
}

/// By the kind of the problem, the part, its queue, and the type with its version.
type Lacking = Cases<(ProblemKind, String, String, (String, Option<u32>))>;

/// With the name of its part, and of its queue without a prefix.
fn workers(parts: &[(String, Gauge)]) -> impl Iterator<Item = (&String, &Gauge, &String)> {
    parts.iter().filter_map(|(part, it)| Some((part, it, it.counters.demand.lane.get()?)))
}

impl Search {
    /// How many schedules and tasks the last search has read.
    fn items(&self) -> u32 {
        let tasks: usize = self.tasks.iter().flatten().map(|it| it.items).sum();
        u32::try_from(self.schedules.items + tasks).unwrap_or(u32::MAX)
    }

    /// Returns the work that lacks a handler, and the schedules for other queues.
    async fn read(&mut self, reads_all: bool) -> Result<(Lacking, Cases<String>)> {
        let (mut lacking, mut elsewhere) = (Cases(BTreeMap::new()), Cases(BTreeMap::new()));
        let mut add = |kind, (part, worker): (&String, &Gauge), task: Form<'_>| {
            if lacks_handler(worker, task.task_type, task.version) {
                let form = (task.task_type.to_owned(), task.version);
                lacking.add((kind, part.clone(), worker.queue.to_string(), form), task.name);
            }
        };
        let Self { store, tenant, parts, schedules, tasks, .. } = self;
        let workers: Vec<_> = workers(parts).collect();
        let schedule = |queue: &str, task: Form<'_>| match workers.iter().find(|it| it.2 == queue) {
            Some(&(part, worker, _)) => add(ProblemKind::Schedule, (part, worker), task),
            None => elsewhere.add(queue.to_owned(), task.name),
        };
        schedules.begin(reads_all);
        visit_schedules(&**store, tenant, schedules, schedule).await?;
        tasks.resize_with(workers.len(), Default::default);
        for (&(part, worker, lane), pages) in workers.iter().zip(tasks) {
            let lane = Lane::new(tenant.clone(), &**lane);
            for it in &mut *pages {
                it.begin(reads_all);
            }
            let is_lacking = |task: Form<'_>| lacks_handler(worker, task.task_type, task.version);
            let task = |task: Form<'_>| add(ProblemKind::Backlog, (part, worker), task);
            visit_waiting(&**store, (&lane, &worker.queue), pages, is_lacking, task).await?;
        }
        Ok((lacking, elsewhere))
    }

    /// Reads a slice, and then all if there is a reason.
    async fn search(&mut self, has_problems: bool) -> Result<(Lacking, Cases<String>)> {
        let mut found = self.read(has_problems).await?;
        if self.schedules.is_complete() && self.tasks.iter().flatten().all(Pages::is_complete) {
            return Ok(found);
        }
        let mut earlier = Vec::new();
        for (_, worker, lane) in workers(&self.parts).collect::<Vec<_>>() {
            let handlers = EarlierHandlers::read(&*self.store, self.tenant.item_key(lane)).await?;
            earlier.push((worker.clone(), handlers));
        }
        let has_dropped_handler = earlier.iter().any(|(worker, handlers)| {
            handlers.any(|name, version| lacks_handler(worker, name, version))
        });
        let mut has_reason = has_dropped_handler || !found.0.0.is_empty();
        for queue in found.1.0.keys() {
            has_reason |= self.deserted_queue(queue).await.is_some();
        }
        if has_reason {
            found = self.read(true).await?;
        }
        let is_clean = has_reason && found.0.0.is_empty();
        for (worker, handlers) in earlier {
            if let Some((own, _)) = worker.counters.demand.handlers.get() {
                let is_unused =
                    |name: &str, version| is_clean && lacks_handler(&worker, name, version);
                // A failed update must not hide the problems that were found. The next search repeats it.
                let _reported_by_the_probe = handlers.update(&*self.store, own, is_unused).await;
            }
        }
        Ok(found)
    }

    async fn run(&mut self, has_problems: bool) -> Result<Vec<Problem>> {
        let (lacking, elsewhere) = self.search(has_problems).await?;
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

    /// Returns the name of a queue in the broker, if it has no consumer.
    async fn deserted_queue(&self, queue: &str) -> Option<String> {
        if !self.transport.capabilities().has(Capability::QueueCounts) {
            return None;
        }
        let queue = Defaults::of(&self.transport).naming.task_queue(queue);
        let info = self.transport.queue_info(&queue).await.ok()?;
        info.is_none_or(|it| it.consumers == 0).then_some(queue)
    }

    /// Only a notice, because workers may be scaled to zero.
    async fn without_worker(&mut self, schedules: Cases<String>) -> Vec<Problem> {
        let (before, mut problems) = (std::mem::take(&mut self.deserted), Vec::new());
        for (queue, (count, first)) in schedules.0 {
            if let Some(queue) = self.deserted_queue(&queue).await {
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
