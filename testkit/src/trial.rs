//! Tags, timeouts and durations of tests, for all suites with `harness = false`.

use std::{
    any::Any,
    env,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use libtest_mimic::{Arguments, Completion, Conclusion, Failed, FormatSetting, Trial};
use postrider_core::Env;
use tokio::time::Instant;

/// An argument of Rust's own test harness that `libtest_mimic` lacks.
const REPORT_TIME: &str = "--report-time";

const NOT_APPLICABLE: &str = "not_applicable";

fn reports_time() -> bool {
    env::args_os().any(|word| word == REPORT_TIME)
}

/// Reads the command line.
pub(crate) fn arguments() -> Arguments {
    let mut arguments = Arguments::from_iter(env::args_os().filter(|word| word != REPORT_TIME));
    if reports_time() {
        // `Report` prints the line of each test instead.
        arguments.format = Some(FormatSetting::Terse);
    }
    arguments
}

/// Runs or lists tests. A list omits those that do not apply, because cargo-nextest would count them as passed.
pub(crate) fn run(arguments: &Arguments, mut trials: Vec<Trial>) -> Conclusion {
    trials.retain(|trial| !(arguments.list && trial.kind().ends_with(NOT_APPLICABLE)));
    libtest_mimic::run(arguments, trials)
}

/// Creates a test. Its tags stand in brackets before its name.
pub(crate) fn test<F>(name: String, tags: &[&str], run: F) -> Trial
where
    F: FnOnce(&mut Report) -> Result<(), Failed> + Send + 'static,
{
    conditional(name, tags, |report| run(report).map(|()| None))
}

/// As [`test()`]. The test counts as ignored if it returns why it does not apply.
pub(crate) fn conditional<F>(name: String, tags: &[&str], run: F) -> Trial
where
    F: FnOnce(&mut Report) -> Result<Option<String>, Failed> + Send + 'static,
{
    let trial = Trial::ignorable_test(name.clone(), move || {
        let mut report = Report::new(name, "FAILED");
        let reason = run(&mut report)?;
        report.outcome = if reason.is_some() { "not applicable" } else { "ok" };
        let ignored = |reason| Completion::ignored_with(format!("not applicable: {reason}"));
        Ok(reason.map_or(Completion::Completed, ignored))
    });
    trial.with_kind(tags.join(" "))
}

/// Creates a test that counts as ignored, also with `--include-ignored`, and adds the tag `not_applicable`.
pub(crate) fn skipped(name: String, tags: &[&str], reason: String) -> Trial {
    conditional(name, &[tags, &[NOT_APPLICABLE]].concat(), |_| Ok(Some(reason)))
}

/// Runs a test on its own thread, and fails after `limit` of real time.
///
/// Tokio's timeouts would not end a test that blocks its runtime, or that keeps a virtual clock from advancing.
/// The thread of such a test is abandoned.
pub(crate) fn with_timeout<T, F>(name: &str, limit: Duration, run: F) -> Result<T, Failed>
where
    T: Send + 'static,
    F: FnOnce(Outcome<T>) + Send + 'static,
{
    let (sender, receiver) = mpsc::channel();
    let thread = thread::Builder::new().name(name.to_owned()).spawn(|| run(Outcome(sender)))?;
    match receiver.recv_timeout(limit) {
        Ok(outcome) => outcome,
        Err(RecvTimeoutError::Timeout) => Err(format!("'{name}' timed out after {limit:?}").into()),
        Err(RecvTimeoutError::Disconnected) => Err(Failed::from(match thread.join() {
            Ok(()) => format!("'{name}' ended without an outcome"),
            Err(panic) => panic_text(&*panic),
        })),
    }
}

/// Ends a test of [`with_timeout`]. Its thread can go on to clean up, without delaying the next test.
pub(crate) struct Outcome<T>(mpsc::Sender<Result<T, Failed>>);

impl<T> Outcome<T> {
    pub(crate) fn send(self, outcome: Result<T, Failed>) {
        // Fails after a timeout.
        let _ = self.0.send(outcome);
    }
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "panic without a message".to_owned())
}

/// Prints the outcome and duration of a test when dropped, so also after a panic.
pub(crate) struct Report {
    name: String,
    outcome: &'static str,
    start: Instant,
}

impl Report {
    fn new(name: String, outcome: &'static str) -> Self {
        Self { name, outcome, start: Env::system().now() }
    }

    /// Discards the time that the test has waited for others.
    pub(crate) fn restart(&mut self) {
        self.start = Env::system().now();
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if reports_time() {
            let took: Duration = Env::system().now() - self.start;
            println!("test {} ... {} <{:.3}s>", self.name, self.outcome, took.as_secs_f64());
        }
    }
}
