//! Tags and durations of tests, for all suites with `harness = false`.

use std::{env, time::Duration};

use libtest_mimic::{Arguments, Completion, Failed, FormatSetting, Trial};
use postrider_core::Env;
use tokio::time::Instant;

/// An argument of Rust's own test harness that `libtest_mimic` lacks.
const REPORT_TIME: &str = "--report-time";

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

/// Creates a test. Its tags stand in brackets before its name.
pub(crate) fn test<F>(name: String, tags: &[&str], run: F) -> Trial
where
    F: FnOnce(&mut Report) -> Result<(), Failed> + Send + 'static,
{
    let trial = Trial::test(name.clone(), move || {
        let mut report = Report::new(name, "FAILED");
        run(&mut report)?;
        report.outcome = "ok";
        Ok(())
    });
    trial.with_kind(tags.join(" "))
}

/// Creates a test that counts as ignored, also with `--include-ignored`.
pub(crate) fn not_applicable(name: String, tags: &[&str], mut missing: String) -> Trial {
    missing.insert_str(0, "needs ");
    skipped(name, tags, missing)
}

/// As [`not_applicable`], with any reason.
pub(crate) fn skipped(name: String, tags: &[&str], reason: String) -> Trial {
    let trial = Trial::ignorable_test(name.clone(), move || {
        let _report = Report::new(name, "not applicable");
        Ok(Completion::ignored_with(format!("not applicable: {reason}")))
    });
    trial.with_kind(tags.join(" "))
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
