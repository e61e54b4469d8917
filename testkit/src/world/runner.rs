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

use super::{TIMEOUT, World};
use crate::{
    harness::BrokerHarness,
    rabbitmq::{Connect, harnesses},
    runner::THREADS,
    trial,
};

/// Timeout of a test on virtual time, which passes at once while nothing happens.
const VIRTUAL_TIMEOUT: Duration = Duration::from_secs(1_000 * 3_600);

/// Function of a test.
pub type Run = for<'a> fn(&'a World) -> LocalBoxFuture<'a, ()>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Brokers {
    All,
    AllButRabbitMq40,
    Memory,
    MemoryInRealTime,
    RabbitMq,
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

    fn trial<F>(self, broker: &str, run: F) -> Trial
    where
        F: FnOnce(Run) -> Result<(), Failed> + Send + 'static,
    {
        let module = self.module.split_once("::").map(|(_crate, module)| module);
        let name: Vec<_> = [Some(broker), module, Some(self.name)].into_iter().flatten().collect();
        let tags: Vec<_> = broker.split("::").chain(["pattern"]).collect();
        trial::test(name.join("::"), &tags, move |_| run(self.run))
    }

    fn memory_trial(self) -> Option<Trial> {
        match self.brokers {
            Brokers::RabbitMq => None,
            Brokers::MemoryInRealTime => Some(self.trial("memory", run_in_real_time)),
            _ => Some(self.trial("memory", run_on_virtual_time)),
        }
    }

    fn rabbitmq_trial(self, protocol: &str, harness: &Arc<dyn BrokerHarness>) -> Option<Trial> {
        let broker = harness.name();
        let runs = match self.brokers {
            Brokers::All | Brokers::RabbitMq => true,
            Brokers::AllButRabbitMq40 => broker != "rabbitmq-4.0",
            Brokers::Memory | Brokers::MemoryInRealTime => false,
        };
        let harness = Arc::clone(harness);
        let trial = |broker: &str| self.trial(broker, move |run| run_on_rabbitmq(&*harness, run));
        runs.then(|| trial(&format!("{protocol}::{broker}")))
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

fn run_on_rabbitmq(harness: &dyn BrokerHarness, run: Run) -> Result<(), Failed> {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let world = World::with_broker(harness.broker(&[]).await?);
        let test = timeout(harness.time_limit(), run(&world));
        let outcome = AssertUnwindSafe(test).catch_unwind().await;
        let cleaned = clean_up(&world).await;
        match outcome {
            Err(panic) => resume_unwind(panic),
            Ok(Err(_)) => Err(format!("the test took more than {:?}", harness.time_limit()).into()),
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
    let mut arguments = trial::arguments();
    arguments.test_threads.get_or_insert(THREADS);
    let tests = modules.concat();
    let mut trials: Vec<_> = tests.iter().filter_map(|test| test.memory_trial()).collect();
    for (protocol, connect) in transports {
        for harness in harnesses(*connect, None) {
            trials.extend(tests.iter().filter_map(|test| test.rabbitmq_trial(protocol, &harness)));
        }
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}
