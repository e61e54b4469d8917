//! Runs the function of a saga, and adds its turns to the next commit.

use std::cell::Cell;

use chrono::{DateTime, Utc};
use serde_json::Value;

use super::{Engine, linked::mark_if_unsettled};
use crate::saga::{
    format::{Action, Cause, Effect, JournalEntry, Progress, StepId, StepProgress},
    function::{State, StuckReason},
};

/// The maximum number of turns in one commit.
const MAX_UNSTORED_ENTRIES: usize = 190;

impl Engine {
    /// Runs the function until it waits for other results, or a race is [undecided](Self::undecided). `check` refuses an entry.
    /// Returns false if it has stopped earlier, because it has enough entries for a commit.
    pub(super) fn advance(
        &mut self,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> bool {
        if self.is_at_rest() {
            return true;
        }
        let has_holds = self.info.holds.is_holding();
        if has_holds {
            self.attempt_held_steps(now);
        }
        if has_holds || self.info.has_inputs() || self.has_open_inputs() {
            self.end_sleeps(self.needed_effects(), |deadline| deadline <= now);
            self.info.forget_old_topics(now);
        }
        while !self.is_at_rest() && self.undecided(now).is_none() {
            if self.pending.entries.len() >= MAX_UNSTORED_ENTRIES {
                return false;
            }
            let first_new = self.progress().steps.len();
            let turned = self.turn(now, &check);
            self.end_publishing(first_new);
            match turned {
                Ok(true) if self.info.has_inputs() => {
                    let began = self.pending.entries.last().map(|entry| entry.at);
                    let new = (first_new..self.progress().steps.len()).map(Effect::Execute);
                    self.end_sleeps(new, |deadline| Some(deadline) < began);
                }
                Ok(true) => {}
                Ok(false) => break,
                Err(reason) => self.stop(&reason, now),
            }
        }
        true
    }

    /// An event is published by the commit of its turn. That commit must also have the next turn, or a cancellation could undo a saga
    /// that has announced its success.
    fn end_publishing(&mut self, first_new: StepId) {
        for step in first_new..self.progress().steps.len() {
            if matches!(self.step(step).request.action, Action::Publish(_)) {
                self.execution.reply(step, Ok(Value::Null));
            }
        }
    }

    /// A signal must not overtake a deadline whose timer has not run yet.
    fn end_sleeps(
        &mut self,
        effects: impl IntoIterator<Item = Effect>,
        has_passed: impl Fn(DateTime<Utc>) -> bool,
    ) {
        for effect in effects {
            if let Effect::Execute(step) = effect
                && self.deadline(effect).is_some_and(&has_passed)
            {
                self.execution.reply(step, Ok(Value::Null));
            }
        }
    }

    /// Returns whether the function has received a result.
    pub(super) fn turn(
        &mut self,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> Result<bool, StuckReason> {
        let refused = Cell::new(None);
        let check = |entry: &mut JournalEntry, progress: &Progress, state: &State| {
            self.holding.check(entry, progress, state, &self.info)?;
            mark_if_unsettled(entry, progress, &self.info);
            check(entry).inspect_err(|reason| {
                // With other reasons, the result itself may be at fault.
                if let StuckReason::MissingCapability { .. } | StuckReason::UnexpectedEvent { .. } =
                    reason
                {
                    refused.set(Some(entry.clone()));
                }
            })
        };
        let entry = self.execution.checked_turn(now, check);
        if let Some(refused) = refused.take() {
            self.keep_success(&refused);
        }
        let Some(entry) = entry? else { return Ok(false) };
        // A newer release may have stored the input, so the saga waits for that release instead of failing.
        if let (Some(Err(error)), Some(_)) = (&entry.end, &self.info.start_input)
            && self.execution.has_invalid_input()
        {
            return Err(StuckReason::InvalidInput { error: error.message().to_owned() });
        }
        self.add(entry);
        Ok(true)
    }

    /// Takes over an entry that the execution has applied.
    pub(super) fn add(&mut self, entry: JournalEntry) {
        let (failed_child, at) = (self.failed_child(&entry), entry.at);
        self.races.note_entry(&entry, self.execution.progress());
        // A client must not accept a cancellation on the strength of the journal before this entry.
        self.pending.must_own |= entry.pivot || entry.end.is_some();
        let progress = self.execution.progress();
        if let Cause::Replied(step, outcome) = &entry.cause {
            let action = &progress.steps[*step].request.action;
            self.info.remove_received(*step, action, outcome);
            let may_have_won = |it: &StepProgress| {
                it.request.is_awaited() || matches!(it.request.action, Action::Signal(_))
            };
            // The store may have an earlier signal that this instance has not read yet.
            if let Action::Sleep(deadline) = action
                && progress.steps.iter().rev().any(may_have_won)
            {
                self.pending.passed_deadline = self.pending.passed_deadline.max(Some(*deadline));
                self.pending.must_own = true;
            }
        }
        if !entry.dropped.is_empty() || entry.end.is_some() {
            self.pass_on_events();
        }
        self.info.start_input = None;
        self.end_holds();
        self.tell(entry.end.is_some());
        self.info.update(self.execution.progress(), entry.at);
        self.pending.entries.push(entry);
        if let Some(step) = failed_child {
            self.skip_undo(step, at);
        }
    }
}
