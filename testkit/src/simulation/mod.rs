//! Runs whole services under kills, outages and deploys that a seed chooses (feature `patterns`).
//!
//! The services run their real code on virtual time, with a broker in memory, and a store in memory or in SQLite. If the scenario panics, the
//! [`Simulation`] prints the seed, the fewest faults that still cause the failure, and a timeline.
//!
//! # Example: each accepted task runs
//!
//! ```
//! use std::{collections::BTreeSet, sync::{Arc, Mutex}, time::Duration};
//! use postrider::prelude::*;
//! use postrider_testkit::Simulation;
//!
//! #[derive(serde::Serialize, serde::Deserialize, Task)]
//! #[task("mail")]
//! struct Mail(u32);
//!
//! type Sent = Arc<Mutex<BTreeSet<u32>>>;
//!
//! async fn send(sent: State<Sent>, Mail(number): Mail) -> Result<(), HandlerError> {
//!     sent.lock().unwrap().insert(number);
//!     Ok(())
//! }
//!
//! Simulation::new().seeds(0..3).run(async |site| {
//!     let sent = Sent::default();
//!     let state = Arc::clone(&sent);
//!     site.services("mailer", 2, move |process| {
//!         let post = Postrider::new(process.transport());
//!         post.service("mailer").state(Arc::clone(&state)).task(send).start()
//!     }).await;
//!     let post = Postrider::new(site.client("web").await.transport());
//!     let mut accepted = BTreeSet::new();
//!     for number in 0..30 {
//!         accepted.extend(post.submit(&Mail(number)).await.map(|_| number));
//!         tokio::time::sleep(Duration::from_secs(1)).await;
//!     }
//!     site.settle().await;
//!     assert!(accepted.is_subset(&sent.lock().unwrap()));
//! });
//! ```
//!
//! # Repeating a seed
//!
//! A seed repeats exactly if your own code does. Take times and IDs from the [`Env`](postrider_core::Env) of the
//! transport, and iterate over no `HashMap`. Tokio chooses at random in a `select!` without `biased;`, and when a `watch`
//! channel wakes several tasks. With `RUSTFLAGS="--cfg tokio_unstable"`, those choices follow the seed too.

mod capture;
mod fault;
mod inject;
mod link;
mod moments;
mod records;
mod report;
mod rows;
mod sagas;
mod site;
mod store;
mod timeline;
mod transport;

use std::{
    env,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use tokio::{runtime::Builder, time::timeout};

use self::{
    capture::Capture,
    fault::Planned,
    report::{Outcome, Progress},
    timeline::Timeline,
};
pub use self::{
    fault::{Fault, Incident},
    site::{Process, Site},
};

/// The variable that selects one seed, and prints its whole timeline.
const SEED_VARIABLE: &str = "POSTRIDER_SIMULATION_SEED";

/// Runs a scenario once for each seed. See the [module](self) for an example.
///
/// Call it in a plain `#[test]`, because it creates its own runtimes. If the variable `POSTRIDER_SIMULATION_SEED` is set, only
/// that seed runs, and a failure shows every message and commit.
#[derive(Debug, Clone)]
#[must_use = "call run"]
pub struct Simulation {
    seeds: Range<u64>,
    faults: Vec<Fault>,
    max_faults: u32,
    duration: Duration,
    time_limit: Duration,
    runs_twice: bool,
    has_file: bool,
}

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

impl Simulation {
    /// Creates a simulation with the defaults of the other methods.
    pub fn new() -> Self {
        let is_usual = |it: &Fault| !matches!(it, Fault::Purge | Fault::FailingClaims);
        let faults = Fault::ALL.iter().copied().filter(is_usual).collect();
        let duration = Duration::from_secs(30);
        let time_limit = Duration::from_secs(3_600);
        Self {
            seeds: 0..50,
            faults,
            max_faults: 8,
            duration,
            time_limit,
            runs_twice: false,
            has_file: false,
        }
    }

    /// Sets the seeds. Default: `0..50`.
    pub const fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Sets the kinds of faults that a seed chooses from. Default: all but [`Fault::Purge`], which loses accepted messages, and
    /// [`Fault::FailingClaims`].
    pub fn faults(mut self, faults: &[Fault]) -> Self {
        self.faults = faults.to_vec();
        self
    }

    /// Sets the most faults of one seed. Default: 8.
    pub const fn max_faults(mut self, faults: u32) -> Self {
        self.max_faults = faults;
        self
    }

    /// Sets the virtual time in which faults happen, from the start of the scenario. Spread your workload over it.
    /// Default: 30 seconds.
    pub const fn duration(mut self, duration: Duration) -> Self {
        self.duration = duration;
        self
    }

    /// Sets the virtual time that a scenario may take after the faults. Default: one hour.
    pub const fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Keeps the store in a temporary SQLite file, which also takes your own tables; see [`Process::pool`]. Requires the feature
    /// `sqlx09-sqlite`.
    ///
    /// The clock runs in real time while the file is in use. A seed then repeats its faults, but not the order in which threads
    /// answer, so [`twice`](Self::twice) can fail.
    #[cfg(feature = "sqlx09-sqlite")]
    pub const fn with_sqlite(mut self) -> Self {
        self.has_file = true;
        self
    }

    /// Runs each seed twice, and fails it if any message or call of the store differs. That includes each run with a sealed
    /// field, whose keys and nonces never come from the seed.
    pub const fn twice(mut self) -> Self {
        self.runs_twice = true;
        self
    }

    /// Runs `scenario` for each seed, until one fails. It prints its progress every ten seconds.
    ///
    /// # Panics
    ///
    /// With a report, if the scenario or any task panics, or if the scenario exceeds its [time limit](Self::time_limit).
    /// Also inside a Tokio runtime, and if there are no seeds.
    #[track_caller]
    pub fn run(&self, scenario: impl AsyncFn(Site)) {
        let (seeds, is_selected) = self.selected_seeds();
        let mut progress = Progress::new(&seeds);
        for seed in seeds {
            progress.begin(seed);
            let outcome = self.check(seed, is_selected, &scenario);
            if outcome.failure.is_some() {
                let again = |faults: &[Planned]| self.once(seed, faults, true, &scenario);
                panic!("{}", report::of_failure(seed, outcome, is_selected, again));
            }
        }
    }

    /// Runs `scenario` for all seeds, and returns those that fail, each with its message.
    ///
    /// # Panics
    ///
    /// Inside a Tokio runtime, and if there are no seeds.
    #[must_use]
    pub fn failures(&self, scenario: impl AsyncFn(Site)) -> Vec<(u64, String)> {
        let failure = |seed| Some((seed, self.check(seed, false, &scenario).failure?));
        self.selected_seeds().0.filter_map(failure).collect()
    }

    fn selected_seeds(&self) -> (Range<u64>, bool) {
        assert!(!self.seeds.is_empty(), "the simulation has no seeds: {:?}", self.seeds);
        let Ok(text) = env::var(SEED_VARIABLE) else { return (self.seeds.clone(), false) };
        let seed = text.trim().parse().ok().filter(|seed| *seed < u64::MAX);
        let seed: u64 = seed.unwrap_or_else(|| panic!("{SEED_VARIABLE} is no number: '{text}'"));
        (seed..seed + 1, true)
    }

    fn check(&self, seed: u64, is_detailed: bool, scenario: &impl AsyncFn(Site)) -> Outcome {
        let faults = fault::plan(seed, &self.faults, self.max_faults, self.duration);
        let record = records::file_of(seed);
        // With a file, a second run may not fail again.
        let is_detailed = is_detailed || self.runs_twice || self.has_file || record.is_some();
        let mut outcome = self.once(seed, &faults, is_detailed, scenario);
        if self.runs_twice && outcome.failure.is_none() {
            let second = self.once(seed, &faults, true, scenario);
            outcome.failure = outcome.timeline.difference(&second.timeline).or(second.failure);
        }
        if let Some(file) = record {
            outcome.failure =
                records::write_or_compare(file, &outcome.timeline).or(outcome.failure);
        }
        outcome
    }

    fn once(
        &self,
        seed: u64,
        faults: &[Planned],
        is_detailed: bool,
        scenario: &impl AsyncFn(Site),
    ) -> Outcome {
        let is_outside = tokio::runtime::Handle::try_current().is_err();
        assert!(is_outside, "a simulation has its own runtime; use #[test], not #[tokio::test]");
        let mut builder = Builder::new_current_thread();
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        let timeline = Arc::new(runtime.block_on(async { Timeline::new(is_detailed) }));
        let capture = Capture::begin(&timeline);
        let running = async {
            let site = Site::new(seed, self, &timeline).await;
            site.inject(faults);
            let scenario = timeout(self.duration.saturating_add(self.time_limit), scenario(site));
            let ended = timeline.stuck.run_until_cancelled(scenario).await;
            let ended = ended.expect("messages go round without a pause, so time stands still");
            assert!(
                ended.is_ok(),
                "the scenario has not ended {:?} after the faults",
                self.time_limit
            );
        };
        let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(running)));
        // The tasks that the runtime now drops are no part of the history.
        timeline.close();
        let failure = capture.first_panic().or(ended.err().map(|_| "a panic".to_owned()));
        drop((runtime, capture));
        Outcome { failure, faults: faults.to_vec(), timeline }
    }
}

#[cfg(test)]
mod tests;
