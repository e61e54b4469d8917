//! What the commands share that change a selection: times, the progress and the report.

use std::{collections::BTreeMap, fmt, pin::pin};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use postrider::{
    core::Env,
    operations::{
        ChangeRecord, Proposal, RepairOptions, RepairReport, explain, future_time, past_time,
        run_time,
    },
    reexports::{
        chrono::{DateTime, Utc},
        tokio_util::sync::CancellationToken,
    },
};

use super::{
    connection::UsageError,
    consent::{Consent, counted},
    output::printable,
    signals::interrupted,
};
use crate::Result;

/// The IDs that a text names.
const EXAMPLES: usize = 5;

pub(super) type Time = DateTime<Utc>;

pub(super) fn parse_past(text: &str) -> std::result::Result<Time, String> {
    past_time(text, Env::system().timestamp()).map_err(|error| error.message().to_owned())
}

pub(super) fn parse_future(text: &str) -> std::result::Result<Time, String> {
    future_time(text, Env::system().timestamp()).map_err(|error| error.message().to_owned())
}

pub(super) fn parse_run_time(text: &str) -> std::result::Result<Time, String> {
    run_time(text, Env::system().timestamp()).map_err(|error| error.message().to_owned())
}

#[derive(Args, Default, PartialEq)]
pub(super) struct Bulk {
    /// Select without further conditions, in place of an ID
    #[arg(long)]
    all: bool,
    /// Change only this many of the selection, in the order of their IDs
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    first: Option<u32>,
    /// Maximum number of changes a second
    #[arg(long, alias = "per-second", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    #[command(flatten)]
    pub(super) consent: Consent,
}

impl Bulk {
    /// Fails unless the command has either an ID or a selection.
    pub(super) fn check(&self, has_id: bool, has_conditions: bool) -> Result<()> {
        match (has_id, has_conditions || self.all || self.first.is_some()) {
            (true, true) => {
                Err(UsageError("give either an ID or the options of a selection").into())
            }
            (false, false) => {
                Err(UsageError("give an ID, conditions such as --status, or --all").into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn max(&self) -> usize {
        self.first.map_or(usize::MAX, |it| it as usize)
    }

    /// Asks whether to `verb` the selection, and runs `repair` until it ends or is interrupted. `refusing` counts those that
    /// the proposal leaves out, and that the report has as skipped.
    pub(super) async fn run<T>(
        &self,
        verb: &str,
        proposal: Proposal<T>,
        refusing: u64,
        record: Option<&ChangeRecord>,
        repair: impl AsyncFnOnce(T, &RepairOptions) -> postrider::Result<RepairReport>,
    ) -> Result<String> {
        let count = proposal.count;
        let selection = self.consent.confirm(&counted(verb, &proposal), proposal)?;
        // It is drawn only if the standard error is a terminal.
        let style = ProgressStyle::with_template("{wide_bar} {human_pos}/{human_len}")?;
        let bar = ProgressBar::new(count).with_style(style);
        let (shown, stop) = (bar.clone(), CancellationToken::new());
        let mut options = RepairOptions::default()
            .with_stop(stop.clone())
            .with_progress(move |done, _| shown.set_position(done));
        options.per_second = self.rate;
        options.record = record.cloned();
        let signal = interrupted()?;
        let mut repairing = pin!(repair(selection, &options));
        let report = tokio::select! {
            biased;
            report = &mut repairing => report,
            () = signal => {
                stop.cancel();
                repairing.await
            }
        };
        bar.finish_and_clear();
        describe(&report?, count + refusing)
    }
}

/// A repair has gone through its whole selection, and has skipped some.
#[derive(Debug)]
pub(super) struct Incomplete(String);

impl fmt::Display for Incomplete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Incomplete {}

fn examples(ids: &[&str]) -> String {
    let more = if ids.len() > EXAMPLES { ", …" } else { "" };
    format!("{}{more}", ids[..ids.len().min(EXAMPLES)].join(", "))
}

/// Fails unless all were changed.
fn describe(report: &RepairReport, total: u64) -> Result<String> {
    if total == 0 {
        return Ok("0 selected; nothing was changed\n".to_owned());
    }
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for skipped in &report.skipped {
        by_reason.entry(&skipped.reason).or_default().push(&*skipped.id);
    }
    for (reason, ids) in &by_reason {
        crate::print(&format!(
            "{} skipped, because {} ({})\n",
            ids.len(),
            printable(reason),
            printable(&examples(ids))
        ))?;
    }
    let mut text = format!("{} of {total} changed", report.done);
    if report.children > 0 {
        text += &format!(", with {} children", report.children);
    }
    if !report.skipped.is_empty() {
        text += &format!(", {} skipped", report.skipped.len());
    }
    match &report.failure {
        Some(error) => Err(format!("{text}, {} left: {}", report.left, explain(error)).into()),
        None if report.left > 0 => {
            Err(format!("{text}, {} left after the interruption", report.left).into())
        }
        None if report.skipped.is_empty() => Ok(text + "\n"),
        None => Err(Incomplete(text).into()),
    }
}
