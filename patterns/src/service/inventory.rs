//! What a running service consists of, with the latest samples of its queues and stores.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use postrider_core::{Address, Transport};

use super::{
    part::{Phase, RunningPart},
    sampling::{Access, DeadLetterCount, Progress, Sample, Sampler},
    snapshot::{OutboxSnapshot, Problem},
};
use crate::{
    consumer::{ConsumedQueue, Gauge},
    io::SentRoutes,
    message::{Route, RouteKind},
    store::Store,
};

#[derive(Debug)]
pub(super) struct Inventory {
    pub(super) instance: String,
    pub(super) started_at: DateTime<Utc>,
    pub(super) sent: Arc<SentRoutes>,
    pub(super) parts: Vec<PartEntry>,
    pub(super) stores: Vec<StoreEntry>,
    root_keys: Option<Sample<()>>,
    /// The probe of the store of the subjects, unless that is one of `stores`.
    subjects: Option<Sample<bool>>,
}

#[derive(Debug)]
pub(super) struct PartEntry {
    pub(super) name: String,
    pub(super) handles: Vec<Route>,
    pub(super) declares: Vec<String>,
    pub(super) gauges: Vec<Gauge>,
    pub(super) queues: Vec<QueueEntry>,
    /// For projections and sagas.
    pub(super) progress: Option<Sample<Progress>>,
    pub(super) phase: Phase,
}

#[derive(Debug)]
pub(super) struct QueueEntry {
    pub(super) queue: ConsumedQueue,
    /// The loop, for the first of its queues.
    pub(super) gauge: Option<Gauge>,
    pub(super) waiting: Sample<u64>,
    pub(super) dead_letters: Option<Sample<DeadLetterCount>>,
}

#[derive(Debug)]
pub(super) struct StoreEntry {
    /// The names of the parts that need the store.
    pub(super) parts: Vec<String>,
    probe: Sample<bool>,
    pub(super) outbox: Sample<OutboxSnapshot>,
    absent_tenants: Sample<()>,
    clock: Sample<()>,
    duties: Sample<()>,
    jobs: Sample<()>,
    handlers: Sample<()>,
}

impl Inventory {
    /// `stores` are those that no part may know.
    pub(super) fn new(
        service: &str,
        transport: &Arc<dyn Transport>,
        parts: &[RunningPart],
        stores: &[Arc<dyn Store>],
        sampler: &mut Sampler,
    ) -> Self {
        let mut distinct = Vec::new();
        for store in parts.iter().flat_map(|part| &part.stores).chain(stores) {
            if !contains(&distinct, store) {
                distinct.push(Arc::clone(store));
            }
        }
        let store = |store: &Arc<dyn Store>| {
            let users = parts.iter().filter(|part| contains(&part.stores, store));
            let relay =
                users.clone().find_map(|part| Some((part.plan.part.clone(), relay_of(part)?)));
            let probe = sampler.probe(service, store, Access::Write);
            StoreEntry {
                duties: sampler.duties(store, probe.clone()),
                outbox: sampler.outbox(store, relay),
                absent_tenants: sampler.absent_tenants(store),
                clock: sampler.clock(store),
                jobs: sampler.jobs(store, users.clone().flat_map(loops_of).collect()),
                handlers: sampler.handlers(store, users.clone().flat_map(loops_of).collect()),
                parts: users.map(|part| part.plan.part.clone()).collect(),
                probe,
            }
        };
        Self {
            instance: transport.env().new_id().to_string(),
            started_at: transport.env().timestamp(),
            sent: SentRoutes::of(transport),
            stores: distinct.iter().map(store).collect(),
            root_keys: None,
            subjects: None,
            parts: parts.iter().map(|part| PartEntry::new(part, sampler)).collect(),
        }
    }

    /// `parts` and `stores` are those of [`new`](Self::new).
    #[cfg(feature = "sealed")]
    pub(super) fn with_keys(
        mut self,
        service: &str,
        keyring: Option<crate::sealed::Keyring>,
        parts: &[RunningPart],
        stores: &[Arc<dyn Store>],
        sampler: &mut Sampler,
    ) -> Self {
        let Some(keyring) = keyring else { return self };
        let store = keyring.store();
        if !contains(stores, store) && !parts.iter().any(|part| contains(&part.stores, store)) {
            self.subjects = Some(sampler.probe(service, store, Access::ReadKeys));
        }
        self.root_keys = Some(sampler.keys(keyring));
        self
    }

    /// Returns what the samples show.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.root_keys.iter().flat_map(Sample::problems));
        problems.extend(self.subjects.iter().flat_map(Sample::problems));
        for store in &self.stores {
            problems.extend(store.problems());
        }
        for progress in self.parts.iter().flat_map(|part| &part.progress) {
            problems.extend(progress.problems());
        }
        for queue in self.parts.iter().flat_map(|part| &part.queues) {
            problems.extend(queue.waiting.problems());
            problems.extend(queue.dead_letters.iter().flat_map(Sample::problems));
        }
        problems
    }

    pub(super) fn has_closed_store(&self) -> bool {
        let probes = self.stores.iter().map(|store| &store.probe);
        probes.chain(&self.subjects).any(|probe| probe.value() == Some(true))
    }

    /// Returns why a store of this part is unavailable.
    pub(super) fn store_problem(&self, part: &str) -> Option<Problem> {
        let stores = self.stores.iter().filter(|store| store.parts.iter().any(|it| it == part));
        stores.flat_map(|store| store.probe.problems()).next()
    }
}

fn contains(stores: &[Arc<dyn Store>], store: &Arc<dyn Store>) -> bool {
    stores.iter().any(|it| crate::store::is_same(it, store))
}

fn loops_of(part: &RunningPart) -> impl Iterator<Item = (String, Gauge)> {
    part.gauges().into_iter().map(|gauge| (part.plan.part.clone(), gauge))
}

fn relay_of(part: &RunningPart) -> Option<Gauge> {
    part.gauges().into_iter().find(|gauge| is_relay(part.phase, gauge))
}

pub(super) fn is_relay(phase: Phase, gauge: &Gauge) -> bool {
    matches!(phase, Phase::Sagas | Phase::Relays) && &*gauge.queue == "outbox"
}

impl StoreEntry {
    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.probe.problems();
        if let [part] = &self.parts[..] {
            problems.iter_mut().for_each(|problem| problem.part = Some(part.clone()));
        }
        problems.extend(self.outbox.problems());
        problems.extend(self.absent_tenants.problems());
        problems.extend(self.clock.problems());
        problems.extend(self.duties.problems());
        problems.extend(self.jobs.problems());
        problems.extend(self.handlers.problems());
        problems
    }
}

impl PartEntry {
    fn new(part: &RunningPart, sampler: &mut Sampler) -> Self {
        let (name, gauges) = (part.plan.part.clone(), part.gauges());
        let mut queues = Vec::new();
        for gauge in &gauges {
            let consumed = gauge.counters.consumed.get();
            for (index, queue) in consumed.into_iter().flatten().enumerate() {
                let writer = consumed.is_some_and(|all| all.len() == 1).then(|| gauge.clone());
                let dead_letters = queue.dead_letter_queue.as_ref();
                queues.push(QueueEntry {
                    gauge: (index == 0).then(|| gauge.clone()),
                    waiting: sampler.waiting(&name, &queue.name, gauge),
                    dead_letters: dead_letters
                        .map(|it| sampler.dead_letters(&name, &queue.source, it, writer)),
                    queue: queue.clone(),
                });
            }
        }
        let mut handles = part.plan.handles.clone();
        if handles.is_empty() {
            // Sagas that ran before the service have no plan.
            let address = |it: &QueueEntry| Address::queue(it.queue.name.clone());
            handles
                .extend(queues.iter().map(|it| Route::new(RouteKind::Message, "", &address(it))));
        }
        let work = part.started.work().zip(gauges.first());
        let progress = work.map(|(work, gauge)| sampler.progress(&name, work, gauge));
        let (declares, phase) = (part.plan.declarations(), part.phase);
        Self { name, handles, declares, gauges, queues, progress, phase }
    }
}
