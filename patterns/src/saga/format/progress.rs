use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    journal::{Action, Cause, JournalEntry, NUMBER_MARK, Outcome, StepId, StepRequest},
    patches::UNSETTLED,
    shape::hash,
};
use crate::error::ErrorClass;

/// The state of a saga that follows from its journal, without its function.
///
/// # Example
///
/// ```
/// use postrider::saga::{Effect, JournalEntry, Progress};
///
/// let entry = r#"{"at": 0, "cause": {"started": null}, "steps": [{"action": {"run": "print"}}]}"#;
/// let mut progress = Progress::default();
/// progress.apply(&serde_json::from_str::<JournalEntry>(entry)?);
/// assert_eq!(progress.effects(), [Effect::Execute(0)]);
/// assert!(!progress.is_finished());
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Progress {
    /// The number of entries in the journal.
    pub entries: u64,
    /// All steps, in the order of their numbers.
    pub steps: Vec<StepProgress>,
    /// The number of the first step after the pivot.
    pub pivot: Option<StepId>,
    /// The result of the function, or the reason of the cancellation.
    pub end: Option<Outcome>,
    /// The input of the next run, if the function has asked for one.
    pub continues_with: Option<Value>,
    running: BTreeSet<StepId>,
    /// The running steps that wait for a child, a task or an event. They are not in `running`, because they can be many.
    awaited: BTreeSet<StepId>,
    compensating: BTreeSet<StepId>,
    /// The compensating children and tasks that have not ended yet, with the times of their recalls.
    stopping: BTreeMap<StepId, DateTime<Utc>>,
    /// The compensating children that had succeeded, and have not undone their own steps yet.
    revoking: BTreeSet<StepId>,
    /// Steps with a result that does not show what their task or child has done, or may still do after a redrive.
    unsettled: BTreeSet<StepId>,
    /// The time of the last entry.
    at: DateTime<Utc>,
    /// By the hashes of their names, whether local steps without a key were repeated.
    local_steps: BTreeMap<u64, bool>,
    /// The first repeat of each.
    pub(crate) repeats: Vec<StepId>,
}

/// A step and its status.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct StepProgress {
    /// The step as the function requested it.
    pub request: StepRequest,
    /// The status.
    pub status: StepStatus,
    /// Whether the step has returned a result, so that it was certainly done.
    pub has_succeeded: bool,
    /// The number of the entry that has started it.
    turn: u64,
    pub(crate) started_at: DateTime<Utc>,
    /// Whether its result states that nothing was done.
    pub(crate) was_rejected: bool,
}

/// The status of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StepStatus {
    /// The step has no result yet.
    Running,
    /// The step succeeded, and its effect remains.
    Completed,
    /// The step was rejected, or failed and has no undo.
    Failed,
    /// The step has to be undone.
    Compensating,
    /// The step was undone.
    Compensated,
    /// The saga does not need the step any more, but the step has no undo. Its effect may remain.
    Discarded,
}

/// Work that a saga needs now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Effect {
    /// Execute the step, and pass its result to [`Execution::reply`](crate::saga::Execution::reply).
    Execute(StepId),
    /// Send the undo of the step, and then call [`Execution::undone`](crate::saga::Execution::undone).
    Undo(StepId),
}

impl Progress {
    /// Adds the next entry of the journal.
    pub fn apply(&mut self, entry: &JournalEntry) {
        self.entries += 1;
        self.at = entry.at;
        match &entry.cause {
            Cause::Replied(step, Ok(_)) => self.set_status(*step, StepStatus::Completed),
            Cause::Replied(step, Err(error)) => {
                let is_done_maybe = error.class() != ErrorClass::Rejected;
                self.stop(*step, is_done_maybe, StepStatus::Failed);
                self.steps
                    .get_mut(*step)
                    .into_iter()
                    .for_each(|it| it.was_rejected = !is_done_maybe);
            }
            Cause::Undone(step) => self.set_status(*step, StepStatus::Compensated),
            Cause::Stopped(step, is_undone) => self.set_stopped(*step, *is_undone),
            Cause::Started(_) | Cause::Cancelled => {}
        }
        if let Cause::Replied(step, _) = entry.cause
            && entry.patches.contains(UNSETTLED)
        {
            self.unsettle(step);
        }
        if entry.pivot {
            self.pivot = Some(self.steps.len());
        }
        for request in &entry.steps {
            let running = if request.is_awaited() { &mut self.awaited } else { &mut self.running };
            running.insert(self.steps.len());
            self.note_repeat(request);
            self.steps.push(StepProgress {
                request: request.clone(),
                status: StepStatus::Running,
                has_succeeded: false,
                turn: self.entries,
                started_at: entry.at,
                was_rejected: false,
            });
        }
        entry.dropped.iter().for_each(|step| self.discard(*step));
        if let Some(end) = &entry.end {
            self.finish(end);
            self.continues_with.clone_from(&entry.continues_with);
        }
    }

    fn note_repeat(&mut self, request: &StepRequest) {
        if let Action::Run(name) = &request.action
            && request.key.as_ref().is_none_or(|key| key.starts_with(NUMBER_MARK))
        {
            let known = self.local_steps.entry(hash(name)).and_modify(|is_repeated| {
                if !std::mem::replace(is_repeated, true) {
                    self.repeats.push(self.steps.len());
                }
            });
            known.or_insert(false);
        }
    }

    /// A child undoes its steps at once. A task is recalled before its undo, or when the step is discarded.
    fn unsettle(&mut self, step: StepId) {
        let Some(StepProgress { request, status, .. }) = self.steps.get(step) else { return };
        if matches!(request.action, Action::Child(_)) {
            self.set_status(step, StepStatus::Compensating);
            self.revoking.insert(step);
        } else if *status == StepStatus::Compensating {
            self.stopping.insert(step, self.at);
        }
        self.unsettled.insert(step);
    }

    fn finish(&mut self, end: &Outcome) {
        for step in 0..self.steps.len() {
            if end.is_err() || self.steps[step].status == StepStatus::Running {
                self.discard(step);
            }
        }
        self.end = Some(end.clone());
    }

    fn discard(&mut self, step: StepId) {
        let Some(StepProgress { request, status, .. }) = self.steps.get(step) else { return };
        let is_child = request.is_awaited() && matches!(request.action, Action::Child(_));
        let is_task = request.is_awaited() && matches!(request.action, Action::Task(_));
        let may_act = match status {
            StepStatus::Running => is_child || is_task,
            StepStatus::Completed | StepStatus::Failed => self.unsettled.contains(&step),
            _ => false,
        };
        match status {
            _ if may_act => {
                self.set_status(step, StepStatus::Compensating);
                self.stopping.insert(step, self.at);
            }
            StepStatus::Completed if is_child && !request.has_undo() => {
                self.set_status(step, StepStatus::Compensating);
                self.revoking.insert(step);
            }
            StepStatus::Running | StepStatus::Completed => {
                self.stop(step, true, StepStatus::Discarded);
            }
            _ => {}
        }
    }

    fn set_stopped(&mut self, step: StepId, is_undone: bool) {
        let has_failed = self.unsettled.remove(&step) && self.stopping.contains_key(&step);
        let status = match is_undone {
            true if has_failed => StepStatus::Failed,
            true => StepStatus::Compensated,
            false => StepStatus::Discarded,
        };
        self.stop(step, true, status);
    }

    /// Undoes the step if it may have been done and has an undo. Otherwise sets its final status.
    fn stop(&mut self, step: StepId, is_done_maybe: bool, otherwise: StepStatus) {
        let has_undo = self.steps.get(step).is_some_and(|step| step.request.has_undo());
        let status = if is_done_maybe && has_undo { StepStatus::Compensating } else { otherwise };
        self.set_status(step, status);
    }

    fn set_status(&mut self, id: StepId, status: StepStatus) {
        let Some(step) = self.steps.get_mut(id) else { return };
        step.status = status;
        step.has_succeeded |= status == StepStatus::Completed;
        for steps in [&mut self.running, &mut self.awaited, &mut self.revoking] {
            steps.remove(&id);
        }
        self.stopping.remove(&id);
        if status == StepStatus::Compensating {
            self.compensating.insert(id);
        } else {
            self.compensating.remove(&id);
        }
    }

    /// Returns the work that must be in progress now: all running steps except signals and [awaited](StepRequest::is_awaited)
    /// ones, and one undo, the latest first.
    ///
    /// Start it only after all entries are stored. If the journal is resumed, start it again with the same keys.
    #[must_use]
    pub fn effects(&self) -> Vec<Effect> {
        let is_signal =
            |step: &StepId| matches!(self.steps[*step].request.action, Action::Signal(_));
        let steps = self.running.iter().copied().filter(|step| !is_signal(step));
        let undo =
            self.compensating.last().copied().filter(|step| !self.awaits_cancellation(*step));
        steps.map(Effect::Execute).chain(undo.map(Effect::Undo)).collect()
    }

    /// Returns the children and tasks that must be cancelled now. Pass the end of each to
    /// [`Execution::stopped`](crate::saga::Execution::stopped).
    ///
    /// Running ones are cancelled at once. Children that have succeeded wait for the undos of later steps, and those of one
    /// turn are undone together.
    #[must_use]
    pub fn recalls(&self) -> Vec<StepId> {
        let turn = self.compensating.last().map(|step| self.steps[*step].turn);
        let latest = self.compensating.iter().rev();
        let latest = latest.take_while(|step| {
            Some(self.steps[**step].turn) == turn && self.awaits_cancellation(**step)
        });
        self.stopping
            .keys()
            .chain(latest.filter(|step| self.revoking.contains(step)))
            .copied()
            .collect()
    }

    pub(crate) fn awaits_cancellation(&self, step: StepId) -> bool {
        self.stopping.contains_key(&step) || self.revoking.contains(&step)
    }

    pub(crate) fn is_unsettled(&self, step: StepId) -> bool {
        self.unsettled.contains(&step)
    }

    pub(crate) fn is_running(&self, step: StepId) -> bool {
        self.steps.get(step).is_some_and(|it| it.status == StepStatus::Running)
    }

    /// Returns the task that has been recalled for the longest time, and since when.
    pub(crate) fn oldest_cancelled_task(&self) -> Option<(StepId, DateTime<Utc>)> {
        let is_task = |step: StepId| matches!(self.steps[step].request.action, Action::Task(_));
        let tasks = self.stopping.iter().filter(|(step, _)| is_task(**step));
        tasks.map(|(step, since)| (*step, *since)).min_by_key(|(_, since)| *since)
    }

    /// Returns the running steps that wait for a child, a task or an event.
    pub(crate) fn awaited(&self) -> impl ExactSizeIterator<Item = (StepId, &Action)> {
        self.awaited.iter().map(|step| (*step, &self.steps[*step].request.action))
    }

    /// Returns a warning for each name of a [local step](crate::saga::Saga::run) that the function has used more than once without
    /// a [key](crate::saga::Step::key).
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.repeats.iter().map(|step| self.repeat_warning(*step)).collect()
    }

    pub(crate) fn repeat_warning(&self, step: StepId) -> String {
        format!(
            "the step {} is repeated without a key. If a release changes their order, these steps receive the results of \
             each other. Add `.key(..)` with the ID of the input, behind `saga.patched(..)` if sagas are running",
            self.steps[step].request.action
        )
    }

    pub(crate) fn has_awaited_steps(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Whether the step comes after the pivot. Such a step is retried until it succeeds.
    #[must_use]
    pub fn is_after_pivot(&self, step: StepId) -> bool {
        self.pivot.is_some_and(|first| step >= first)
    }

    /// Whether the function has returned and nothing remains to be undone.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.end.is_some() && self.compensating.is_empty()
    }
}

impl<'a> FromIterator<&'a JournalEntry> for Progress {
    fn from_iter<I: IntoIterator<Item = &'a JournalEntry>>(journal: I) -> Self {
        let mut progress = Self::default();
        journal.into_iter().for_each(|entry| progress.apply(entry));
        progress
    }
}
