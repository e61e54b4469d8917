//! Runs stored tasks and sagas beside River, awa, DBOS and apalis. `scripts/contest --durable` starts it.

mod distance;
mod own;
mod two_processes;
mod workloads;

use std::{env, num::NonZero, path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use postrider_benches::{
    arguments::{name, or_all},
    postgres::{connect, describe, with_database},
    process::{machine, once, rival},
    rounds::{Comparison, Metric, in_turns},
};
use tokio::time::timeout;

use crate::workloads::{Result, Run};

const OWN: [&str; 3] = ["stored", "plain", "sagas"];

/// The same with an earlier release.
const EARLIER: [&str; 3] = ["earlier stored", "earlier plain", "earlier sagas"];

/// With the number of workers and the cooldown in milliseconds.
const RIVER: &[&str] = &["River:2000:20", "River:2000:5", "River:200:1"];

/// With the numbers of workers and of claimers.
const AWA: &[&str] = &["awa:2000:1", "awa:2000:2", "awa:200:1"];

/// With the number of connections and the time between polls in milliseconds.
const DBOS: &[&str] = &["DBOS:10:10", "DBOS:10:50", "DBOS:32:10"];

const MAX_TIME: Duration = Duration::from_secs(300);

#[derive(Parser)]
struct Args {
    /// Default: all.
    workloads: Vec<Workload>,
    /// Default: all.
    #[arg(long)]
    on: Vec<Setting>,
    /// The program `durable-rivals`. Without it, only Postrider runs.
    #[arg(long)]
    rivals: Option<PathBuf>,
    /// The program `awa-rival`.
    #[arg(long)]
    awa: Option<PathBuf>,
    /// This program, built with an earlier release of Postrider.
    #[arg(long)]
    earlier: Option<PathBuf>,
    /// `two-processes` has a fifth of them, rounded up.
    #[arg(long, default_value = "5")]
    rounds: NonZero<u8>,
    /// Divides the work of each round.
    #[arg(long, default_value = "1")]
    divisor: NonZero<u64>,
    /// Makes one measurement on an empty database, as for a profiler.
    #[arg(long, num_args = 4, value_names = ["stored|plain|sagas", "WORKLOAD", "URL", "COUNT"])]
    once: Option<Vec<String>>,
    /// For `--once plain two-processes`: the URL of the broker. Default: the database.
    #[arg(long, requires = "once")]
    broker: Option<String>,
    /// For `--once plain two-processes`: the database is behind a pooler.
    #[arg(long, requires = "once")]
    pooled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Tasks that are submitted 1,000 at a time
    Bulk,
    /// Tasks that 64 callers submit one by one
    Singles,
    /// From the submission of one task to its handler
    Latency,
    /// 64 sagas at once, with four local steps
    Sagas,
    /// One such saga at a time
    OneSaga,
    /// 64 sagas at once, with four children
    Children,
    /// One such saga at a time
    OneParent,
    /// 64 sagas at once, with four tasks
    TaskSteps,
    /// From an idle client to an idle worker in another process, for each kind of message
    TwoProcesses,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    /// PostgreSQL on this machine
    Local,
    /// With 2 ms more for each commit
    SlowCommit,
    /// With 1 ms more each way
    Distant,
    /// One file
    Sqlite,
    /// PostgreSQL behind a pooler, only for two-processes
    Pgbouncer,
    /// RabbitMQ as the broker and PostgreSQL as the store, only for two-processes
    Rabbitmq,
}

impl Workload {
    const fn has_sagas(self) -> bool {
        !matches!(self, Self::Bulk | Self::Singles | Self::Latency | Self::TwoProcesses)
    }

    const fn count(self) -> u64 {
        match self {
            Self::Bulk => 20_000,
            Self::Singles => 5_000,
            Self::Latency | Self::OneParent => 50,
            Self::Sagas => 1_000,
            Self::OneSaga | Self::Children | Self::TaskSteps => 256,
            Self::TwoProcesses => 20,
        }
    }

    fn runs_on(self, setting: Setting) -> bool {
        match setting {
            Setting::Local => true,
            Setting::SlowCommit | Setting::Distant => {
                matches!(self, Self::Bulk | Self::Singles | Self::Latency | Self::Sagas)
            }
            Setting::Sqlite => matches!(self, Self::Bulk | Self::Singles | Self::TwoProcesses),
            Setting::Pgbouncer | Setting::Rabbitmq => self == Self::TwoProcesses,
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse();
    if let Some(arguments) = args.once.clone() {
        let run = Run::parse(arguments)?;
        if run.workload == two_processes::timing::WORKLOAD {
            return two_processes::own::run(&run, &args).await;
        }
        println!("{}", own::run(&run).await?);
        return Ok(());
    }
    println!("{}\n{}\n", machine(), describe().await?);
    // A failure does not discard the remaining measurements.
    let mut failures = Vec::new();
    for &setting in or_all(&args.on) {
        for &workload in or_all(&args.workloads).iter().filter(|it| it.runs_on(setting)) {
            let race = Race { args: &args, workload, setting };
            let result = match workload {
                Workload::TwoProcesses => two_processes::compare(&race).await,
                _ => race.compare().await.map(|comparison| println!("{comparison}")),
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

    async fn compare(&self) -> Result<Comparison> {
        let (own, rival) = if self.workload.has_sagas() { (2..3, DBOS) } else { (0..2, RIVER) };
        let mut contestants = OWN[own.clone()].to_vec();
        if self.args.earlier.is_some() {
            contestants.extend(&EARLIER[own]);
        }
        if self.args.rivals.is_some() {
            contestants.push(self.best_of(rival).await?);
            contestants.extend((self.setting == Setting::Sqlite).then_some("apalis"));
        }
        if self.args.awa.is_some() && !self.workload.has_sagas() && self.setting != Setting::Sqlite
        {
            contestants.push(self.best_of(AWA).await?);
        }
        let metric = match self.workload {
            Workload::Latency => Metric::new("median, ms", 1),
            _ => Metric::new("per second", 0),
        };
        let mut comparison =
            Comparison::new(self.title(), vec![metric], contestants.iter().copied());
        if self.args.earlier.is_some() && !self.workload.has_sagas() {
            comparison = comparison.with_pair("plain", "earlier plain");
        }
        for (index, contestant) in in_turns(self.args.rounds.get(), &contestants) {
            comparison.record(index, vec![self.measure(contestant).await?]);
        }
        Ok(comparison)
    }

    async fn best_of(&self, setups: &[&'static str]) -> Result<&'static str> {
        let mut best = (0.0, setups[0]);
        for &setup in setups {
            let figure = self.measure(setup).await?;
            let speed = if self.workload == Workload::Latency { figure.recip() } else { figure };
            if speed > best.0 {
                best = (speed, setup);
            }
        }
        Ok(best.1)
    }

    async fn measure(&self, contestant: &str) -> Result<f64> {
        if self.setting == Setting::Sqlite {
            let folder = tempfile::tempdir()?;
            return self
                .run(contestant, &format!("sqlite:{}/bench.db", folder.path().display()))
                .await;
        }
        with_database(async |url| {
            if self.setting == Setting::SlowCommit {
                let set =
                    format!("alter database {} set", url.rsplit('/').next().unwrap_or_default());
                let sql = format!("{set} commit_delay = 2000; {set} commit_siblings = 0");
                connect(url).await?.batch_execute(&sql).await?;
            }
            let url = if self.setting == Setting::Distant {
                distance::through_proxy(url)?
            } else {
                url.to_owned()
            };
            // Otherwise only the rivals would encrypt.
            self.run(contestant, &format!("{url}?sslmode=disable")).await
        })
        .await
    }

    async fn run(&self, contestant: &str, url: &str) -> Result<f64> {
        let own = contestant.strip_prefix("earlier ");
        let rivals = if AWA.contains(&contestant) { &self.args.awa } else { &self.args.rivals };
        let mut command = match (own.zip(self.args.earlier.as_ref()), rivals) {
            (Some((own, earlier)), _) => once(earlier, own),
            (None, Some(rivals)) if !OWN.contains(&contestant) => rival(rivals, contestant),
            (None, _) => once(env::current_exe()?, contestant),
        };
        // It would take minutes.
        let divisor = self.args.divisor.get() * if contestant == "apalis" { 10 } else { 1 };
        let count = self.workload.count().div_ceil(divisor).to_string();
        command.args([&name(&self.workload), url, &count]);
        let output = timeout(MAX_TIME, command.kill_on_drop(true).output()).await??;
        let figure = String::from_utf8_lossy(&output.stdout).trim().parse();
        figure.map_err(|_| {
            format!("{contestant} has failed: {}", String::from_utf8_lossy(&output.stderr)).into()
        })
    }
}
