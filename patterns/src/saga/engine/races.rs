//! Holds a saga back while an earlier input may still be on its way to it.
//!
//! The times of the results decide a race, but only among those that the saga has. So before it passes a deadline, its task
//! takes in what waits for it. It also does so before a result that has waited for an instance.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use super::Engine;
use crate::saga::format::{Action, Cause, Input, JournalEntry, StepId, inbox};

/// A younger result has not waited for an instance, so an input that is still on its way came at about the same time.
const LATE: TimeDelta = TimeDelta::seconds(2);

#[derive(Debug, Clone, Copy)]
pub(crate) struct CaughtUp {
    /// The saga has all inputs from before this time.
    pub(crate) until: DateTime<Utc>,
    /// Except for the signals that have found no room.
    pub(crate) has_more_signals: bool,
}

/// What a saga waits for. It may begin to wait for a signal at any time.
#[derive(Default)]
pub(crate) struct Awaited {
    pub(crate) children: bool,
    pub(crate) tasks: bool,
    pub(crate) topics: BTreeSet<Uuid>,
}

impl Engine {
    /// Whether a step waits for something that reaches the saga through the store.
    pub(super) fn has_open_inputs(&self) -> bool {
        let progress = self.progress();
        // A redrive can still replace the failure of a held task.
        let is_decided = |step: StepId| {
            progress.is_running(step) && self.step(step).request.is_awaited() && !self.is_held(step)
        };
        let has_result = |it: &&Input| matches!(it, Input::Ended(step, _) if is_decided(*step));
        progress.end.is_none()
            && (self.execution.state().waits_for_signal()
                || progress.awaited().len() > self.info.inputs().iter().filter(has_result).count())
    }

    /// Returns the time up to which the saga must catch up before its next turn.
    pub(super) fn undecided(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        if !self.has_open_inputs() {
            return None;
        }
        let deadlines = self.needed_effects().into_iter().filter_map(|it| self.deadline(it));
        // Signals keep their order among each other.
        let first =
            self.progress().has_awaited_steps().then(|| self.execution.state().first_result_at());
        let times =
            deadlines.filter(|it| *it <= now).chain(first.flatten().filter(|it| *it < now - LATE));
        times.filter(|it| self.caught_up.is_none_or(|known| known.until < *it)).min()
    }

    pub(crate) fn awaited(&self) -> Awaited {
        let mut awaited = Awaited::default();
        for (_, action) in self.progress().awaited() {
            match action {
                Action::Event { name, key } => drop(awaited.topics.insert(inbox::topic(name, key))),
                Action::Task(_) => awaited.tasks = true,
                _ => awaited.children = true,
            }
        }
        awaited
    }

    /// Stops the saga, which would otherwise act as if the event had not come.
    pub(super) fn miss_event(&mut self, step: StepId, problem: &str, now: DateTime<Utc>) {
        if self.progress().is_running(step) && self.info.result_of(step).is_none() {
            self.set_broken(format!("{} waits: {problem}", self.progress().describe(step)), now);
        }
    }

    /// After some turns, the store can have earlier inputs that the last look has not taken in.
    pub(super) fn outdate_catching_up(&mut self, entry: &JournalEntry) {
        let Some(known) = self.caught_up else { return };
        let is_signal = |action: &Action| matches!(action, Action::Signal(_));
        let has_made_room = matches!(entry.cause, Cause::Replied(step, _) if is_signal(&self.step(step).request.action));
        let waits_for_event =
            entry.steps.iter().any(|it| matches!(it.action, Action::Event { .. }));
        if waits_for_event || (known.has_more_signals && has_made_room) {
            self.caught_up = None;
        }
    }
}
