use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::LocalBoxFuture};
use libtest_mimic::{Failed, Trial};
use postrider_core::Env;
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use super::{TIMEOUT, World, exceptions::Exceptions};
use crate::{
    harness::{BrokerHarness, Clock, Fault},
    rabbitmq::{Connect, Release, harnesses},
    runner::THREADS,
    trial,
};

/// Timeout of a test on virtual time, which passes at once while nothing happens.
const VIRTUAL_TIMEOUT: Duration = Duration::from_secs(1_000 * 3_600);

/// Real time after which a test in memory is abandoned. A test on a server gets this beyond the limit of its harness,
/// to clean up.
const REAL_TIMEOUT: Duration = Duration::from_secs(180);

/// Function of a test.
pub type Run = for<'a> fn(&'a World) -> LocalBoxFuture<'a, ()>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Brokers {
    All,
    AllButRabbitMq40,
    Memory,
    MemoryInRealTime,
    RabbitMq,
    Servers,
}

/// A test and the brokers that it runs on. [`tests!`](crate::tests) creates it.
#[derive(Debug, Clone, Copy)]
pub struct Test {
    module: &'static str,
    name: &'static str,
    run: Run,
    brokers: Brokers,
}

impl Test {
    /// Runs on all brokers.
    #[must_use]
    pub const fn any_broker(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::All }
    }

    /// Runs on all brokers but RabbitMQ 4.0, which requeues messages at the end of the queue.
    #[must_use]
    pub const fn not_rabbitmq_4_0(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::AllButRabbitMq40 }
    }

    /// Runs in memory, on virtual time.
    #[must_use]
    pub const fn in_memory(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::Memory }
    }

    /// Runs in memory, in real time and with two worker threads.
    #[must_use]
    pub const fn in_real_time(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::MemoryInRealTime }
    }

    /// Runs on RabbitMQ only.
    #[must_use]
    pub const fn on_rabbitmq(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::RabbitMq }
    }

    /// Runs on all brokers that are reached over a network: those with [`Fault::Network`].
    #[must_use]
    pub const fn on_servers(module: &'static str, name: &'static str, run: Run) -> Self {
        Self { module, name, run, brokers: Brokers::Servers }
    }

    fn title(self, broker: &str) -> String {
        let module = self.module.split_once("::").map(|(_crate, module)| module);
        let name: Vec<_> = [Some(broker), module, Some(self.name)].into_iter().flatten().collect();
        name.join("::")
    }

    fn trial<F>(self, broker: &str, limit: Duration, run: F) -> Trial
    where
        F: FnOnce(Run) -> Result<(), Failed> + Send + 'static,
    {
        let tags: Vec<_> = broker.split("::").chain(["pattern"]).collect();
        let title = self.title(broker);
        trial::test(title.clone(), &tags, move |_| {
            trial::with_timeout(&title, limit, move |outcome| outcome.send(run(self.run)))
        })
    }

    fn trial_on(self, broker: &str, harness: &Arc<dyn BrokerHarness>) -> Trial {
        let limit = harness.time_limit().saturating_add(REAL_TIMEOUT);
        let harness = Arc::clone(harness);
        self.trial(broker, limit, move |run| run_on_harness(&*harness, run))
    }

    fn memory_trial(self) -> Option<Trial> {
        match self.brokers {
            Brokers::RabbitMq | Brokers::Servers => None,
            Brokers::MemoryInRealTime => Some(self.trial("memory", REAL_TIMEOUT, run_in_real_time)),
            _ => Some(self.trial("memory", REAL_TIMEOUT, run_on_virtual_time)),
        }
    }

    fn rabbitmq_trial(self, protocol: &str, harness: &Arc<dyn BrokerHarness>) -> Option<Trial> {
        let broker = harness.name();
        let runs = match self.brokers {
            Brokers::All | Brokers::RabbitMq | Brokers::Servers => true,
            Brokers::AllButRabbitMq40 => broker != "rabbitmq-4.0",
            Brokers::Memory | Brokers::MemoryInRealTime => false,
        };
        runs.then(|| self.trial_on(&format!("{protocol}::{broker}"), harness))
    }

    fn harness_trial(
        self,
        harness: &Arc<dyn BrokerHarness>,
        exceptions: &Exceptions<'_>,
    ) -> Option<Trial> {
        let broker = harness.name();
        let missing = match self.brokers {
            Brokers::Memory | Brokers::MemoryInRealTime | Brokers::RabbitMq => return None,
            Brokers::Servers if !harness.faults().contains(&Fault::Network) => Some("a network"),
            _ => exceptions.need_of(self.module, self.name),
        };
        Some(match missing {
            Some(need) => {
                trial::skipped(self.title(broker), &[broker, "pattern"], format!("needs {need}"))
            }
            None => self.trial_on(broker, harness),
        })
    }
}

/// Declares `TESTS`, the tests of a module. Each group starts with a constructor of
/// [`Test`](crate::world::Test).
#[macro_export]
macro_rules! tests {
    ($($brokers:ident: $($name:ident),+ $(,)?;)+) => {
        pub(crate) const TESTS: &[$crate::world::Test] = &[$($(
            $crate::world::Test::$brokers(module_path!(), stringify!($name), |world| {
                Box::pin($name(world))
            }),
        )+)+];
    };
}

fn run_on_virtual_time(run: Run) -> Result<(), Failed> {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(async {
        let ended = timeout(VIRTUAL_TIMEOUT, run(&World::in_memory())).await;
        ended.map_err(|_| Failed::from("the test waits for something that does not happen"))
    })
}

fn run_in_real_time(run: Run) -> Result<(), Failed> {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(run(&World::with_env(Env::system())));
    Ok(())
}

fn run_on_harness(harness: &dyn BrokerHarness, run: Run) -> Result<(), Failed> {
    let (runtime, limit) = match harness.clock() {
        Clock::Real => {
            let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            (runtime, harness.time_limit())
        }
        Clock::Virtual => {
            let runtime = Builder::new_current_thread().enable_all().start_paused(true).build()?;
            (runtime, VIRTUAL_TIMEOUT)
        }
    };
    runtime.block_on(async {
        let world = World::with_broker(harness.broker(&[]).await?);
        let test = timeout(limit, run(&world));
        let outcome = AssertUnwindSafe(test).catch_unwind().await;
        let cleaned = clean_up(&world).await;
        match outcome {
            Err(panic) => resume_unwind(panic),
            Ok(Err(_)) => Err(format!("the test took more than {limit:?}").into()),
            Ok(Ok(())) => cleaned,
        }
    })
}

/// Deletes durable queues and exchanges, and waits until the broker has closed the connections of the test
/// and deleted their exclusive queues.
async fn clean_up(world: &World) -> Result<(), Failed> {
    let mut left = Vec::new();
    let cleaning = async {
        loop {
            world.broker.delete(&world.prefix).await?;
            left = world.broker.left_over(&world.prefix).await?;
            if left.is_empty() {
                return Ok(());
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let cleaned = timeout(TIMEOUT, cleaning).await;
    cleaned.unwrap_or_else(|_| Err(format!("the broker still has {left:?}").into()))
}

/// Runs tests in memory, and over each of `transports` on all RabbitMQ versions in the environment.
///
/// Test names start with the broker: `memory::calls::…`, `amqp10::rabbitmq-4.3::calls::…`.
#[must_use]
pub fn run(modules: &[&[Test]], transports: &[(&str, Connect)]) -> ExitCode {
    Suite::new(modules).in_memory().on_rabbitmq(transports).run()
}

/// Tests and the brokers that they run on, for a test target with `harness = false`.
///
/// ```no_run
/// # use std::sync::Arc;
/// # use postrider_testkit::{harness::BrokerHarness, world::{Suite, Test}};
/// # const TESTS: &[Test] = &[];
/// # fn my_harness() -> Arc<dyn BrokerHarness> { unreachable!() }
/// fn main() -> std::process::ExitCode {
///     let exceptions = "messaging::tasks::urgent_tasks_run_first needs priorities";
///     Suite::new(&[TESTS]).on(&my_harness(), exceptions).run()
/// }
/// ```
#[derive(Debug)]
#[must_use]
pub struct Suite {
    tests: Vec<Test>,
    trials: Vec<Trial>,
}

impl Suite {
    /// Creates a suite without brokers.
    pub fn new(modules: &[&[Test]]) -> Self {
        Self { tests: modules.concat(), trials: Vec::new() }
    }

    /// Adds the in-memory broker. Test names start with `memory::`.
    pub fn in_memory(mut self) -> Self {
        self.trials.extend(self.tests.iter().filter_map(|test| test.memory_trial()));
        self
    }

    /// Adds each of `transports` on all RabbitMQ versions in the environment. Test names start with the transport and
    /// the version.
    pub fn on_rabbitmq(mut self, transports: &[(&str, Connect)]) -> Self {
        for (protocol, connect) in transports {
            for harness in harnesses(*connect, None) {
                self.add_rabbitmq(protocol, &harness);
            }
        }
        self
    }

    /// As [`on_rabbitmq`](Self::on_rabbitmq), on these versions whatever the environment has. A test fails if its broker does
    /// not run.
    pub fn on_releases(mut self, releases: &[Release], transports: &[(&str, Connect)]) -> Self {
        for (protocol, connect) in transports {
            for release in releases {
                self.add_rabbitmq(protocol, &release.harness(*connect, None));
            }
        }
        self
    }

    fn add_rabbitmq(&mut self, protocol: &str, harness: &Arc<dyn BrokerHarness>) {
        let trial = |test: &Test| test.rabbitmq_trial(protocol, harness);
        self.trials.extend(self.tests.iter().filter_map(trial));
    }

    /// Marks the tests of the brokers that were added so far as ignored, as `#[ignore]` does.
    pub fn ignored(mut self) -> Self {
        self.trials = self.trials.into_iter().map(|trial| trial.with_ignored_flag(true)).collect();
        self
    }

    /// Adds the broker of `harness`, which needs [`Fault::ConnectionLoss`]. Test names start with the name of the
    /// harness. Tests for the in-memory broker or RabbitMQ alone are left out.
    ///
    /// `exceptions` lists the tests that do not apply, one per line: `target::module::test needs what the broker lacks`.
    /// Empty lines and those that start with `#` are skipped. If a line is malformed, or its module has no such test,
    /// the test `exceptions` fails.
    pub fn on(mut self, harness: &Arc<dyn BrokerHarness>, exceptions: &str) -> Self {
        let known: Vec<_> = self.tests.iter().map(|test| (test.module, test.name)).collect();
        match Exceptions::parse(exceptions, &known) {
            Ok(exceptions) => {
                let trial = |test: &Test| test.harness_trial(harness, &exceptions);
                self.trials.extend(self.tests.iter().filter_map(trial));
            }
            Err(reason) => {
                let name = format!("{}::exceptions", harness.name());
                self.trials.push(trial::test(name, &[], |_| Err(reason.into())));
            }
        }
        self
    }

    /// Runs the tests that the command line selects, by default on eight threads.
    #[must_use]
    pub fn run(self) -> ExitCode {
        let mut arguments = trial::arguments();
        arguments.test_threads.get_or_insert(THREADS);
        trial::run(&arguments, self.trials).exit_code()
    }
}
