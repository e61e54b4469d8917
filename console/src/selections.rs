//! Repairs of many sagas or tasks. A confirmation applies to those that its question has counted.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::http::StatusCode;
use postrider_patterns::operations::{
    RepairOptions, RepairReport, SagaRepair, SagaSelection, TaskRepair, TaskSelection, explain,
};
use tokio_util::sync::CancellationToken;

use crate::{
    app::App,
    change::{Change, Done, Question},
    format::{count, link, plural},
    page::Failure,
};

/// Older questions must be asked again.
const MAX_QUESTIONS: usize = 8;
/// The IDs that a report names for each reason.
const EXAMPLES: usize = 3;
/// The IDs that a question lists.
const LISTED: usize = 10;
const FIELD: &str = "selection";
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
pub(crate) struct Selections(Mutex<State>);

#[derive(Default)]
struct State {
    questions: VecDeque<(String, Counted)>,
    running: Vec<Weak<Running>>,
}

impl Running {
    pub(crate) fn finished(&self) -> u64 {
        self.finished.load(Ordering::Relaxed)
    }
}

impl Selections {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn running(&self) -> Vec<Arc<Running>> {
        let running = &mut self.state().running;
        running.retain(|it| it.strong_count() > 0);
        running.iter().filter_map(Weak::upgrade).collect()
    }

    fn take(&self, id: &str) -> Option<Counted> {
        let questions = &mut self.state().questions;
        Some(questions.remove(questions.iter().position(|it| it.0 == id)?)?.1)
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

    fn list_members(&mut self) {
        let (path, ids): (_, Vec<_>) = match &self.work {
            Work::Sagas(selection, _) => ("/sagas/show", selection.ids().take(LISTED).collect()),
            Work::Tasks(selection, _) => ("/tasks/show", selection.ids().take(LISTED).collect()),
        };
        let member = |id: &&str| ((*id).to_owned(), link(path, &[("id", *id)]));
        self.question.members = ids.iter().map(member).collect();
        self.question.unlisted_members = self.total() - ids.len() as u64;
    }
}

/// Asks about the selection that `select` returns for a maximum, and repairs it after the confirmation.
pub(crate) async fn repair<F: Future<Output = Result<Counted, Failure>>>(
    app: &App,
    mut change: Change,
    select: impl FnOnce(usize) -> F,
) -> Result<Done, Failure> {
    let rate = change.number("rate")?;
    if change.is_confirmed() {
        let gone = "Nothing was changed, because this question was answered already or is too old. Select again.";
        let counted = app.selections().take(change.field(FIELD));
        return run(
            app,
            &change,
            counted.ok_or_else(|| Failure::new(StatusCode::CONFLICT, "Too late", gone))?,
            rate,
        )
        .await;
    }
    let first = change.number("first")?;
    let mut counted = select(first.map_or(usize::MAX, |it| it as usize)).await?;
    if counted.total() == 0 {
        return Err(Failure::not_found("Nothing was changed, because nothing matches."));
    }
    let id = app.env().new_id().to_string();
    change.fields = change.fields.iter().cloned().chain([(FIELD.to_owned(), id.clone())]).collect();
    let rate = rate
        .map(|rate| format!(" At most {} a second are changed.", count(u64::from(rate))))
        .unwrap_or_default();
    counted.list_members();
    let question = &mut counted.question;
    question.consequence += &format!("{rate} Only those counted here are changed.");
    question
        .facts
        .extend(first.map(|it| ("Only the first", format!("{}, by ID", count(u64::from(it))))));
    let asked = change.ask(question);
    let questions = &mut app.selections().state().questions;
    questions.push_front((id, counted));
    questions.truncate(MAX_QUESTIONS);
    Err(asked)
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
    app.selections().state().running.push(Arc::downgrade(&running));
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
