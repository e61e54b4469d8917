//! Turns the journal of a saga into the entries of its timeline.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use postrider_patterns::{
    operations::ChangeRecord,
    saga::{
        Action, Call, Cause, Effect, FailedAttempts, JournalEntry, Outcome, Progress, SagaInfo,
        SagaStatus, StepId, StepStatus,
    },
};
use serde_json::Value;

use super::is_held;
use crate::format::{self, link};

const MAX_VALUE_CHARS: usize = 2_000;

/// Something that has happened, or that the saga waits for.
#[derive(Default)]
pub(super) struct Entry {
    /// Identifies the entry when the page is refreshed.
    pub(super) key: String,
    /// `Step 2` or `Undo 2`. Empty for the start, the pivot and the end.
    pub(super) label: String,
    pub(super) title: String,
    pub(super) badge: &'static str,
    pub(super) tone: &'static str,
    pub(super) at: Option<DateTime<Utc>>,
    pub(super) took: Option<String>,
    /// Labelled JSON, such as the input and the result.
    pub(super) values: Vec<(&'static str, String)>,
    pub(super) error: Option<String>,
    pub(super) attempts: Option<FailedAttempts>,
    pub(super) repair: Option<Repair>,
    /// The URL and the ID of its child or task.
    pub(super) started: Option<(String, String)>,
}

/// What an operator can do about a step, with the URL of the form.
pub(super) enum Repair {
    Answer(String),
    Skip(String),
}

impl Entry {
    fn new(title: impl Into<String>, tone: &'static str, at: DateTime<Utc>) -> Self {
        let title = title.into();
        Self { key: title.replace(' ', "-"), title, tone, at: Some(at), ..Self::default() }
    }

    fn with_value(mut self, label: &'static str, value: &Value) -> Self {
        if !value.is_null() {
            self.values.push((label, format::short_json(&value.to_string(), MAX_VALUE_CHARS)));
        }
        self
    }

    fn with_outcome(self, outcome: Option<&Outcome>) -> Self {
        match outcome {
            Some(Ok(value)) => self.with_value("result", value),
            Some(Err(error)) => Self { error: Some(error.to_string()), ..self },
            None => self,
        }
    }

    fn with_call(self, call: &Call) -> Self {
        let (title, input) = match call.as_command() {
            Some((entity, data)) => (format!("{} to {entity}", call.method), data),
            None => (format!("{}.{}", call.service, call.method), &call.params),
        };
        Self { title, ..self }.with_value("input", input)
    }
}

struct Saga<'a> {
    info: &'a SagaInfo,
    progress: &'a Progress,
    /// The work that is in progress.
    effects: Vec<Effect>,
    replies: BTreeMap<StepId, (DateTime<Utc>, &'a Outcome)>,
    attempts: &'a [FailedAttempts],
}

/// Returns the entries in the order in which they began, then the undos that remain.
pub(super) fn entries(
    info: &SagaInfo,
    journal: &[JournalEntry],
    progress: &Progress,
    attempts: &[FailedAttempts],
) -> Vec<Entry> {
    let replies = journal.iter().filter_map(|turn| match &turn.cause {
        Cause::Replied(step, outcome) => Some((*step, (turn.at, outcome))),
        _ => None,
    });
    let saga =
        Saga { info, progress, effects: progress.effects(), replies: replies.collect(), attempts };
    let (mut entries, mut steps) = (Vec::new(), 0..);
    for turn in journal {
        match &turn.cause {
            Cause::Started(input) => {
                entries.push(Entry::new("Started", "none", turn.at).with_value("input", input));
            }
            Cause::Undone(step) if turn.is_skipped_undo() => {
                let undo = saga.undo(*step, Some(turn.at));
                entries.extend(undo.map(|it| Entry { badge: "skipped", tone: "warn", ..it }));
            }
            Cause::Undone(step) => entries.extend(saga.undo(*step, Some(turn.at))),
            Cause::Stopped(step, is_undone) => {
                let (badge, tone) = if *is_undone { ("undone", "ok") } else { ("remains", "none") };
                let (key, label) = (format!("recall-{step}"), format!("Undo {step}"));
                entries.push(Entry {
                    key,
                    label,
                    badge,
                    ..Entry::new("cancel the child or task", tone, turn.at)
                });
            }
            _ => {}
        }
        if turn.pivot {
            entries.push(Entry::new("Passed the pivot", "none", turn.at));
        }
        entries.extend(steps.by_ref().take(turn.steps.len()).map(|step| saga.step(step, turn.at)));
        if matches!(turn.end, Some(Err(_))) {
            let title = if turn.cause == Cause::Cancelled { "Cancelled" } else { "Failed" };
            entries.push(Entry::new(title, "bad", turn.at).with_outcome(turn.end.as_ref()));
        }
    }
    let steps = progress.steps.iter().enumerate().rev();
    let remaining = steps.filter(|(_, step)| step.status == StepStatus::Compensating);
    entries.extend(remaining.filter_map(|(step, _)| saga.undo(step, None)));
    entries.extend(info.ended_at.map(|at| match &info.result {
        Some(Ok(value)) => Entry::new("Completed", "ok", at).with_value("result", value),
        _ => Entry::new("Compensated", "none", at),
    }));
    entries
}

/// Inserts the changes of operators by their times.
pub(super) fn add_changes(entries: &mut Vec<Entry>, changes: Vec<ChangeRecord>) {
    for change in changes.into_iter().rev() {
        let position = entries.iter().position(|it| it.at.is_none_or(|at| at > change.at));
        let mut values = vec![("by", change.who)];
        values.extend(change.why.map(|why| ("reason", why)));
        let entry = Entry {
            key: format!("change-{}", change.id),
            label: "Operator".to_owned(),
            values,
            error: change.outcome.and_then(Result::err),
            ..Entry::new(format::change(&change.what), "none", change.at)
        };
        entries.insert(position.unwrap_or(entries.len()), entry);
    }
}

impl Saga<'_> {
    fn step(&self, id: StepId, at: DateTime<Utc>) -> Entry {
        let (step, reply) = (&self.progress.steps[id], self.replies.get(&id));
        let attempts = self.attempts(id, false);
        let is_work = matches!(step.request.action, Action::Call(_) | Action::Run(_));
        let is_task = matches!(step.request.action, Action::Task(_));
        let is_running = step.status == StepStatus::Running;
        let (badge, tone) = match reply {
            Some((_, Ok(_))) => ("done", "ok"),
            Some((_, Err(_))) => ("failed", "bad"),
            None if !is_running => ("dropped", "none"),
            None if is_work => self.in_progress(attempts.is_some()),
            None if is_task && self.has_only_task_failed() => ("task failed", "bad"),
            None => ("waiting", "info"),
        };
        let entry = Entry {
            key: format!("step-{id}"),
            label: format!("Step {id}"),
            badge,
            took: reply.and_then(|(end, _)| (*end - at).to_std().ok()).map(format::duration),
            attempts,
            repair: (is_running && (is_work || (is_task && self.info.status == SagaStatus::Stuck)))
                .then(|| Repair::Answer(self.link("/sagas/answer", id))),
            ..Entry::new("", tone, at)
        };
        let entry = match &step.request.action {
            Action::Call(call) => entry.with_call(call),
            Action::Sleep(until) => {
                Entry { title: format!("sleep until {}", format::time(until)), ..entry }
            }
            action @ (Action::Child(it) | Action::Task(it) | Action::Publish(it)) => {
                let (kind, path) = match action {
                    Action::Child(_) => ("child", "/sagas/show"),
                    Action::Task(_) => ("task", "/tasks/show"),
                    _ => ("publish", ""),
                };
                let started =
                    self.info.started_id(id, action).map(|id| (link(path, &[("id", &id)]), id));

                Entry { title: format!("{kind} {}", it.name), started, ..entry }
                    .with_value("input", &it.data)
            }
            other => Entry { title: other.to_string(), ..entry },
        };
        entry.with_outcome(reply.map(|(_, outcome)| *outcome))
    }

    /// `at` is the end of the undo.
    fn undo(&self, id: StepId, at: Option<DateTime<Utc>>) -> Option<Entry> {
        let request = &self.progress.steps.get(id)?.request;
        let attempts = self.attempts(id, true);
        let has_begun = self.effects.contains(&Effect::Undo(id));
        let (badge, tone) = match at {
            Some(_) => ("undone", "ok"),
            None if has_begun => self.in_progress(attempts.is_some()),
            None => ("waiting", "none"),
        };
        let repair = has_begun.then(|| Repair::Skip(self.link("/sagas/skip", id)));
        let (key, label) = (format!("undo-{id}"), format!("Undo {id}"));
        let entry = Entry { key, label, badge, tone, at, attempts, repair, ..Entry::default() };
        Some(match &request.undo {
            Some(call) => entry.with_call(call),
            None if request.has_local_undo => Entry { title: "local undo".to_owned(), ..entry },
            None => Entry { title: "cancel the child or task".to_owned(), ..entry },
        })
    }

    /// The state does not show which of several tasks has failed.
    fn has_only_task_failed(&self) -> bool {
        let running = self.progress.steps.iter().filter(|it| it.status == StepStatus::Running);
        self.info.has_failed_task()
            && running.filter(|it| matches!(it.request.action, Action::Task(_))).count() == 1
    }

    fn in_progress(&self, has_failed: bool) -> (&'static str, &'static str) {
        match self.info.status {
            _ if self.info.is_paused() => ("paused", "warn"),
            SagaStatus::Stuck if is_held(self.info) => ("held", "bad"),
            SagaStatus::Stuck => ("stuck", "bad"),
            _ if has_failed => ("failing", "warn"),
            _ => ("running", "info"),
        }
    }

    fn attempts(&self, step: StepId, is_undo: bool) -> Option<FailedAttempts> {
        let found =
            self.attempts.binary_search_by_key(&(step, is_undo), |it| (it.step, it.is_undo));
        found.ok().map(|index| self.attempts[index].clone())
    }

    fn link(&self, path: &str, step: StepId) -> String {
        link(path, &[("id", &self.info.id), ("step", &step.to_string())])
    }
}
