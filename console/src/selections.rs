//! Repairs of many sagas or tasks. A confirmation applies to those that its question has counted.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::http::StatusCode;
use postrider_core::sync::lock;
use postrider_patterns::operations::{
    Proposal, RepairOptions, RepairReport, SagaRepair, SagaSelection, TaskRepair, TaskSelection,
    explain,
};
use tokio_util::sync::CancellationToken;

use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{count, plural},
    page::Failure,
    questions::agreed,
};

/// The IDs that a report names for each reason.
const EXAMPLES: usize = 3;
/// The checkbox that extends a repair of sagas to their children.
pub(crate) const CHILDREN: &str = "children";
const PROGRESS_PAGE: &str = "/changes";

pub(crate) enum Work {
    Sagas(SagaSelection, SagaRepair),
    Tasks(TaskSelection, TaskRepair),
}

/// A counted selection, and the words for its repair.
pub(crate) struct Counted {
    pub(crate) work: Work,
    /// Such as `Run now`.
    pub(crate) verb: &'static str,
    /// Its facts are the conditions of the selection. The IDs are added when it is asked.
    pub(crate) question: Question,
}

pub(crate) struct Running {
    pub(crate) id: String,
    pub(crate) title: String,
    pub(crate) total: u64,
    pub(crate) stop: CancellationToken,
    finished: AtomicU64,
}

#[derive(Default)]
pub(crate) struct Selections(Mutex<Vec<Weak<Running>>>);

impl Running {
    pub(crate) fn finished(&self) -> u64 {
        self.finished.load(Ordering::Relaxed)
    }
}

impl Selections {
    pub(crate) fn running(&self) -> Vec<Arc<Running>> {
        let mut running = lock(&self.0);
        running.retain(|it| it.strong_count() > 0);
        running.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Counted {
    fn total(&self) -> u64 {
        match &self.work {
            Work::Sagas(selection, _) => selection.ids().len() as u64,
            Work::Tasks(selection, _) => selection.ids().len() as u64,
        }
    }

    fn title(&self) -> String {
        let noun = if matches!(self.work, Work::Sagas(..)) { "saga" } else { "task" };
        format!("{}: {}", self.verb, plural(self.total(), noun))
    }

    fn propose(mut self) -> (Question, Proposal<Self>) {
        let (page, listed) = match &self.work {
            Work::Sagas(selection, _) => ("/sagas/show", Proposal::listing(selection.ids())),
            Work::Tasks(selection, _) => ("/tasks/show", Proposal::listing(selection.ids())),
        };
        self.question.member_page = Some(page);
        (self.question.clone(), listed.of(self))
    }
}

/// Asks about the selection that `select` returns for a maximum, and repairs it after the confirmation.
pub(crate) async fn repair<F: Future<Output = Result<Counted, Failure>>>(
    app: &App,
    change: &Change,
    select: impl FnOnce(usize) -> F,
) -> Result<Done, Failure> {
    let (rate, first) = (change.number("rate")?, change.number("first")?);
    let propose = async {
        let mut counted = select(first.map_or(usize::MAX, |it| it as usize)).await?;
        let rate = rate
            .map(|rate| format!(" At most {} a second are changed.", count(u64::from(rate))))
            .unwrap_or_default();
        let question = &mut counted.question;
        question.consequence += &format!("{rate} Only those counted here are changed.");
        question
            .facts
            .extend(first.map(|it| ("Only the first", format!("{}, by ID", count(u64::from(it))))));
        Ok(counted.propose())
    };
    run(app, change, agreed(app, change, propose).await?, rate).await
}

async fn run(
    app: &App,
    change: &Change,
    mut counted: Counted,
    rate: Option<u32>,
) -> Result<Done, Failure> {
    let with_children = counted.question.option.is_some() && change.field(CHILDREN) == "yes";
    counted.work = match counted.work {
        Work::Sagas(selection, repair) if with_children => {
            Work::Sagas(selection.with_children(), repair)
        }
        work => work,
    };
    let scope = if with_children { ", with children" } else { "" };
    let running = Arc::new(Running {
        id: change.record.id.to_string(),
        title: counted.title() + scope,
        total: counted.total(),
        stop: app.stop_token(),
        finished: AtomicU64::new(0),
    });
    lock(&app.selections().0).push(Arc::downgrade(&running));
    change.progress.get_or_init(|| PROGRESS_PAGE.to_owned());
    let (mut record, shown) = (change.record.clone(), Arc::clone(&running));
    record.what += &format!(" ({}{scope})", counted.verb);
    let mut options = RepairOptions::default()
        .with_record(record)
        .with_stop(running.stop.clone())
        .with_progress(move |finished, _| shown.finished.store(finished, Ordering::Relaxed));
    options.per_second = rate;
    let report = match &counted.work {
        Work::Sagas(selection, repair) => selection.repair(repair, &options).await?,
        Work::Tasks(selection, repair) => selection.repair(repair, &options).await?,
    };
    let text = describe(&running.title, &report);
    match report.failure {
        Some(error) => Err(Failure::unavailable(format!("{text} {}", explain(&error)))),
        None if report.done == 0 => {
            Err(Failure::new(StatusCode::CONFLICT, "Nothing was changed", text))
        }
        None => Ok(Done::new(text, PROGRESS_PAGE)),
    }
}

fn describe(title: &str, report: &RepairReport) -> String {
    let mut text = format!("{title}. {} changed.", count(report.done));
    if report.children > 0 {
        text += &format!(" Children changed: {}.", count(report.children));
    }
    if report.left > 0 {
        text += &format!(" Stopped with {} left.", count(report.left));
    }
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    for skipped in &report.skipped {
        by_reason.entry(&skipped.reason).or_default().push(&*skipped.id);
    }
    for (reason, ids) in by_reason {
        let examples = ids[..ids.len().min(EXAMPLES)].join(", ");
        text += &format!(" {} skipped, such as {examples}: {reason}.", count(ids.len() as u64));
    }
    text
}
