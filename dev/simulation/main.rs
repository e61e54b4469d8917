//! Runs a service with all patterns under the faults of the testkit's simulation. See the README.

mod advice;
mod applied;
mod backlog;
mod bank;
mod booking;
mod coverage;
mod duties;
mod entities;
mod family;
mod generated;
mod history;
mod leases;
mod lookups;
mod messages;
mod mistakes;
mod outcomes;
mod plan;
mod promises;
mod repairs;
mod reports;
mod sagas;
mod scenario;
mod seeds;
mod sender;
mod shop;
mod tables;
mod takeover;
mod transfers;
mod waits;

use postrider_testkit::{Simulation, simulation::Fault};

use self::{
    coverage::Coverage,
    plan::Plan,
    seeds::{Seeds, Selection},
};

fn simulation() -> Simulation {
    // Most purges find no message in a queue.
    let faults = [Fault::ALL, &[Fault::Purge; 3]].concat();
    Simulation::new().faults(&faults).duration(plan::DURATION)
}

fn check(
    simulation: &Simulation,
    seeds: &Seeds,
    plan: fn(u64) -> Plan,
    checks: &[&'static str],
) -> Coverage {
    let coverage = Coverage::default();
    seeds.run(simulation, checks, async |site| scenario::run(site, plan, &coverage).await);
    coverage
}

#[test]
fn keeps_the_promises() {
    let seeds = Seeds::new(0..300, &[0, 1, 2, 4, 9, 13, 17, 31, 157]);
    let coverage = check(&simulation(), &seeds, Plan::new, &promises::names());
    println!("{coverage}");
    if seeds.selection() == Selection::Rest {
        assert_eq!(coverage.missing(), [], "these have not met");
    }
}

/// Among all features and faults, a kill and a purge rarely hit the same task with a key.
#[test]
fn duplicates_have_live_twins() {
    let simulation = simulation().faults(&[Fault::Kill, Fault::Purge, Fault::StoreOutage]);
    let checks = ["uniqueness", "live twin", promises::LOST_TWIN];
    check(&simulation, &Seeds::new(220..250, &[31, 137]), Plan::of_twins, &checks);
}

/// Only one fault in eight lasts long enough to be a problem, and it hits one kind of claims. So a seed has many.
#[test]
fn failing_claims_are_reported() {
    let simulation = simulation().faults(&[Fault::FailingClaims]).max_faults(40);
    let kinds = scenario::CLAIMS.map(|(kind, _)| kind);
    check(&simulation, &Seeds::new(0..12, &[0, 1]), Plan::of_claims, &kinds);
}

#[test]
fn seeds_repeat() {
    let seeds = Seeds::new(1_000..1_008, &[1_001]).replaced_by("POSTRIDER_SIMULATION_REPEATS");
    // That promise applies if a fault has hit work.
    check(&simulation().twice(), &seeds, Plan::new, &["work ends"]);
}

#[test]
fn the_manual_names_each_promise() {
    let manual = include_str!("../../docs/guarantees.md");
    for name in promises::names().into_iter().chain(generated::NAMES).chain(entities::NAMES) {
        assert!(manual.contains(&format!("\n| {name} |")), "{name}");
    }
}
