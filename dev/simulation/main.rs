//! Runs a service with all patterns under the faults of the testkit's simulation. See the README.

mod advice;
mod backlog;
mod coverage;
mod duties;
mod family;
mod generated;
mod history;
mod messages;
mod mistakes;
mod outcomes;
mod plan;
mod promises;
mod repairs;
mod reports;
mod sagas;
mod scenario;
mod sender;
mod shop;
mod tables;
mod takeover;

use std::{
    env,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use postrider::core::Env;
use postrider_testkit::{
    Simulation,
    simulation::{Fault, Site},
};

use self::{coverage::Coverage, plan::Plan};

const FIXED_SEEDS: Range<u64> = 0..300;
const REPEATED_SEEDS: Range<u64> = 1_000..1_008;

fn simulation() -> Simulation {
    // Most purges find no message in a queue.
    let faults = [Fault::ALL, &[Fault::Purge; 3]].concat();
    Simulation::new().faults(&faults).duration(plan::DURATION)
}

/// Reads `from..to`, or a number of new seeds.
fn seeds(variable: &str, default: Range<u64>) -> Range<u64> {
    let Ok(text) = env::var(variable) else { return default };
    let number = |text: &str| text.parse::<u64>().expect("a number, or two with `..` between them");
    if let Some((from, to)) = text.split_once("..") {
        return number(from)..number(to);
    }
    let first = Env::system().random() >> 24;
    first..first + number(&text)
}

fn check(simulation: &Simulation, seeds: Range<u64>) -> Coverage {
    let coverage = Coverage::default();
    run_seeds(simulation, seeds, async |site| scenario::run(site, Plan::new, &coverage).await);
    coverage
}

/// Runs the seeds on all cores, lists those that fail, and reports the first of them.
fn run_seeds(
    simulation: &Simulation,
    seeds: Range<u64>,
    scenario: impl AsyncFn(Site) + Copy + Sync,
) {
    let next = AtomicU64::new(seeds.start);
    let only = |seed| simulation.clone().seeds(seed..seed + 1);
    if env::var_os("POSTRIDER_SIMULATION_SEED").is_some() {
        return simulation.run(scenario);
    }
    println!("seeds {seeds:?}");
    let work = || {
        let own = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let failures =
            own.take_while(|seed| *seed < seeds.end).flat_map(|seed| only(seed).failures(scenario));
        let list = |(seed, why): &(u64, String)| {
            println!("seed {seed}: {}", why.lines().next().unwrap_or(""));
        };
        failures.inspect(list).min()
    };
    let first = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads.into_iter().filter_map(|thread| thread.join().unwrap()).min()
    });
    if let Some((seed, why)) = first {
        only(seed).run(scenario);
        panic!("seed {seed} has failed only once: {why}");
    }
}

#[test]
fn keeps_the_promises() {
    let seeds = seeds("POSTRIDER_SIMULATION_SEEDS", FIXED_SEEDS);
    let coverage = check(&simulation(), seeds.clone());
    println!("{coverage}");
    if seeds == FIXED_SEEDS && env::var_os("POSTRIDER_SIMULATION_SEED").is_none() {
        assert_eq!(coverage.missing(), [], "these have not met");
    }
}

/// Among all features and faults, a kill and a purge rarely hit the same task with a key.
#[test]
fn duplicates_have_live_twins() {
    let simulation = simulation().faults(&[Fault::Kill, Fault::Purge, Fault::StoreOutage]);
    let coverage = Coverage::default();
    run_seeds(&simulation, seeds("POSTRIDER_SIMULATION_SEEDS", 30..60), async |site| {
        scenario::run(site, Plan::of_twins, &coverage).await;
    });
}

/// Among all faults, claims rarely fail for long enough to be a problem.
#[test]
fn failing_claims_are_reported() {
    let simulation = simulation().faults(&[Fault::FailingClaims]);
    check(&simulation, seeds("POSTRIDER_SIMULATION_SEEDS", 0..12));
}

#[test]
fn seeds_repeat() {
    check(&simulation().twice(), seeds("POSTRIDER_SIMULATION_REPEATS", REPEATED_SEEDS));
}

#[test]
fn the_manual_names_each_promise() {
    let manual = include_str!("../../docs/guarantees.md");
    let names = promises::ALWAYS.map(|it| it.0).into_iter().chain(promises::IN_TIME.map(|it| it.0));
    for name in names.chain(generated::NAMES) {
        assert!(manual.contains(&format!("\n| {name} |")), "{name}");
    }
}
