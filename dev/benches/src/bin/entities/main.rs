//! Runs entities, commands and a rebuild, where possible beside cqrs-es. `scripts/contest --entities` starts it.

mod own;
mod services;
mod workloads;

use std::{env, num::NonZero, path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use postrider_benches::{
    arguments::{name, or_all},
    postgres::{describe, with_database},
    process::{machine, once, rival},
    rounds::{Comparison, Metric, Target, in_turns},
};
use tokio::time::timeout;

use crate::workloads::{Result, Run};

const RIVAL: &str = "cqrs-es";
const EARLIER: &str = "the earlier release";
const RATE: &str = "per second";
const MAX_TIME: Duration = Duration::from_secs(900);

#[derive(Parser)]
struct Args {
    /// Default: all.
    workloads: Vec<Workload>,
    /// Default: all.
    #[arg(long)]
    on: Vec<Setting>,
    /// The program `entities-rivals`. Without it, only Postrider runs.
    #[arg(long)]
    rivals: Option<PathBuf>,
    /// This program, built with an earlier release of Postrider.
    #[arg(long)]
    earlier: Option<PathBuf>,
    /// The rebuild has a fifth of them, rounded up.
    #[arg(long, default_value = "5")]
    rounds: NonZero<u8>,
    /// Divides the work of each round. The rebuild then has no limits.
    #[arg(long, default_value = "1")]
    divisor: NonZero<u64>,
    /// Makes one measurement on an empty database, as for a profiler. Before `rebuild`, run the workload `fill`.
    #[arg(long, num_args = 4, value_names = [own::NAME, "WORKLOAD", "URL", "COUNT"])]
    once: Option<Vec<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// One event for each commit, without a load
    Appends,
    /// Entities with 100 events
    Loads,
    /// Load, decide and save, on entities that grow from 10 to 20 events
    Updates,
    /// The same, by all callers on one entity
    UpdatesOfOne,
    /// Updates as commands to a service in the same process
    Commands,
    /// The same, by one caller
    CommandsInTurn,
    /// The same, by all callers to a service in another process
    CommandsElsewhere,
    /// Kept commands of one caller to one entity, until the last has ended
    Line,
    /// Commands by all callers to one entity
    CommandsToOne,
    /// A view from 100,000 and from a million events; fails if that takes over 15 times as long, or twice the memory
    Rebuild,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    /// PostgreSQL on this machine
    Local,
    /// One file
    Sqlite,
}

impl Workload {
    const fn count(self) -> u64 {
        match self {
            Self::Appends => 8_000,
            Self::Loads | Self::Updates | Self::Commands | Self::CommandsElsewhere => 3_000,
            Self::CommandsInTurn => 1_000,
            Self::UpdatesOfOne | Self::CommandsToOne | Self::Line => 320,
            Self::Rebuild => 1_000_000,
        }
    }

    const fn rivals(self) -> &'static [&'static str] {
        match self {
            Self::Appends | Self::Loads | Self::Updates | Self::Commands | Self::CommandsInTurn => {
                &[RIVAL]
            }
            Self::UpdatesOfOne => &[RIVAL, "cqrs-es with backoff"],
            Self::CommandsElsewhere | Self::Line | Self::CommandsToOne | Self::Rebuild => &[],
        }
    }

    const fn target(self) -> Option<Target> {
        match self {
            Self::Appends => Some(Target::at_least(RIVAL, RATE, 2.0)),
            Self::Loads | Self::Commands => Some(Target::at_least(RIVAL, RATE, 1.0)),
            Self::CommandsInTurn => Some(Target::at_least(RIVAL, RATE, 0.5)),
            Self::Updates => Some(Target::at_least(RIVAL, RATE, 1.5)),
            _ => None,
        }
    }

    /// The least ratio to 0.1.6.
    const fn gain(self) -> f64 {
        match self {
            Self::CommandsElsewhere => 1.6,
            Self::Line => 4.0,
            _ => 0.95,
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse();
    if let Some(arguments) = args.once {
        println!("{:?}", own::run(&Run::parse(arguments)?).await?);
        return Ok(());
    }
    println!("{}\n{}\n", machine(), describe().await?);
    // A failure does not discard the remaining measurements.
    let mut failures = Vec::new();
    for &setting in or_all(&args.on) {
        for &workload in or_all(&args.workloads) {
            let race = Race { args: &args, workload, setting };
            let result = match workload {
                Workload::Rebuild => race.compare_sizes().await,
                _ => race.compare().await,
            };
            failures.extend(result.err().map(|error| format!("{}: {error}", race.title())));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ").into()) }
}

struct Race<'a> {
    args: &'a Args,
    workload: Workload,
    setting: Setting,
}

impl Race<'_> {
    fn title(&self) -> String {
        format!("{}, {}", name(&self.workload), name(&self.setting))
    }

    fn count(&self) -> u64 {
        self.workload.count().div_ceil(self.args.divisor.get())
    }

    async fn compare(&self) -> Result {
        let mut contestants = vec![own::NAME];
        if self.args.rivals.is_some() && self.setting == Setting::Local {
            contestants.extend(self.workload.rivals());
        }
        if self.args.earlier.is_some() {
            contestants.push(EARLIER);
        }
        let mut metrics = vec![Metric::new(RATE, 0)];
        if !matches!(
            self.workload,
            Workload::Appends | Workload::Loads | Workload::CommandsElsewhere
        ) {
            metrics.push(Metric::new("runs of the handler for each", 2));
        }
        let mut comparison = Comparison::new(self.title(), metrics, contestants.iter().copied())
            .with_targets(self.workload.target())
            .with_targets([Target::at_least(EARLIER, RATE, self.workload.gain())]);
        for (index, contestant) in in_turns(self.args.rounds.get(), &contestants) {
            comparison.record(index, self.measure(contestant, self.count()).await?);
        }
        println!("{comparison}");
        Ok(())
    }

    async fn compare_sizes(&self) -> Result {
        let metrics = vec![
            Metric::new("events per second", 0),
            Metric::new("seconds", 1),
            Metric::new("peak memory, MiB", 1),
        ];
        let title = format!("{}, {} events", self.title(), self.count());
        let mut comparison = Comparison::new(title, metrics, ["all", "a tenth"]);
        let mut has_grown = false;
        for _ in 0..self.args.rounds.get().div_ceil(5) {
            let small = self.measure(own::NAME, self.count().div_ceil(10)).await?;
            let large = self.measure(own::NAME, self.count()).await?;
            has_grown |= large[1] > small[1] * 15.0 || large[2] >= small[2] * 2.0;
            comparison.record(0, large);
            comparison.record(1, small);
        }
        println!("{comparison}");
        // A small rebuild measures the start of the service, and does not fill the caches.
        if has_grown && self.args.divisor.get() == 1 {
            return Err(
                "ten times the events took over 15 times as long, or twice the memory".into()
            );
        }
        Ok(())
    }

    async fn measure(&self, contestant: &str, count: u64) -> Result<Vec<f64>> {
        let measure = async |url: String| {
            if self.workload == Workload::Rebuild {
                // Another process fills the log, so that its memory does not count.
                self.run(contestant, "fill", &url, count).await?;
            }
            self.run(contestant, &name(&self.workload), &url, count).await
        };
        match self.setting {
            Setting::Local => with_database(async |url| measure(url.to_owned()).await).await,
            Setting::Sqlite => {
                let folder = tempfile::tempdir()?;
                measure(format!("sqlite:{}/bench.db", folder.path().display())).await
            }
        }
    }

    async fn run(
        &self,
        contestant: &str,
        workload: &str,
        url: &str,
        count: u64,
    ) -> Result<Vec<f64>> {
        let mut command = match (contestant, &self.args.earlier, &self.args.rivals) {
            (EARLIER, Some(earlier), _) => once(earlier, own::NAME),
            (own::NAME, ..) | (.., None) => once(env::current_exe()?, own::NAME),
            (.., Some(rivals)) => rival(rivals, contestant),
        };
        command.args([workload, url, &count.to_string()]);
        let output = timeout(MAX_TIME, command.kill_on_drop(true).output()).await??;
        serde_json::from_slice(&output.stdout).map_err(|_| {
            format!("{contestant} has failed: {}", String::from_utf8_lossy(&output.stderr)).into()
        })
    }
}
