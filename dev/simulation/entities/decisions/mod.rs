//! A bank with `decide`, `ViewRow` and kept commands. Under steady commands, it is deployed, rolled back and deployed again.

mod bank;
mod callers;
mod plan;
mod promises;
mod tables;
mod world;

use std::{sync::Arc, time::Duration};

use futures_util::future::{join_all, join3};
use postrider_testkit::simulation::{Fault, Simulation, Site};
use tokio::time::sleep;

use self::{
    bank::{Group, Statement},
    plan::Plan,
    world::World,
};
use crate::{plan::SECOND, repairs::client, seeds::Seeds};

/// All work must end within this time after the last fault.
const SETTLING_TIME: Duration = Duration::from_secs(120);

fn simulation() -> Simulation {
    // The plan has its own deploys.
    let mut faults = Fault::ALL.to_vec();
    faults.retain(|fault| {
        !matches!(fault, Fault::Deploy | Fault::Rollback | Fault::Purge | Fault::FailingClaims)
    });
    Simulation::new().faults(&faults).duration(plan::DURATION).max_faults(5)
}

#[test]
fn decisions_keep_their_promises() {
    Seeds::new(0..60, &[1, 6, 10, 13, 18]).run(
        &simulation(),
        &promises::SITUATIONS,
        async |site| {
            scenario(Plan::new(site.seed()), site).await;
        },
    );
}

#[test]
fn decisions_write_their_tables_once() {
    let checks = [tables::RECEIPT, tables::NO_RECEIPT];
    Seeds::new(0..6, &[0]).run(&simulation().with_sqlite(), &checks, async |site| {
        sqlx::raw_sql(tables::TABLES).execute(site.pool()).await.unwrap();
        scenario(Plan { has_tables: true, ..Plan::new(site.seed()) }, site).await;
    });
}

#[test]
fn unordered_commands_break_the_order() {
    let unordered = async |site: Site| {
        scenario(Plan { is_unordered: true, ..Plan::new(site.seed()) }, site).await;
    };
    let simulation = Simulation::new().faults(&[]).duration(plan::DURATION).seeds(2..5);
    let failures = simulation.failures(unordered);
    assert!(failures.iter().any(|(_, why)| why.contains("kept order")), "{failures:?}");
}

async fn scenario(plan: Plan, site: Site) {
    let world = Arc::new(World::new(plan, site));
    let site = &world.site;
    for index in 0..world.plan.instances.len() {
        let world = Arc::clone(&world);
        site.processes(&format!("bank{index}"), 1, move |process| {
            bank::supervise(Arc::clone(&world), index, process)
        });
    }
    let mut senders = Vec::new();
    for index in 0..plan::SENDERS {
        senders.push(client(&site.client(&format!("web{index}")).await));
    }
    let operator = client(&site.client("operator").await);
    let commands = world.plan.commands.iter().enumerate();
    let commands = commands.map(|(number, command)| {
        Box::pin(callers::run(&world, &senders[command.sender], number, command))
    });
    let acts = world.plan.acts.iter().map(|act| Box::pin(callers::act(&world, &operator, act)));
    let end = world.wait_until(world.plan.end());
    let deadline = async {
        end.await;
        site.end_faults().await;
        site.elapsed() + SETTLING_TIME
    };
    let (deadline, ..) = join3(deadline, join_all(commands), join_all(acts)).await;
    while let Some(why) = promises::unfinished_work(&world).await {
        assert!(site.elapsed() < deadline, "work does not end: {why}\n{:?}", world.plan);
        sleep(2 * SECOND).await;
    }
    site.check_rows::<Statement<true>>().await;
    site.check_rows::<Group<true>>().await;
    promises::judge_end(&world).await;
    let broken = world.ledger().broken.clone();
    if let Some((promise, why)) = broken.first() {
        panic!("the promise '{promise}' is broken: {why}\nall: {broken:#?}\n{:?}", world.plan);
    }
}
