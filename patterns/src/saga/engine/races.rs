//! Holds a saga back while an earlier input may still be on its way to it.
//!
//! The times of the results decide a race, but only among those that the saga has. So before it passes a deadline, its task
//! takes in what waits for it. It also does so before a result that has waited for an instance.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use super::Engine;
use crate::saga::format::{Action, Cause, Input, JournalEntry, Progress, StepId, inbox};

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

/// How far a saga has caught up with the inputs that were on their way.
#[derive(Debug, Default)]
pub(super) struct Races {
    caught_up: Option<CaughtUp>,
    /// The earliest time for the next attempt to catch up.
    not_before: DateTime<Utc>,
}

impl Races {
    pub(super) const fn set_caught_up(&mut self, caught_up: CaughtUp, now: DateTime<Utc>) {
        self.caught_up = Some(caught_up);
        self.not_before = now;
    }

    pub(super) const fn postpone(&mut self, until: DateTime<Utc>) {
        self.not_before = until;
    }

    pub(super) const fn end_postponement(&mut self) {
        self.not_before = DateTime::UNIX_EPOCH;
    }

    /// Returns when the saga can try to catch up, which is `now` unless that is postponed.
    pub(super) fn next_attempt(&self, now: DateTime<Utc>) -> DateTime<Utc> {
        self.not_before.max(now)
    }

    /// Whether an input from before this time may still be on its way.
    fn is_open(&self, time: DateTime<Utc>) -> bool {
        self.caught_up.is_none_or(|known| known.until < time)
    }

    /// After some turns, the store can have earlier inputs that the last look has not taken in.
    pub(super) fn note_entry(&mut self, entry: &JournalEntry, progress: &Progress) {
        let Some(known) = self.caught_up else { return };
        let is_signal =
            |step: StepId| matches!(progress.steps[step].request.action, Action::Signal(_));
        let has_made_room = matches!(entry.cause, Cause::Replied(step, _) if is_signal(step));
        let waits_for_event =
            entry.steps.iter().any(|step| matches!(step.action, Action::Event { .. }));
        if waits_for_event || (known.has_more_signals && has_made_room) {
            self.caught_up = None;
        }
    }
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
        times.filter(|time| self.races.is_open(*time)).min()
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
}
