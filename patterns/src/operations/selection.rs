//! Applies one repair to each member of a selection.

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use postrider_core::{Error, ErrorKind, Result};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::{ChangeLog, ChangeRecord};
use crate::{error::HandlerError, store::Store};

/// Bounds the memory of a selection.
const MAX_MEMBERS: usize = 1_000_000;
pub(super) const CONCURRENCY: usize = 16;
pub(super) const PAGE: usize = 500;
pub(super) const NO_LONGER_SELECTED: &str =
    "it has changed since it was counted, and no longer matches";

type Progress = dyn Fn(u64, u64) + Send + Sync;

/// Options for repairing a [`SagaSelection`](super::SagaSelection) or a [`TaskSelection`](super::TaskSelection).
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RepairOptions {
    /// The maximum number of repairs a second, at least 1. Default: no limit.
    pub per_second: Option<u32>,
    /// Ends the repair early. The changes in progress are finished. Default: none.
    pub stop: Option<CancellationToken>,
    /// Is added to the [`ChangeLog`] of each saga or task, right after its repair. Default: none.
    pub record: Option<ChangeRecord>,
    progress: Option<Arc<Progress>>,
}

impl RepairOptions {
    /// Sets [`per_second`](Self::per_second).
    #[must_use]
    pub const fn with_rate(mut self, per_second: u32) -> Self {
        self.per_second = Some(per_second);
        self
    }

    /// Sets [`stop`](Self::stop).
    #[must_use]
    pub fn with_stop(mut self, stop: CancellationToken) -> Self {
        self.stop = Some(stop);
        self
    }

    /// Sets [`record`](Self::record).
    #[must_use]
    pub fn with_record(mut self, record: ChangeRecord) -> Self {
        self.record = Some(record);
        self
    }

    /// Sets a function that receives the number of finished members and the total, after each one.
    #[must_use]
    pub fn with_progress(mut self, progress: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        self.progress = Some(Arc::new(progress));
        self
    }

    pub(super) fn without_progress(&self) -> Self {
        Self { progress: None, ..self.clone() }
    }
}

impl fmt::Debug for RepairOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepairOptions")
            .field("per_second", &self.per_second)
            .finish_non_exhaustive()
    }
}

/// The result of repairing a selection.
#[derive(Debug, Default)]
#[non_exhaustive]
#[must_use = "members may have been skipped, or the store may have failed"]
pub struct RepairReport {
    /// The number of changed members.
    pub done: u64,
    /// The number of descendants that were changed [with them](super::SagaSelection::with_children).
    pub children: u64,
    /// The members that were left as they are, because the repair does not apply to them.
    pub skipped: Vec<Skipped>,
    /// The number of members that were not reached because of a stop or a failure. Those with a failure may be changed.
    pub left: u64,
    /// The error of the store that has ended the repair.
    pub failure: Option<Error>,
}

/// A member of a selection that was not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// Its ID.
    pub id: String,
    /// Why, as text for people.
    pub reason: String,
}

pub(super) enum Step {
    /// With a text for the log of changes.
    Done(String),
    Skipped(String),
}

pub(super) fn check_size(members: usize) -> Result<()> {
    if members <= MAX_MEMBERS {
        return Ok(());
    }
    let why = format!(
        "the query selects more than {MAX_MEMBERS} sagas or tasks; narrow it, for example by time"
    );
    Err(Error::new(ErrorKind::Invalid, "select", why))
}

/// Calls `repair` with the position of each ID.
pub(super) async fn apply<F: Future<Output = Result<Step>>>(
    store: &Arc<dyn Store>,
    ids: &[&str],
    options: &RepairOptions,
    repair: impl Fn(usize) -> F,
) -> Result<RepairReport> {
    if options.per_second == Some(0) {
        return Err(Error::new(
            ErrorKind::Invalid,
            "repair",
            "the rate is 0 a second; set at least 1",
        ));
    }
    let stop = options.stop.as_ref().map(CancellationToken::child_token).unwrap_or_default();
    let pace = options.per_second.map(|rate| {
        let mut pace = interval((Duration::from_secs(1) / rate).max(Duration::from_nanos(1)));
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        pace
    });
    let turns = stream::unfold(pace, |mut pace| async move {
        if let Some(pace) = &mut pace {
            pace.tick().await;
        }
        Some(((), pace))
    });
    let (log, repair) = (&ChangeLog::new(store), &repair);
    let recorded = |(index, ())| async move {
        let step = match (repair(index).await, &options.record) {
            (Ok(Step::Done(text)), Some(record)) => {
                log.record_part(record, ids[index], text.clone()).await.map(|()| Step::Done(text))
            }
            (Err(error), _) if is_about_member(&error) => {
                Ok(Step::Skipped(error.message().to_owned()))
            }
            (step, _) => step,
        };
        (index, step)
    };
    let members = turns.take(ids.len()).enumerate().take_until(stop.cancelled());
    let mut steps = pin!(members.map(recorded).buffer_unordered(CONCURRENCY));
    let (mut report, total) = (RepairReport::default(), ids.len() as u64);
    while let Some((index, step)) = steps.next().await {
        match step {
            Ok(Step::Done(_)) => report.done += 1,
            Ok(Step::Skipped(reason)) => {
                report.skipped.push(Skipped { id: ids[index].to_owned(), reason });
            }
            Err(error) => {
                report.failure.get_or_insert(error);
                stop.cancel();
            }
        }
        options.progress.iter().for_each(|it| it(report.done + report.skipped.len() as u64, total));
    }
    report.left = total - report.done - report.skipped.len() as u64;
    Ok(report)
}

fn is_about_member(error: &Error) -> bool {
    use ErrorKind::{Invalid, Mismatch, NotFound, Rejected, Unsupported};
    matches!(error.kind(), Invalid | Mismatch | NotFound | Rejected | Unsupported)
        && !HandlerError::from(error.clone()).is_outage()
}
