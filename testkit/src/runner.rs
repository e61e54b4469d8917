//! Runs each behaviour as a test with its own thread, runtime and timeout.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fmt::Display,
    fs, mem,
    panic::AssertUnwindSafe,
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError, RwLock},
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use libtest_mimic::{Arguments, Failed, Trial};
use postrider_core::{Capabilities, Env, Result};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    time,
};

use crate::{
    behaviour::{Behaviour, Exceptions, Need, behaviours},
    context::TestContext,
    harness::{BrokerHarness, Clock, Fault},
    lock,
    trial::{self, panic_text},
};

/// Variable with the number of rounds. The run ends after the first failed round.
const REPEAT: &str = "POSTRIDER_REPEAT";

/// The suite connects once before it counts threads, because a first connection can start permanent ones. This variable
/// skips that connection, which cargo-nextest would repeat for each test.
const ALL_THREADS_END: &str = "POSTRIDER_ALL_THREADS_END";

/// The test that compares the behaviours that do not apply with their list.
const COMPARISON: &str = "matches_list_of_exceptions";

/// More than the processors, since the tests mostly wait.
pub(crate) const THREADS: usize = 8;

/// The name of a thread that lives as long as its harness. Linux keeps 15 bytes of a name.
pub(crate) const HARNESS_THREAD: &str = "test-harness";

const TASK_TIMEOUT: Duration = Duration::from_secs(25);
const THREAD_TIMEOUT: Duration = Duration::from_secs(30);
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(1);

type Leaks = Arc<Mutex<Vec<String>>>;

pub(crate) fn main(harnesses: &[Arc<dyn BrokerHarness>], list: Option<&str>) -> ExitCode {
    let mut arguments = trial::arguments();
    arguments.test_threads.get_or_insert(THREADS);
    let rounds = env::var(REPEAT).ok().filter(|_| !arguments.list);
    let rounds: usize = match rounds.map_or(Ok(1), |rounds| rounds.parse()) {
        Ok(rounds) => rounds,
        Err(error) => {
            eprintln!("{REPEAT} must be a number: {error}");
            return ExitCode::FAILURE;
        }
    };
    for round in 1..=rounds {
        if rounds > 1 {
            eprintln!("round {round} of {rounds}");
        }
        let leaks = Leaks::default();
        let trials = trials(harnesses, list, &arguments, &leaks);
        // Taken after the first connections, which can start threads that never end.
        let before = threads();
        let conclusion = trial::run(&arguments, trials);
        let leaked_threads = leaked_threads(&before);
        let leaked_tasks = mem::take(&mut *lock(&leaks));
        if conclusion.has_failed() {
            return conclusion.exit_code();
        }
        for leak in leaked_threads.iter().chain(&leaked_tasks) {
            eprintln!("still running: {leak}");
        }
        if !(leaked_threads.is_empty() && leaked_tasks.is_empty()) {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Returns the tests of all harnesses, those with broker-wide faults last.
fn trials(
    harnesses: &[Arc<dyn BrokerHarness>],
    list: Option<&str>,
    arguments: &Arguments,
    leaks: &Leaks,
) -> Vec<Trial> {
    let mut trials = Vec::new();
    for harness in harnesses {
        let own = trials_of(harness, list, leaks);
        let runs = !arguments.list && own.iter().any(|(_, it)| !arguments.is_filtered_out(it));
        if runs && env::var_os(ALL_THREADS_END).is_none() {
            // If it fails, so do the tests.
            let _first_connection = capabilities(&**harness);
        }
        trials.extend(own.into_iter().enumerate());
    }
    // By index, so that the harnesses take turns: tests with broker-wide faults block their broker.
    trials.sort_by_key(|(index, (is_broker_wide, _))| (*is_broker_wide, *index));
    trials.into_iter().map(|(_, (_, trial))| trial).collect()
}

/// Returns the name of each thread by ID. Empty on systems without `/proc`.
fn threads() -> BTreeMap<OsString, String> {
    let entries = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    entries
        .map(|entry| {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            (entry.file_name(), name.trim().to_owned())
        })
        .collect()
}

/// Waits for all threads that are not in `before`. Returns those still running after the timeout.
fn leaked_threads(before: &BTreeMap<OsString, String>) -> Vec<String> {
    let deadline = Env::system().now() + THREAD_TIMEOUT;
    loop {
        let mut running = threads();
        running.retain(|id, name| !before.contains_key(id) && name != HARNESS_THREAD);
        if running.is_empty() || Env::system().now() > deadline {
            return running.into_values().map(|name| format!("thread '{name}'")).collect();
        }
        thread::sleep(Duration::from_millis(20));
    }
}

fn unmet(behaviour: &Behaviour, capabilities: &Capabilities, faults: &[Fault]) -> Vec<Need> {
    behaviour.needs().iter().copied().filter(|need| !need.is_met(capabilities, faults)).collect()
}

fn needing(needs: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let needs: Vec<_> = needs.into_iter().map(|need| need.to_string()).collect();
    (!needs.is_empty()).then(|| format!("needs {}", needs.join(", ")))
}

/// Returns each test with whether it causes a broker-wide fault. Names and tags do not depend on the broker, so they can be
/// listed without it.
fn trials_of(
    harness: &Arc<dyn BrokerHarness>,
    list: Option<&str>,
    leaks: &Leaks,
) -> Vec<(bool, Trial)> {
    let (name, faults) = (harness.name(), harness.faults());
    let comparison = list.map(|list| {
        let (harness, list) = (Arc::clone(harness), list.to_owned());
        let title = format!("{name}::{COMPARISON}");
        (false, trial::test(title, &[name], move |_| compare(&*harness, &list)))
    });
    let Ok(exceptions) = Exceptions::parse(list.unwrap_or_default(), name) else {
        return comparison.into_iter().collect();
    };
    let broker_lock = Arc::new(RwLock::new(()));
    let trial = |behaviour: Behaviour| {
        let title = format!("{name}::{}", behaviour.name());
        let caused: Vec<_> = behaviour.faults().map(|fault| format!("fault={fault:?}")).collect();
        let mut tags = vec![name];
        tags.extend(behaviour.faults().any(Fault::is_disruptive).then_some("disruptive"));
        tags.extend(caused.iter().map(String::as_str));
        let listed = exceptions.reason_not_to_run(behaviour.name()).map(ToOwned::to_owned);
        let unsupported = behaviour.faults().filter(|fault| !faults.contains(fault));
        if let Some(reason) = listed.or_else(|| needing(unsupported)) {
            return (false, trial::skipped(title, &tags, reason));
        }
        let (harness, broker_lock, leaks) = (harness.clone(), broker_lock.clone(), leaks.clone());
        let is_broker_wide = behaviour.is_broker_wide();
        let trial = trial::conditional(title, &tags, move |report| {
            let (_exclusive, _shared);
            if is_broker_wide {
                _exclusive = broker_lock.write().unwrap_or_else(PoisonError::into_inner);
            } else {
                _shared = broker_lock.read().unwrap_or_else(PoisonError::into_inner);
            }
            report.restart();
            run_with_timeout(&harness, behaviour, &leaks)
        });
        (is_broker_wide, trial)
    };
    behaviours().into_iter().map(trial).chain(comparison).collect()
}

/// Compares the behaviours that do not apply with their list.
fn compare(harness: &dyn BrokerHarness, list: &str) -> Result<(), Failed> {
    let (exceptions, behaviours) = (Exceptions::parse(list, harness.name())?, behaviours());
    let capabilities = capabilities(harness).map_err(cannot_connect)?;
    let unmet = behaviours.iter().map(|it| (it.name(), unmet(it, &capabilities, harness.faults())));
    let with_section =
        |report| format!("in the section `[{}]` of the list, {report}", harness.name());
    Ok(exceptions.compare(&unmet.collect::<Vec<_>>()).map_err(with_section)?)
}

fn capabilities(harness: &dyn BrokerHarness) -> Result<Capabilities> {
    runtime(harness.clock()).block_on(async {
        let ctx = TestContext::open(harness, harness.broker(&[]).await?).await?;
        let capabilities = ctx.capabilities().clone();
        ctx.clean_up().await?;
        Ok(capabilities)
    })
}

fn cannot_connect(error: impl Display) -> String {
    format!("cannot connect to the broker: {error}")
}

/// Runs a behaviour within the time limit of its harness, and adds the tasks that outlive it to `leaks`.
pub(crate) fn run_with_timeout(
    harness: &Arc<dyn BrokerHarness>,
    behaviour: Behaviour,
    leaks: &Leaks,
) -> Result<Option<String>, Failed> {
    let (name, limit) = (behaviour.name().to_owned(), harness.time_limit());
    let (harness, leaks) = (harness.clone(), leaks.clone());
    trial::with_timeout(&name, limit, move |outcome| {
        let runtime = runtime(harness.clock());
        let name = behaviour.name().to_owned();
        let result = runtime.block_on(run(&*harness, behaviour));
        let passed = result.is_ok();
        outcome.send(result.map_err(Failed::from));
        let alive = runtime.block_on(wait_for_tasks());
        if passed && alive > 0 {
            lock(&leaks).push(format!("{alive} tasks of '{}::{name}'", harness.name()));
        }
        runtime.shutdown_timeout(RUNTIME_TIMEOUT);
    })
}

fn runtime(clock: Clock) -> Runtime {
    let runtime = match clock {
        Clock::Virtual => Builder::new_current_thread().enable_all().start_paused(true).build(),
        Clock::Real => Builder::new_multi_thread().worker_threads(2).enable_all().build(),
    };
    runtime.expect("a Tokio runtime")
}

/// Runs a behaviour and cleans up, also after a failure. Returns the reason if it does not apply.
async fn run(harness: &dyn BrokerHarness, behaviour: Behaviour) -> Result<Option<String>, String> {
    let faults: Vec<_> = behaviour.faults().collect();
    let broker = harness.broker(&faults).await.map_err(cannot_connect)?;
    let ctx = TestContext::open(harness, broker.clone()).await.map_err(cannot_connect)?;
    if let Some(reason) = needing(unmet(&behaviour, ctx.capabilities(), harness.faults())) {
        ctx.clean_up().await.map_err(|error| format!("cleaning up failed: {error}"))?;
        return Ok(Some(reason));
    }
    let outcome = AssertUnwindSafe(behaviour.run(ctx.clone())).catch_unwind().await;
    let mut faults_ended = Ok(());
    for fault in faults.into_iter().filter(|fault| fault.lasts()) {
        faults_ended = faults_ended.and(broker.end(fault).await);
    }
    let cleaned_up = ctx.clean_up().await;
    match outcome {
        Err(panic) => Err(format!("{}\n{}", behaviour.broken_rule(), panic_text(&*panic))),
        Ok(()) => faults_ended
            .and(cleaned_up)
            .map(|()| None)
            .map_err(|error| format!("the test passed, but cleaning up failed: {error}")),
    }
}

/// Waits for the tasks of a behaviour and its transports, since clients can keep timers for a while.
/// Returns the number of tasks still running after the timeout.
async fn wait_for_tasks() -> usize {
    let deadline = Env::system().now() + TASK_TIMEOUT;
    loop {
        let alive = Handle::current().metrics().num_alive_tasks();
        if alive == 0 || Env::system().now() > deadline {
            return alive;
        }
        time::sleep(Duration::from_millis(20)).await;
    }
}

#[cfg(all(test, feature = "mock"))]
mod tests {
    use async_trait::async_trait;
    use futures_util::future;
    use postrider_core::{Error, ErrorKind};

    use super::*;
    use crate::{
        harness::{Connection, ConnectionFaults, TestBroker},
        mock::MockTransport,
    };

    #[derive(Debug)]
    struct MockHarness {
        is_reachable: bool,
        time_limit: Duration,
    }

    #[async_trait]
    impl BrokerHarness for MockHarness {
        fn name(&self) -> &str {
            "mock"
        }

        fn clock(&self) -> Clock {
            Clock::Virtual
        }

        fn faults(&self) -> &[Fault] {
            &[]
        }

        async fn broker(&self, _faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
            if self.is_reachable {
                Ok(Arc::new(MockBroker))
            } else {
                Err(Error::new(ErrorKind::Unavailable, "connect", "no broker"))
            }
        }

        fn time_limit(&self) -> Duration {
            self.time_limit
        }
    }

    struct MockBroker;

    #[async_trait]
    impl TestBroker for MockBroker {
        async fn connect(&self) -> Result<Connection> {
            let mut transport = MockTransport::new();
            transport.expect_env().return_const(Env::system());
            transport.expect_capabilities().return_const(Capabilities::minimal());
            transport.expect_close().returning(|_| Ok(()));
            Ok(Connection::new(Arc::new(transport), Arc::new(Self)))
        }
    }

    #[async_trait]
    impl ConnectionFaults for MockBroker {
        async fn cut(&self) -> Result<()> {
            Ok(())
        }
    }

    async fn passes(_ctx: TestContext) {}

    async fn panics(ctx: TestContext) {
        let rule = "assertion message";
        assert_eq!(ctx.capabilities().priority_levels, 9, "{rule}");
    }

    async fn hangs(_ctx: TestContext) {
        future::pending::<()>().await;
    }

    fn harness(is_reachable: bool, seconds: u64) -> Arc<dyn BrokerHarness> {
        Arc::new(MockHarness { is_reachable, time_limit: Duration::from_secs(seconds) })
    }

    fn failure(behaviour: Behaviour, seconds: u64) -> Option<String> {
        let harness = harness(true, seconds);
        let failed = run_with_timeout(&harness, behaviour, &Leaks::default()).err()?;
        Some(failed.message().unwrap_or_default().to_owned())
    }

    #[test]
    fn reports_panics_and_timeouts() {
        assert_eq!(failure(Behaviour::new(passes, &[]), 60), None);
        let text = failure(Behaviour::new(panics, &[]), 60).expect("a panic is a failure");
        assert!(text.contains("assertion message"), "{text}");
        let text = failure(Behaviour::new(hangs, &[]), 1).expect("a timeout is a failure");
        assert!(text.contains("hangs") && text.contains("1s"), "{text}");
    }

    /// Returns the numbers of passed and failed tests whose names contain `filter`, and the log.
    fn run_filtered(filter: &str, list: Option<&str>) -> (u64, u64, String) {
        run_on(harness(true, 60), filter, list)
    }

    fn run_on(
        harness: Arc<dyn BrokerHarness>,
        filter: &str,
        list: Option<&str>,
    ) -> (u64, u64, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let (logfile, filter) = (Some(log.path().display().to_string()), Some(filter.to_owned()));
        let arguments = Arguments { logfile, filter, ..Default::default() };
        let trials = trials(&[harness], list, &arguments, &Leaks::default());
        let conclusion = libtest_mimic::run(&arguments, trials);
        (conclusion.num_passed, conclusion.num_failed, fs::read_to_string(log.path()).unwrap())
    }

    #[test]
    fn behaviours_fail_if_neither_transport_nor_harness_creates_queues() {
        let (passed, failed, log) = run_filtered("mock::base::keeps_queues_apart", None);
        assert_eq!((passed, failed), (0, 1));
        assert!(log.contains("`create_queue`"), "{log}");
    }

    #[test]
    fn follows_the_list_of_exceptions() {
        let (_, failed, log) = run_filtered(COMPARISON, Some(""));
        assert!(failed == 1 && log.contains("unsupported: needs Topology"), "{log}");
        let (passed, failed, log) = run_filtered("mock", Some("[mock]\nskipped: a mock\n    *"));
        assert!((passed, failed) == (1, 0) && log.contains("not applicable: a mock"), "{log}");
    }

    #[test]
    fn a_missing_broker_fails_the_tests_and_does_not_change_their_list() {
        let listed = |is_reachable| -> Vec<_> {
            let arguments = Arguments { list: true, ..Default::default() };
            let trials = trials(&[harness(is_reachable, 60)], None, &arguments, &Leaks::default());
            trials.iter().map(|trial| format!("[{}] {}", trial.kind(), trial.name())).collect()
        };
        assert_eq!(listed(false), listed(true));
        let (passed, failed, log) = run_on(harness(false, 60), "mock::priority::", None);
        assert!(passed == 0 && failed > 0 && log.contains("cannot connect to the broker"), "{log}");
    }
}
