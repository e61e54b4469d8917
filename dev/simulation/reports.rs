//! What Postrider reports of the work, read as an operator does.

use std::collections::{BTreeMap, BTreeSet};

use postrider::{
    DeadLetters, TaskInfo, Tasks,
    dead_letters::{DeadLetterFilter, DeadMessage, RedriveOptions},
    saga::{SagaClient, SagaStatus},
    service::Problem,
    store::ItemQuery,
    work_queue::TaskQuery,
};
use postrider_testkit::simulation::{Incident, Site};

use crate::{
    history::{History, REFUSED, Role},
    messages::{JOBS, number_in},
    plan::{Feature, Kind, Plan},
    sender::COMMITTED,
    shop::{EFFECT, PARTITIONS},
};

#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) tasks: BTreeMap<String, TaskInfo>,
    /// With the number of the item, unless it is a tick.
    pub(crate) dead_letters: Vec<(Role, Option<usize>, DeadMessage)>,
    pub(crate) sagas: BTreeMap<usize, SagaStatus>,
    /// The indices of the runs that have committed.
    pub(crate) effects: BTreeSet<usize>,
    /// The numbers of the items that were committed to the outbox.
    pub(crate) committed: BTreeSet<usize>,
    pub(crate) problems: Vec<Problem>,
    pub(crate) incidents: Vec<Incident>,
}

/// Returns the start of the names of a role's queues.
pub(crate) const fn queue_of(role: Role) -> &'static str {
    match role {
        Role::Worker => JOBS,
        Role::Audit => "shop.audit",
        Role::Ledger => "shop.ledger",
        _ => "rpc_shop",
    }
}

fn dead_letter_queues(site: &Site, plan: &Plan) -> Vec<(Role, DeadLetters)> {
    let mut queues = vec![(Role::Worker, JOBS.to_owned())];
    queues
        .extend(plan.has(Feature::Events).then(|| (Role::Audit, queue_of(Role::Audit).to_owned())));
    let partition =
        |number| (Role::Ledger, format!("{}.partition.{number}", queue_of(Role::Ledger)));
    queues.extend((0..PARTITIONS).filter(|_| plan.has(Feature::Ordered)).map(partition));
    queues.into_iter().map(|(role, name)| (role, DeadLetters::of(site.transport(), name))).collect()
}

/// Whether the operator redrives a dead letter after the repair.
pub(crate) fn is_redriven(role: Role, letter: &DeadMessage) -> bool {
    role == Role::Ledger || letter.code() == Some(REFUSED)
}

/// An outage can interrupt it, so the operator repeats it later.
pub(crate) async fn redrive(site: &Site, plan: &Plan) {
    for (role, letters) in dead_letter_queues(site, plan) {
        let filter = DeadLetterFilter::all().matching(move |letter| is_redriven(role, letter));
        let _report = letters.redrive(&filter, RedriveOptions::default()).await;
    }
}

impl Reports {
    /// Call it after the faults.
    pub(crate) async fn read(site: &Site, history: &History) -> Self {
        let mut dead_letters = Vec::new();
        for (role, letters) in dead_letter_queues(site, &history.plan) {
            let all = letters.list(&DeadLetterFilter::all()).await.expect("dead letters");
            dead_letters.extend(all.into_iter().map(|it| (role, number_in(it.message()), it)));
        }
        let (client, mut sagas) = (SagaClient::new(site.store()), BTreeMap::new());
        for item in history.plan.items.iter().filter(|it| it.kind == Kind::Saga) {
            let saga = client.status(&item.number.to_string()).await.expect("a store");
            sagas.extend(saga.map(|saga| (item.number, saga.status)));
        }
        let tasks = Tasks::new(site.store()).list(&TaskQuery::default().with_max(1_000)).await;
        let (effects, committed) = (keys(site, EFFECT).await, keys(site, COMMITTED).await);
        let facts = history.facts();
        Self {
            tasks: tasks
                .expect("tasks")
                .tasks
                .into_iter()
                .map(|it| (it.id.to_string(), it))
                .collect(),
            problems: facts
                .instances
                .values()
                .flat_map(|it| it.monitor.health().problems)
                .collect(),
            incidents: site.incidents(),
            dead_letters,
            sagas,
            effects,
            committed,
        }
    }

    pub(crate) fn dead_letter(&self, number: usize, role: Role) -> Option<&DeadMessage> {
        self.dead_letters.iter().find(|it| (it.0, it.1) == (role, Some(number))).map(|it| &it.2)
    }
}

async fn keys(site: &Site, kind: &str) -> BTreeSet<usize> {
    let items = site.store().items(&ItemQuery::new(kind, usize::MAX)).await.expect("a store");
    items.iter().map(|item| item.key.parse().expect("a number")).collect()
}
