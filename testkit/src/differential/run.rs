use std::{
    collections::{BTreeMap, HashSet},
    env, fmt,
    io::{self, Write},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use futures_util::future;
use postrider_core::{Env, Result};
use tokio::{runtime::Builder, time};

use super::{
    client::Client,
    executor::{Executor, Summary},
    generate::{self, Features},
    program::Program,
    shrink::shrink,
};
use crate::{
    harness::BrokerHarness,
    lock,
    rabbitmq::{Connect, Release},
    raw::RawLogin,
};

const WORKERS: u64 = 32;

/// Fewer, because a database allows few connections.
const WORKERS_OF_HARNESS: u64 = 12;

/// Take about two minutes.
const PROGRAMS: u64 = 400;

const MAX_FAILURES: usize = 5;

/// RabbitMQ does not confirm settlements, so a busy broker can lag behind the [`PAUSE`]. One program in so
/// many may therefore need the [`LONG_PAUSE`].
const PROGRAMS_PER_RERUN: usize = 20;

const MAX_SHRINK_RUNS: usize = 150;
const SHRINK_TIMEOUT: Duration = Duration::from_secs(90);
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(180);

/// Pause after operations that RabbitMQ does not confirm.
const PAUSE: Duration = Duration::from_millis(15);
/// The same when a failed program runs again.
const LONG_PAUSE: Duration = Duration::from_millis(250);

/// Protocol of the transport to RabbitMQ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// AMQP 0.9.1.
    Amqp091,
    /// AMQP 1.0.
    Amqp10,
}

/// Runs generated programs on RabbitMQ and the in-memory broker and compares the results.
///
/// The default is the same 400 programs each time. `POSTRIDER_DIFFERENTIAL_SEED` runs the program with
/// that seed, or random programs if it is `new`. `POSTRIDER_DIFFERENTIAL_PROGRAMS` sets their number.
///
/// # Panics
///
/// If results differ or RabbitMQ is not available. A program with different results runs once more, with longer
/// pauses for the broker; at most one in twenty may need that.
pub fn run(release: Release, protocol: Protocol, connect: Connect) {
    let name = release.name();
    let login = release.login().unwrap_or_else(|error| panic!("{name}: {error}"));
    compare(name, &Brokers::RabbitMq { login, connect, protocol }, WORKERS, PROGRAMS);
}

/// As [`run`], on the broker of `harness` and by default with this number of `programs`. The programs avoid the cases
/// in which RabbitMQ differs. All results must equal those in memory, except where a capability says otherwise.
///
/// # Panics
///
/// As [`run`]. The harness needs a real clock and [`Fault::ConnectionLoss`](crate::harness::Fault::ConnectionLoss).
pub fn run_on(harness: &dyn BrokerHarness, programs: u64) {
    compare(harness.name(), &Brokers::Harness(harness), WORKERS_OF_HARNESS, programs);
}

fn compare(name: &str, brokers: &Brokers<'_>, workers: u64, programs: u64) {
    let seeds = Seeds::from_env(programs);
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    thread::scope(|scope| {
        for _ in 0..workers.min(seeds.count) {
            scope.spawn(|| {
                let runtime = Builder::new_current_thread().enable_all().build();
                let outcome =
                    runtime.expect("a runtime").block_on(work(brokers, seeds, &next, &totals));
                outcome.unwrap_or_else(|error| panic!("{name}: {error}"));
            });
        }
    });
    let totals = lock(&totals);
    // Unlike `eprintln!`, this is shown for a test that passes too.
    let _ = writeln!(io::stderr(), "{name}, first seed {}: {totals}", seeds.first);
    if let Err(reason) = totals.check() {
        panic!("{name}:\n\n{reason}");
    }
}

#[derive(Debug, Clone, Copy)]
struct Seeds {
    first: u64,
    count: u64,
}

impl Seeds {
    fn from_env(programs: u64) -> Self {
        const SEED: &str = "POSTRIDER_DIFFERENTIAL_SEED";
        const COUNT: &str = "POSTRIDER_DIFFERENTIAL_PROGRAMS";
        let number = |name: &str, text: String| {
            text.parse().unwrap_or_else(|_| panic!("{name} must be a number: {text:?}"))
        };
        let (first, default) = match env::var(SEED) {
            Ok(text) if text == "new" => (Env::system().random() % 1_000_000_000, programs),
            Ok(text) => (number(SEED, text), 1),
            Err(_) => (1, programs),
        };
        Self { first, count: env::var(COUNT).map_or(default, |text| number(COUNT, text)) }
    }
}

#[derive(Debug, Default)]
struct Totals {
    programs: usize,
    deliveries: usize,
    steps: usize,
    /// The first failure of each program that ran again.
    reruns: Vec<String>,
    /// Number of programs in which each difference was ignored.
    ignored: BTreeMap<&'static str, usize>,
    failures: Vec<String>,
}

impl Totals {
    fn check(&self) -> std::result::Result<(), String> {
        let allowed = self.programs.div_ceil(PROGRAMS_PER_RERUN);
        if !self.failures.is_empty() {
            Err(self.failures.join("\n\n"))
        } else if self.reruns.len() > allowed {
            let reruns = self.reruns.join("\n\n");
            Err(format!("more than {allowed} programs passed only with longer pauses:\n\n{reruns}"))
        } else if self.programs == 0 {
            Err("no program ran".to_owned())
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { programs, deliveries, steps, reruns, ignored, .. } = self;
        let reruns = reruns.len();
        write!(
            f,
            "{programs} programs ({reruns} run again), {steps} steps, {deliveries} deliveries; \
             ignored differences: {ignored:?}"
        )
    }
}

async fn work(
    brokers: &Brokers<'_>,
    seeds: Seeds,
    next: &AtomicU64,
    totals: &Mutex<Totals>,
) -> Result<()> {
    let mut worker = Worker::connect(brokers).await?;
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= seeds.count || lock(totals).failures.len() >= MAX_FAILURES {
            break;
        }
        let program = generate::program(seeds.first + number, worker.features());
        worker.check(program, totals).await?;
    }
    worker.close().await;
    Ok(())
}

enum Brokers<'a> {
    RabbitMq { login: RawLogin, connect: Connect, protocol: Protocol },
    Harness(&'a dyn BrokerHarness),
}

impl Brokers<'_> {
    /// The protocol to RabbitMQ, or `None` for another broker.
    const fn protocol(&self) -> Option<Protocol> {
        match self {
            Self::RabbitMq { protocol, .. } => Some(*protocol),
            Self::Harness(_) => None,
        }
    }
}

struct Worker<'a> {
    brokers: &'a Brokers<'a>,
    memory: Client,
    rabbitmq: Client,
}

impl<'a> Worker<'a> {
    async fn connect(brokers: &'a Brokers<'a>) -> Result<Self> {
        let rabbitmq = match brokers {
            Brokers::RabbitMq { login, connect, .. } => Client::rabbitmq(login, *connect).await?,
            Brokers::Harness(harness) => Client::of_harness(*harness).await?,
        };
        Ok(Self { brokers, memory: Client::in_memory().await?, rabbitmq })
    }

    fn features(&self) -> Features {
        let (memory, rabbitmq) = (self.memory.capabilities(), self.rabbitmq.capabilities());
        Features::shared(memory, rabbitmq, self.brokers.protocol())
    }

    async fn close(&self) {
        future::join(self.memory.close(), self.rabbitmq.close()).await;
    }

    async fn run(
        &self,
        program: &Program,
        pause: Duration,
    ) -> std::result::Result<Summary, String> {
        let executor = Executor::new(&self.memory, &self.rabbitmq, self.brokers.protocol(), pause);
        time::timeout(PROGRAM_TIMEOUT, executor.run(program))
            .await
            .unwrap_or_else(|_| Err(format!("timed out after {PROGRAM_TIMEOUT:?}")))
    }

    /// Shrinks programs that fail twice.
    async fn check(&mut self, program: Program, totals: &Mutex<Totals>) -> Result<()> {
        let mut outcome = self.run(&program, PAUSE).await;
        if let Err(failure) = &outcome {
            lock(totals).reruns.push(format!("seed {}: {failure}", program.seed));
            outcome = self.run(&program, LONG_PAUSE).await;
        }
        lock(totals).programs += 1;
        match outcome {
            Ok(summary) => {
                let mut totals = lock(totals);
                totals.steps += program.steps.len();
                totals.deliveries += summary.deliveries;
                for name in summary.ignored.into_iter().collect::<HashSet<_>>() {
                    *totals.ignored.entry(name).or_default() += 1;
                }
            }
            Err(failure) => {
                let (original, seed) = (program.to_string(), program.seed);
                let deadline = self.rabbitmq.env().now() + SHRINK_TIMEOUT;
                let (shortest, failure) =
                    shrink(program, failure, MAX_SHRINK_RUNS, async |program: &Program| {
                        if self.rabbitmq.env().now() > deadline {
                            return None;
                        }
                        self.run(program, LONG_PAUSE / 4).await.err()
                    })
                    .await;
                lock(totals).failures.push(format!(
                    "{shortest}{failure}\n\nTo run it again, set \
                     POSTRIDER_DIFFERENTIAL_SEED={seed}. Before shrinking: {original}"
                ));
                self.close().await;
                *self = Self::connect(self.brokers).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_programs_that_run_again() {
        let check = |programs, reruns| {
            Totals { programs, reruns: vec!["seed 7".to_owned(); reruns], ..Totals::default() }
                .check()
        };
        assert_eq!(check(2 * PROGRAMS_PER_RERUN, 2), Ok(()));
        assert!(check(2 * PROGRAMS_PER_RERUN, 3).unwrap_err().contains("seed 7"));
        assert!(check(0, 0).is_err());
    }
}
