//! Selects the seeds of a test, and runs them.

use std::{env, iter, ops::Range, panic::catch_unwind, sync::Mutex, thread};

use postrider::core::Env;
use postrider_testkit::simulation::{Simulation, Site};

use crate::applied::{Tally, note_if};

const VARIABLE: &str = "POSTRIDER_SIMULATION_SEEDS";

/// The seeds of a test.
#[derive(Debug)]
pub(crate) struct Seeds {
    fixed: Range<u64>,
    quick: &'static [u64],
    /// It can replace the fixed seeds with others.
    variable: Option<&'static str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Quick,
    /// The fixed seeds that are not quick.
    Rest,
    Range(Range<u64>),
    /// The testkit reads this seed from its own variable.
    Single,
}

impl Seeds {
    /// The `quick` ones run by default, and the other `fixed` ones on request.
    pub(crate) const fn new(fixed: Range<u64>, quick: &'static [u64]) -> Self {
        Self { fixed, quick, variable: Some(VARIABLE) }
    }

    /// Reads a range, or a number of new seeds, from another variable.
    pub(crate) const fn replaced_by(mut self, variable: &'static str) -> Self {
        self.variable = Some(variable);
        self
    }

    /// Ignores a range, and a number of new seeds.
    pub(crate) const fn never_replaced(mut self) -> Self {
        self.variable = None;
        self
    }

    pub(crate) fn selection(&self) -> Selection {
        if env::var_os("POSTRIDER_SIMULATION_SEED").is_some() {
            return Selection::Single;
        }
        match self.variable.and_then(|it| env::var(it).ok()).filter(|it| it != "rest") {
            Some(text) => Selection::Range(parse(&text)),
            None if env::var(VARIABLE).is_ok_and(|it| it == "rest") => Selection::Rest,
            None => Selection::Quick,
        }
    }

    /// Fails if a seed fails. With the quick seeds or the rest, it also fails if one of `checks` was never
    /// [noted](crate::applied::note).
    pub(crate) fn run(
        &self,
        simulation: &Simulation,
        checks: &[&'static str],
        scenario: impl AsyncFn(Site) + Copy + Sync,
    ) {
        self.run_selected(&self.selection(), simulation, checks, scenario);
    }

    fn run_selected(
        &self,
        selection: &Selection,
        simulation: &Simulation,
        checks: &[&'static str],
        scenario: impl AsyncFn(Site) + Copy + Sync,
    ) {
        let seeds: Vec<_> = match selection {
            Selection::Quick => self.quick.to_vec(),
            Selection::Rest => self.fixed.clone().filter(|it| !self.quick.contains(it)).collect(),
            Selection::Range(range) => range.clone().collect(),
            Selection::Single => return simulation.run(scenario),
        };
        println!("{} seeds: {selection:?}", seeds.len());
        let tally = run_on_all_cores(simulation, &seeds, checks, scenario);
        print!("{tally}");
        let missing = tally.missing();
        assert!(
            missing.is_empty() || matches!(selection, Selection::Range(_)),
            "{missing:?} applied in none of these seeds. To find others, set {VARIABLE} to `rest` or a range, and pass --nocapture"
        );
    }
}

/// Reads `from..to`, or a number of new seeds.
fn parse(text: &str) -> Range<u64> {
    let number =
        |text: &str| text.parse::<u64>().expect("`rest`, a number, or two with `..` between them");
    if let Some((from, to)) = text.split_once("..") {
        return number(from)..number(to);
    }
    let first = Env::system().random() >> 24;
    first..first + number(text)
}

/// Lists the seeds that fail, and panics with the report of the first.
fn run_on_all_cores(
    simulation: &Simulation,
    seeds: &[u64],
    checks: &[&'static str],
    scenario: impl AsyncFn(Site) + Copy + Sync,
) -> Tally {
    let (waiting, tally) = (Mutex::new(seeds.iter().copied()), Mutex::new(Tally::of(checks)));
    let only = |seed| simulation.clone().seeds(seed..seed + 1);
    let run = |seed| {
        let failure = only(seed).failures(scenario).pop();
        tally.lock().unwrap().add(seed);
        failure.inspect(|(_, why)| println!("seed {seed}: {}", why.lines().next().unwrap_or("")))
    };
    let work = || iter::from_fn(|| waiting.lock().unwrap().next()).filter_map(run).min();
    let first = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads.into_iter().filter_map(|thread| thread.join().unwrap()).min()
    });
    if let Some((seed, why)) = first {
        only(seed).run(scenario);
        panic!("seed {seed} has failed only once: {why}");
    }
    tally.into_inner().unwrap()
}

#[test]
fn only_fixed_seeds_fail_if_a_check_never_applies() {
    let seeds = Seeds::new(0..3, &[1]);
    let passes = |selection| {
        let scenario = async |site: Site| note_if(site.seed() == 1, "one");
        catch_unwind(|| seeds.run_selected(&selection, &Simulation::new(), &["one"], scenario))
            .is_ok()
    };
    // The testkit would run a single seed in place of these.
    if seeds.selection() != Selection::Single {
        let selections = [Selection::Quick, Selection::Rest, Selection::Range(2..4)];
        assert_eq!(selections.map(passes), [true, false, true]);
    }
}
