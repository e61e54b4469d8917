//! Withholds a failure from the function while it may still be repaired.
//!
//! A held step stays running, so sleeps, signals and other steps go on. A panic or an undecodable result shows only in a
//! turn. That turn is dropped, the results are kept in the state, and the saga is loaded again.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use chrono::{DateTime, Utc};

use super::{Engine, custody::Custody, step_records::Sending};
use crate::{
    error::{ErrorClass, HandlerError, codes, is_answer},
    saga::{
        format::{
            Action, Cause, Effect, End, Hold, Input, JournalEntry, LEVELS_IN_STATE, Outcome,
            Progress, SagaInfo, StepId, is_recorded, storable,
        },
        function::{MAX_HOLD_TIME, State, StuckReason},
    },
};

/// What an instance needs to hold the failures of a saga. The [holds](Hold) themselves are in its state.
#[derive(Debug)]
pub(super) struct Holding {
    /// How long a failure waits for its repair, unless its step sets another time.
    usual_time: Duration,
    /// Those of calls and local steps, until the function receives them. Only a saga that can be held or is paused keeps them.
    results: BTreeMap<StepId, End>,
}

impl Holding {
    pub(super) const fn new(usual_time: Duration) -> Self {
        Self { usual_time, results: BTreeMap::new() }
    }

    /// Drops the results of the steps that have ended.
    pub(super) fn retain_running(&mut self, progress: &Progress) {
        self.results.retain(|step, _| progress.is_running(*step));
    }

    fn take_results(&mut self, progress: &Progress) -> BTreeMap<StepId, End> {
        self.retain_running(progress);
        mem::take(&mut self.results)
    }

    /// Refuses a new entry in which the function has panicked, or could not decode a result.
    pub(super) fn check(
        &self,
        entry: &JournalEntry,
        progress: &Progress,
        state: &State,
        info: &SagaInfo,
    ) -> Result<(), StuckReason> {
        let held = |step, earlier, time, error: &HandlerError| {
            let until = Hold::end(earlier, time, entry.at);
            until.map_or(Ok(()), |until| {
                Err(StuckReason::Held { step, until, error: error.clone() })
            })
        };
        let has_succeeded = |step| match info.result_of(step) {
            Some(Input::Ended(_, end)) => end.outcome.is_ok(),
            answer => {
                answer.is_some() || self.results.get(&step).is_some_and(|end| end.outcome.is_ok())
            }
        };
        if let Cause::Replied(step, Err(error)) = &entry.cause
            && error.code() == codes::UNDECODABLE
            && !progress.is_after_pivot(*step)
            && has_succeeded(*step)
        {
            // An event is decoded before it is kept, so only a change of its type makes it undecodable.
            let fails_by_event = matches!(&entry.end, Some(Err(end)) if end.code() == codes::UNDECODABLE)
                && progress
                    .awaited()
                    .any(|(id, action)| id == *step && matches!(action, Action::Event { .. }));
            let time = state.hold_time_of_cause.unwrap_or(if fails_by_event {
                MAX_HOLD_TIME
            } else {
                self.usual_time
            });
            held(Some(*step), info.holds.steps.get(step), time, error)?;
        }
        match &entry.end {
            Some(Err(error)) if !state.has_returned_error && !state.has_invalid_input => {
                held(None, info.holds.function.as_deref(), self.usual_time, error)
            }
            _ => Ok(()),
        }
    }
}

impl Engine {
    fn hold_time(&self, step: StepId) -> Duration {
        self.execution.state().hold_time(step).unwrap_or(self.holding.usual_time)
    }

    pub(crate) fn is_held(&self, step: StepId) -> bool {
        self.info.holds.steps.contains_key(&step)
    }

    /// Whether a failure of this step would not reach the function at once.
    pub(crate) fn may_hold(&self, step: StepId) -> bool {
        self.is_held(step) || !self.hold_time(step).is_zero()
    }

    /// Whether a running step needs no effect now, because it is held or the state has its result.
    pub(super) fn is_resting(&self, effect: Effect) -> bool {
        let Effect::Execute(step) = effect else { return false };
        self.info.holds.steps.get(&step).is_some_and(|it| it.next.is_some())
            || self.info.result_of(step).is_some()
    }

    /// Returns the hold of a failed step, unless the function must receive the error. An operator may have `declared` an end.
    fn hold(
        &mut self,
        step: StepId,
        error: &HandlerError,
        declared: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Option<&mut Hold> {
        let progress = self.progress();
        if is_answer(error) || !progress.is_running(step) || progress.is_after_pivot(step) {
            return None;
        }
        let earlier = self.info.holds.steps.get(&step);
        let until = Hold::end(earlier, self.hold_time(step), now);
        let until = until.max(declared.filter(|it| *it > now))?;
        let hold = Hold::after(earlier, error, until, now);
        self.info.holds.steps.insert(step, hold);
        self.info.holds.steps.get_mut(&step)
    }

    /// Holds a failed call or local step. Returns false if the function must receive its error.
    pub(super) fn hold_attempt(
        &mut self,
        step: StepId,
        error: &HandlerError,
        now: DateTime<Utc>,
    ) -> bool {
        let is_unsent = self.steps.is_unsent(step);
        let Some(hold) = self.hold(step, error, None, now) else { return false };
        hold.is_unsent = is_unsent;
        if !is_unsent {
            self.steps.get_mut(step).sending = Sending::Earlier;
        }
        let action = &self.step(step).request.action;
        if matches!(action, Action::Call(call) if call.addressee.is_none()) && is_recorded(error) {
            *self.info.holds.refusals.entry(step).or_default() += 1;
        }
        self.info.reassess(self.execution.progress());
        true
    }

    /// Passes a result from the state to the function, unless it is held.
    pub(super) fn offer(&mut self, input: &Input, now: DateTime<Utc>) {
        let (Input::Answer(step, _) | Input::Ended(step, _)) = *input else { return };
        let earlier = self.info.holds.steps.get(&step).cloned();
        if earlier.as_ref().is_some_and(|it| it.has_result && it.next.is_some()) {
            return;
        }
        let end = match input {
            Input::Answer(_, result) => return self.execution.reply(step, Ok(result.clone())),
            Input::Ended(_, end) => end,
            _ => return,
        };
        let mut at = end.at;
        if let Err(error) = &end.outcome
            && matches!(self.step(step).request.action, Action::Task(_))
            // Cancelling the task was a decision.
            && !(end.is_settled && error.class() == ErrorClass::Cancelled)
        {
            if let Some(hold) = self.hold(step, error, end.held_until, now) {
                // Only a redrive repeats a task.
                hold.next = Some(hold.until);
                self.pending.watches.extend(earlier.is_none().then_some(step));
                return self.info.reassess(self.execution.progress());
            }
            // A deadline before the end of the hold wins, also after a downtime.
            at = earlier.map_or(at, |hold| at.max(hold.until.min(now)));
        }
        let mut outcome = end.outcome.clone();
        // A rerun has replaced the record of the task.
        if self.info.has_refusal(step) {
            outcome = outcome.map_err(HandlerError::after_failed_run);
        }
        self.execution.reply_at(step, outcome, at);
    }

    /// Returns when the first attempt of a held step is due.
    pub(super) fn next_held_attempt(&self) -> Option<DateTime<Utc>> {
        self.info.holds.steps.values().filter_map(|hold| hold.next).min()
    }

    /// Begins the attempts that are due.
    pub(super) fn attempt_held_steps(&mut self, now: DateTime<Utc>) {
        let is_due = |(_, hold): &(_, &mut Hold)| hold.next.is_some_and(|it| it <= now);
        let mut due = Vec::new();
        for (step, hold) in self.info.holds.steps.iter_mut().filter(is_due) {
            hold.next = None;
            // The commit before the attempt records that, in case of a crash.
            if mem::take(&mut hold.is_unsent) && self.steps.is_unsent(*step) {
                self.steps.get_mut(*step).sending = Sending::InThisAttempt;
            }
            due.push(*step);
        }
        if !due.is_empty() {
            self.info.reassess(self.execution.progress());
        }
        for step in due {
            if let Some(result) = self.info.result_of(step).cloned() {
                self.offer(&result, now);
            }
        }
    }

    /// Keeps the result of a call or a local step, if the saga may be loaded again before the function has received it.
    pub(super) fn remember(&mut self, step: StepId, outcome: &Outcome, now: DateTime<Utc>) {
        let is_wanted =
            self.info.is_paused() || !self.holding.usual_time.is_zero() || self.may_hold(step);
        if is_wanted
            && self.progress().is_running(step)
            && matches!(self.step(step).request.action, Action::Call(_) | Action::Run(_))
        {
            let outcome = outcome.clone().map_err(HandlerError::within_limit);
            self.holding.results.insert(step, End::settled(outcome, now));
        }
        if self.info.is_paused() {
            self.keep_results();
        }
    }

    /// Moves the remembered results into the state, so that their steps are not repeated.
    fn keep_results(&mut self) {
        for (step, end) in self.holding.take_results(self.execution.progress()) {
            self.keep_result(step, end);
        }
    }

    fn keep_result(&mut self, step: StepId, end: End) {
        let fits = end.outcome.iter().all(|it| storable(it.clone(), LEVELS_IN_STATE).is_ok());
        if fits && self.info.result_of(step).is_none() {
            self.info.keep_input(Input::Ended(step, Box::new(end)));
        }
    }

    /// Keeps the success that began an entry which is not stored. Otherwise each attempt of the stuck saga would repeat that step.
    pub(super) fn keep_success(&mut self, entry: &JournalEntry) {
        if let Cause::Replied(step, outcome @ Ok(_)) = &entry.cause
            && matches!(self.step(*step).request.action, Action::Call(_) | Action::Run(_))
        {
            self.keep_result(*step, End::settled(outcome.clone(), entry.at));
        }
    }

    /// Removes the kept failure of a call or a local step, or those of all if the step is unknown.
    ///
    /// Nothing else replaces such a failure. Each retry of the saga would receive it again, and never repeat the step.
    pub(super) fn forget_kept_failures(&mut self, step: Option<StepId>) {
        let is_repeatable = |of: StepId| {
            self.progress().is_running(of)
                && matches!(self.step(of).request.action, Action::Call(_) | Action::Run(_))
        };
        let failed = self.info.inputs().iter().filter_map(|input| match input {
            Input::Ended(of, end) if end.outcome.is_err() => Some(*of),
            _ => None,
        });
        let failed: BTreeSet<_> =
            failed.filter(|of| step.is_none_or(|it| it == *of) && is_repeatable(*of)).collect();
        self.info.remove_results(|of| failed.contains(&of));
    }

    /// Stops the saga after a turn that [`Holding::check`] has refused.
    pub(super) fn hold_turn(
        &mut self,
        step: Option<StepId>,
        error: &HandlerError,
        until: DateTime<Utc>,
        now: DateTime<Utc>,
    ) {
        self.keep_results();
        let holds = &mut self.info.holds;
        if let Some(step) = step {
            let hold = Hold::after(holds.steps.get(&step), error, until, now);
            holds.steps.insert(step, Hold { has_result: true, ..hold });
            // The other steps go on after the next load.
            self.custody = Custody::Reload { at: Some(now) };
        } else {
            let hold = Hold::after(holds.function.as_deref(), error, until, now);
            self.custody = Custody::Reload { at: hold.next };
            holds.function = Some(Box::new(hold));
        }
        self.info.reassess(self.execution.progress());
    }

    /// Ends the holds that a new entry has made obsolete.
    pub(super) fn end_holds(&mut self) {
        let progress = self.execution.progress();
        self.info.holds.function = None;
        self.info.holds.steps.retain(|step, _| {
            let is_task = matches!(progress.steps[*step].request.action, Action::Task(_));
            self.pending.watches.extend((is_task && !progress.is_running(*step)).then_some(*step));
            progress.is_running(*step)
        });
    }

    pub(super) fn rerun(&mut self, step: StepId) {
        let route = self.execution.state().route(step);
        if let Some(route) = route {
            self.info.add_refusal(step);
            self.pending.reruns.insert(step, route);
            self.pending.watches.insert(step);
        }
    }
}
