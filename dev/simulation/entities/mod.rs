//! Entities with commands, views, projections, snapshots and a cache. A seed writes the program, its next release and its history.

mod account;
mod callers;
mod decisions;
mod instance;
mod operator;
mod plan;
mod projections;
mod promises;
mod service;
mod world;

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::{join, join_all, join4};
use postrider_testkit::simulation::{Simulation, Site};
use tokio::time::sleep;

pub(crate) use self::promises::NAMES;
use self::{operator::Operator, plan::Plan, world::World};
use crate::{
    plan::SECOND,
    repairs::{client, observer},
    seeds::Seeds,
};

/// Derived data must be right within this time after the last fault.
const SETTLING_TIME: Duration = Duration::from_secs(120);

#[test]
fn entities_keep_their_promises() {
    let simulation = Simulation::new().duration(plan::DURATION).max_faults(5);
    Seeds::new(0..60, &[1, 3, 10, 16, 18]).run(&simulation, &promises::SITUATIONS, scenario);
}

async fn scenario(site: Site) {
    let world = Arc::new(World::new(Plan::new(site.seed()), site));
    let site = &world.site;
    for index in 0..world.plan.instances.len() {
        let world = Arc::clone(&world);
        site.processes(&format!("bank{index}"), 1, move |process| {
            service::supervise(Arc::clone(&world), index, process)
        });
    }
    let web = client(&site.client("web").await);
    let operator = Operator::new(&world, &site.client("operator").await);
    let is_busy = Cell::new(true);
    let work = async {
        let callers = world.plan.callers.iter().enumerate();
        let callers = callers.map(|(number, caller)| callers::run(&world, &web, number, caller));
        let end = world.wait_until(world.plan.end());
        join4(join_all(callers), operator.act_as_planned(), site.end_faults(), end).await;
        is_busy.set(false);
    };
    let repairs = async {
        while is_busy.get() {
            operator.repair().await;
            sleep(world.plan.operator_pause).await;
        }
    };
    Box::pin(join(work, repairs)).await;

    let post = observer(site);
    let deadline = site.elapsed() + SETTLING_TIME;
    let differences = loop {
        sleep(10 * SECOND).await;
        if operator.repair().await && site.elapsed() < deadline {
            continue;
        }
        let differences = promises::derived_data(&world, &post).await;
        if differences.is_empty() || site.elapsed() >= deadline {
            break differences;
        }
    };
    let mut broken: Vec<_> =
        differences.into_iter().map(|why| (promises::DERIVED_DATA, why)).collect();
    broken.extend(promises::one_command(&world, &post).await);
    broken.append(&mut world.ledger().broken);
    if let Some((promise, why)) = broken.first() {
        panic!("the promise '{promise}' is broken: {why}\nall: {broken:#?}\n{:?}", world.plan);
    }
}
