//! Sagas with programs that a seed writes. Each effect goes into a ledger, which shows whether an outcome is true.
//!
//! The simulation runs them in memory, and the campaigns on real databases.

mod clients;
mod function;
mod handlers;
mod ledger;
mod messages;
mod operator;
mod plan;
mod program;
mod promises;
mod services;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use postrider::{
    prelude::*,
    saga::{Cause, SagaClient, SagaInfo, SagaStatus},
    store::{Item, ItemQuery},
};
use tokio::time::sleep;

use self::{
    ledger::Span,
    operator::Operator,
    promises::{Judge, NO_SILENT_WAIT},
};
pub(crate) use self::{
    ledger::World,
    plan::{DURATION, LONG_DOWNTIME, Plan, Service},
    promises::{Faults, NAMES},
    services::{LEASE, service, supervise},
};

const SECOND: Duration = Duration::from_secs(1);

/// All sagas end within this time after the last downtime.
const MAX_TIME: Duration = Duration::from_secs(1_200);

/// All faults and inputs have ended after this time.
const BUSY_TIME: Duration = Duration::from_secs(120);

/// Long enough for a redriven task to run, and for the lease of a letter to end.
const LAST_WAIT: Duration = Duration::from_secs(15);

/// Runs the plan while the services run. Only an outage of the broker affects `post`. `remote` meets all faults.
pub(crate) async fn run(
    world: &World,
    post: &Postrider,
    remote: &Postrider,
    faults: impl Future<Output = Faults>,
) {
    let (operator, cases) = (Operator { world, post }, &world.plan.cases);
    let ids = cases.iter().map(|case| (case.id.clone(), case.id.clone())).collect();
    let (mut outcomes, faults, ..) = tokio::join!(
        Box::pin(watch(world, &operator, ids)),
        faults,
        join_all(cases.iter().map(|case| Box::pin(clients::drive(world, case, post, remote)))),
        join_all(cases.iter().map(|case| operator.answer_as_planned(case))),
        Box::pin(operator.redrive_as_planned()),
        Box::pin(operator.pause_as_planned()),
        Box::pin(operator.meddle_as_planned()),
        Box::pin(operator.lose_broker_as_planned()),
    );
    world.wait_until(world.plan.last_downtime_ends()).await;
    if world.plan.restarts {
        let restarts = Box::pin(restart(world, &operator, &outcomes)).await;
        outcomes.extend(restarts);
    }
    Box::pin(operator.repair_all()).await;
    sleep(LAST_WAIT).await;
    operator.read_ended_accounts().await;
    report_leftovers(world, post).await;
    operator.read_ended_accounts().await;

    let started_at = world.started_at;
    let holds_results = world.plan.deploy_at.is_some()
        && (!world.plan.hold_time.is_zero() || world.plan.broker_loss_at.is_some());
    let mut ledger = world.ledger();
    let judge =
        Judge { ledger: &ledger, outcomes: &outcomes, faults: &faults, started_at, holds_results };
    let (broken, applied) = (judge.broken(), judge.applied());
    ledger.applied.extend(applied);
    drop(ledger);
    if let Some((promise, why)) = broken.first() {
        panic!("the promise '{promise}' is broken: {why}\nall: {broken:#?}\n{:?}", world.plan);
    }
}

/// By their names in the ledger.
type Outcomes = BTreeMap<String, SagaInfo>;

/// Restarts the sagas that were undone and are still kept, and returns the ends of their restarts.
async fn restart(world: &World, operator: &Operator<'_>, outcomes: &Outcomes) -> Outcomes {
    let sagas = operator.post.saga_client().expect("a store");
    let mut ids = BTreeMap::new();
    let mut senders = Vec::new();
    // A restart repeats only the last run, and the ledger could not tell it from that run.
    let has_one_run = |id: &String| outcomes.get(id).is_some_and(|saga| saga.earlier_runs == 0);
    for case in world.plan.cases.iter().filter(|case| has_one_run(&case.id)) {
        if let Ok(id) = sagas.restart(&case.id).await {
            ids.insert(function::restart_of(&case.id), id);
            senders.push(Box::pin(clients::drive_restart(world, case, operator.post)));
        }
    }
    tokio::join!(watch(world, operator, ids), join_all(senders)).0
}

/// Lets the operator work until the sagas have ended. `ids` has their IDs by their names in the ledger.
async fn watch(world: &World, operator: &Operator<'_>, ids: BTreeMap<String, String>) -> Outcomes {
    let end = world.elapsed().max(world.plan.last_downtime_ends()) + MAX_TIME;
    let (plan, sagas) = (&world.plan, operator.post.saga_client().expect("a store"));
    let (mut outcomes, mut completed) = (BTreeMap::new(), BTreeSet::new());
    for round in 0.. {
        sleep(SECOND).await;
        for saga in sagas.list(Some(SagaStatus::Completed), "", 1_000).await.expect("a store") {
            if saga.name != "account" && completed.insert((saga.id.clone(), saga.started_at)) {
                note_end(world, sagas, &saga).await;
            }
        }
        operator.read_ended_accounts().await;
        for (name, id) in &ids {
            let saga = sagas.status(id).await.expect("a store");
            outcomes.extend(saga.filter(|it| it.status.is_final()).map(|it| (name.clone(), it)));
        }
        let elapsed = world.elapsed();
        if outcomes.len() == ids.len() || elapsed > end {
            break;
        }
        if elapsed >= plan.operator_from && round % 5 == 0 {
            operator.repair_what_is_reported().await;
        }
        if elapsed > BUSY_TIME && plan.last_downtime_ends() > LONG_DOWNTIME {
            world.wait_until(LONG_DOWNTIME).await;
        }
    }
    for name in ids.keys().filter(|name| !outcomes.contains_key(*name)) {
        let mut why = format!("{name} has not ended");
        for saga in sagas.list(None, "", 100).await.expect("a store") {
            why += &format!("\n{:?}", sagas.details(&saga.id).await);
        }
        world.report(NO_SILENT_WAIT, why);
    }
    outcomes
}

async fn note_end(world: &World, sagas: &SagaClient, child: &SagaInfo) {
    let journal = sagas.history(&child.id).await.expect("a store");
    if let (Some(Cause::Started(run)), Some(at)) =
        (journal.first().map(|it| &it.cause), child.ended_at)
    {
        // A slow commit can carry a time from before a deadline.
        let span = Span { earliest: at, latest: Some(world.now()) };
        world.ledger().ends.entry(run["key"].as_str().expect("a key").to_owned()).or_insert(span);
    }
}

async fn report_leftovers(world: &World, post: &Postrider) {
    // The watch of an answered task stays until the lease of a killed worker has ended.
    if leftover(post).await.is_some() {
        sleep(180 * SECOND).await;
    }
    if let Some(item) = leftover(post).await {
        world.report(NO_SILENT_WAIT, format!("the store keeps {item:?}"));
    }
}

async fn leftover(post: &Postrider) -> Option<Item> {
    let (store, mut items) = (post.store().expect("a store"), Vec::new());
    for kind in ["saga", "postrider.saga_mail"] {
        items.extend(store.items(&ItemQuery::new(kind, 10_000)).await.expect("a store"));
    }
    items.into_iter().find(|it| !it.key.starts_with("event/") && !it.key.starts_with("account "))
}
