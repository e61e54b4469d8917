use std::{collections::BTreeSet, mem};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    journal::{Action, Cause, JournalEntry, Outcome, StepId, StepRequest},
    patches::UNSETTLED,
    step_state::{StepState, Transition},
};
use crate::{
    error::{EarlierRuns, is_answer},
    idempotency::Ending,
};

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
    // Indexes of the steps by their states. Only `change` updates them.
    running: BTreeSet<StepId>,
    /// The running steps that wait for a child, a task or an event. They are not in `running`, because they can be many.
    awaited: BTreeSet<StepId>,
    compensating: BTreeSet<StepId>,
    being_cancelled: BTreeSet<StepId>,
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
    state: StepState,
    /// The number of the entry that has started it.
    turn: u64,
    pub(crate) started_at: DateTime<Utc>,
    /// Whether its result states that nothing was done.
    pub(crate) was_rejected: bool,
    /// Set if its result is a [refusal](is_answer), with the runs that may have come before.
    pub(crate) refusal: Option<(Ending, EarlierRuns)>,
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
    /// The step was rejected in its first run, or has failed and has no undo.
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
        let at = entry.at;
        match entry.cause {
            Cause::Replied(step, ref outcome) => {
                let transition = match outcome {
                    Ok(_) => Transition::Succeeded,
                    Err(error) => Transition::Failed { is_rejected: error.rules_out_effects() },
                };
                self.change(step, transition, at);
                if let Some(step) = self.steps.get_mut(step) {
                    let refusal = outcome.as_ref().err().filter(|error| is_answer(error));
                    step.refusal =
                        refusal.map(|error| (Ending::of_refusal(error), error.earlier_runs()));
                }
                if entry.patches.contains(UNSETTLED) {
                    self.change(step, Transition::Unsettled, at);
                }
            }
            Cause::Undone(step) => self.change(step, Transition::Undone, at),
            Cause::Stopped(step, is_undone) => {
                self.change(step, Transition::Stopped { is_undone }, at);
            }
            Cause::Started(_) | Cause::Cancelled => {}
        }
        if entry.pivot {
            self.pivot = Some(self.steps.len());
        }
        for request in &entry.steps {
            let running = if request.is_awaited() { &mut self.awaited } else { &mut self.running };
            running.insert(self.steps.len());

            self.steps.push(StepProgress {
                request: request.clone(),
                status: StepStatus::Running,
                has_succeeded: false,
                state: StepState::Running,
                turn: self.entries,
                started_at: entry.at,
                was_rejected: false,
                refusal: None,
            });
        }
        entry.dropped.iter().for_each(|step| self.change(*step, Transition::Dropped, at));
        if let Some(end) = &entry.end {
            let transition = if end.is_ok() { Transition::Outlived } else { Transition::Dropped };
            (0..self.steps.len()).for_each(|step| self.change(step, transition, at));
            self.end = Some(end.clone());
            self.continues_with.clone_from(&entry.continues_with);
        }
    }

    fn change(&mut self, id: StepId, transition: Transition, at: DateTime<Utc>) {
        let Some(step) = self.steps.get_mut(id) else { return };
        if let Transition::Failed { is_rejected } = transition {
            step.was_rejected = is_rejected;
        }
        let state = step.state.after(transition, &step.request, at);
        if mem::replace(&mut step.state, state) == state {
            return;
        }
        step.status = state.status();
        step.has_succeeded |= step.status == StepStatus::Completed;
        for index in [
            &mut self.running,
            &mut self.awaited,
            &mut self.compensating,
            &mut self.being_cancelled,
        ] {
            index.remove(&id);
        }
        self.compensating.extend((step.status == StepStatus::Compensating).then_some(id));
        self.being_cancelled
            .extend(matches!(state, StepState::BeingCancelled { .. }).then_some(id));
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
        let children = latest.filter(|step| !self.being_cancelled.contains(step));
        self.being_cancelled.iter().chain(children).copied().collect()
    }

    /// Whether the step is undone by cancelling its child or task, and that has not ended.
    pub(crate) fn awaits_cancellation(&self, step: StepId) -> bool {
        let state = self.steps.get(step).map(|step| step.state);
        matches!(state, Some(StepState::BeingCancelled { .. } | StepState::UndoingOwnSteps { .. }))
    }

    /// Whether a step awaits its cancellation because its result was not settled.
    pub(crate) fn is_unsettled(&self, step: StepId) -> bool {
        matches!(
            self.steps[step].state,
            StepState::BeingCancelled { has_result: true, .. }
                | StepState::UndoingOwnSteps { is_settled: false }
        )
    }

    /// Returns the number of a step with its name, for a problem.
    pub(crate) fn describe(&self, step: StepId) -> String {
        let name = self.steps.get(step).map(|step| format!(" ({})", step.request.action.name()));
        format!("step {step}{}", name.unwrap_or_default())
    }

    pub(crate) fn is_running(&self, step: StepId) -> bool {
        self.steps.get(step).is_some_and(|it| it.status == StepStatus::Running)
    }

    /// Returns the task that has been cancelled for the longest time, and since when.
    pub(crate) fn oldest_cancelled_task(&self) -> Option<(StepId, DateTime<Utc>)> {
        let task =
            |step: &StepId| match (&self.steps[*step].request.action, self.steps[*step].state) {
                (Action::Task(_), StepState::BeingCancelled { since, .. }) => Some((*step, since)),
                _ => None,
            };
        self.being_cancelled.iter().filter_map(task).min_by_key(|(_, since)| *since)
    }

    /// Returns the running steps that wait for a child, a task or an event.
    pub(crate) fn awaited(&self) -> impl ExactSizeIterator<Item = (StepId, &Action)> {
        self.awaited.iter().map(|step| (*step, &self.steps[*step].request.action))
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
