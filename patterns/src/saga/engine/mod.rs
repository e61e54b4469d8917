//! Decides what a saga stores and does, without I/O.

mod custody;
mod effects;
mod execution;
mod failures;
mod holding;
mod inputs;
mod linked;
pub(super) mod other_waits;
mod pending;
mod races;
mod sending;
mod stalled_waits;
mod step_records;

use std::{collections::HashSet, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde_json::Value;
use uuid::Uuid;

pub use self::execution::Execution;
use self::{
    custody::Custody, holding::check_holds, linked::mark_if_unsettled, pending::Pending,
    step_records::StepRecords,
};
pub(crate) use self::{
    effects::Done,
    failures::Failures,
    other_waits::OtherWait,
    pending::{Encoder, Terms},
    races::{Awaited, CaughtUp},
};
use crate::{
    error::HandlerError,
    saga::{
        format::{
            Action, Cause, Effect, JournalEntry, Progress, SagaInfo, StepId, StepProgress,
            failing::is_indispensable,
        },
        function::{SagaFunction, State, StuckReason},
    },
};

/// The maximum number of turns in one commit.
const MAX_UNSTORED_ENTRIES: usize = 190;

/// A saga that this instance executes, without I/O.
///
/// [`changes`](Self::changes) returns everything that must be stored before effects are started.
pub(crate) struct Engine {
    info: SagaInfo,
    /// The state in the store and its version. `None` before the start.
    stored: Option<(SagaInfo, u64)>,
    execution: Execution,
    stored_entries: u64,
    pending: Pending,
    custody: Custody,
    steps: StepRecords,
    /// What this instance has taken in of the inputs that were on their way.
    caught_up: Option<CaughtUp>,
    /// The receipts of the undecodable signals that are answered already.
    reported_signals: HashSet<Uuid>,
    /// The time of the last entry when the saga was loaded.
    resumed_after: Option<DateTime<Utc>>,
    failures: Failures,
    /// Whether the saga was loaded during a step whose failures must be continued or cleared.
    may_have_failures: bool,
    /// The length of the journal when it was last found that something other than a step may wake the function.
    watched_at: Option<u64>,
    /// The option of the instance.
    hold_time: Duration,
    /// Steps whose effect has ended, and must start again.
    repeated: Vec<StepId>,
}

impl Engine {
    /// Creates a saga, and runs its first turn. `check` refuses an entry. The error is the reason not to start.
    ///
    /// Returns `None` if that turn must be held. The saga then starts without it.
    pub(super) fn start(
        info: SagaInfo,
        function: &SagaFunction,
        input: Value,
        hold_time: Duration,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> Result<Option<Self>, String> {
        let execution = Execution::new(function, &info.id, input);
        let mut saga = Self::new(info, None, execution, hold_time);
        match saga.turn(now, check) {
            Err(StuckReason::Held { .. }) => return Ok(None),
            turned => turned.map_err(|reason| reason.to_string())?,
        };
        match &saga.info.result {
            Some(Err(error)) if saga.execution.has_invalid_input() => {
                Err(error.message().to_owned())
            }
            _ => Ok(Some(saga)),
        }
    }

    /// Restores a saga from the store. If this is not possible, the saga [needs a reload](Custody::needs_reload). Also returns the
    /// name of a patch, if the reason is that the function does not know it.
    pub(super) fn resume(
        stored: SagaInfo,
        version: u64,
        function: Option<&SagaFunction>,
        journal: &[JournalEntry],
        hold_time: Duration,
        now: DateTime<Utc>,
    ) -> (Self, Option<String>) {
        let (id, input) = (&stored.id, stored.start_input.clone().filter(|_| journal.is_empty()));
        let (execution, problem) = match (function, input) {
            (None, _) => (Execution::without_function(id, journal), Some(None)),
            (Some(function), Some(input)) => {
                (Execution::of_run(function, id, input, stored.earlier_runs), None)
            }
            (Some(function), None) => match Execution::resume(function, id, journal) {
                Ok(execution) => (execution, None),
                Err(reason) => (Execution::for_undos(function, id, journal), Some(Some(reason))),
            },
        };
        let mut saga =
            Self::new(stored.clone(), Some((stored.clone(), version)), execution, hold_time);
        saga.stored_entries = journal.len() as u64;
        saga.steps.share_steps(saga.execution.progress());
        saga.resumed_after = journal.last().map(|entry| entry.at);
        let progress = saga.execution.progress();
        saga.may_have_failures = stored.holds.is_holding()
            || progress.effects().into_iter().any(|effect| is_indispensable(progress, effect));
        // An earlier release may have ignored the cancellation of an unsettled step, so that is sent again.
        let cancelled = progress.recalls().into_iter().filter(|step| !progress.is_unsettled(*step));
        saga.steps.set_stored_cancellations(cancelled);
        let unsent = stored.holds.steps.iter().filter(|(_, hold)| hold.is_unsent);
        unsent.for_each(|(step, _)| saga.steps.set_unsent(*step));
        for input in saga.info.take_inputs() {
            saga.receive(input, now);
        }
        // A cancelled saga does not need its function.
        let Some(reason) = problem.filter(|_| saga.execution.progress().end.is_none()) else {
            return (saga, None);
        };
        let problem =
            reason.as_ref().map_or_else(|| unknown_function(&stored.name), ToString::to_string);
        saga.discard_changes(problem, now);
        match reason {
            Some(StuckReason::UnknownPatch { name }) => (saga, Some(name)),
            _ => (saga, None),
        }
    }

    fn new(
        info: SagaInfo,
        stored: Option<(SagaInfo, u64)>,
        execution: Execution,
        hold_time: Duration,
    ) -> Self {
        Self {
            info,
            stored,
            execution,
            stored_entries: 0,
            pending: Pending::default(),
            custody: Custody::Owned,
            steps: StepRecords::default(),
            caught_up: None,
            reported_signals: HashSet::new(),
            resumed_after: None,
            failures: Failures::default(),
            may_have_failures: false,
            watched_at: None,
            hold_time,
            repeated: Vec::new(),
        }
    }

    pub(super) const fn info(&self) -> &SagaInfo {
        &self.info
    }

    pub(super) fn stored_version(&self) -> Option<u64> {
        self.stored.as_ref().map(|(_, version)| *version)
    }

    pub(super) const fn stored_entries(&self) -> u64 {
        self.stored_entries
    }

    /// Stops the saga because the store does not accept its new entries, for example because they are too large.
    pub(super) fn reject_changes(&mut self, error: &postrider_core::Error, now: DateTime<Utc>) {
        if self.stored.is_some() && !self.pending.entries.is_empty() {
            self.discard_changes(format!("cannot store the next step: {error}"), now);
        }
    }

    pub(super) const fn execution(&mut self) -> &mut Execution {
        &mut self.execution
    }

    pub(super) const fn progress(&self) -> &Progress {
        self.execution.progress()
    }

    /// Returns the input of the next run, if nothing remains of this one.
    pub(super) fn next_input(&self) -> Option<&Value> {
        self.progress().continues_with.as_ref().filter(|_| self.progress().is_finished())
    }

    pub(super) fn step(&self, step: StepId) -> &StepProgress {
        &self.execution.progress().steps[step]
    }

    /// The work that must be in progress, in order.
    pub(super) fn effects(&self) -> Vec<Effect> {
        let mut effects = self.execution.progress().effects();
        if self.info.has_inputs() || self.info.holds.is_holding() {
            effects.retain(|effect| !self.is_resting(*effect));
        }
        effects
    }

    /// Runs the function until it waits for other results, or a race is [undecided](Self::undecided). `check` refuses an entry. Returns false if it has stopped earlier,
    /// because it has enough entries for a commit.
    pub(super) fn advance(
        &mut self,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> bool {
        if self.info.is_paused() || self.is_at_rest() {
            return true;
        }
        let has_holds = self.info.holds.is_holding();
        if has_holds {
            self.attempt_held_steps(now);
        }
        if has_holds || self.info.has_inputs() || self.has_open_inputs() {
            self.end_sleeps(self.effects(), |deadline| deadline <= now);
            self.info.forget_old_topics(now);
        }
        while !self.is_at_rest() && self.undecided(now).is_none() {
            if self.pending.entries.len() >= MAX_UNSTORED_ENTRIES {
                return false;
            }
            let first_new = self.progress().steps.len();
            match self.turn(now, &check) {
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
    fn turn(
        &mut self,
        now: DateTime<Utc>,
        check: impl Fn(&JournalEntry) -> Result<(), StuckReason>,
    ) -> Result<bool, StuckReason> {
        let check = |entry: &mut JournalEntry, progress: &Progress, state: &State| {
            check_holds(entry, progress, state, &self.info, &self.steps, self.hold_time)?;
            mark_if_unsettled(entry, progress, &self.info);
            check(entry)
        };
        let Some(entry) = self.execution.checked_turn(now, check)? else { return Ok(false) };
        // A newer release may have stored it.
        if let (Some(Err(error)), Some(_)) = (&entry.end, &self.info.start_input)
            && self.execution.has_invalid_input()
        {
            return Err(StuckReason::InvalidInput { error: error.message().to_owned() });
        }
        self.add(entry);
        Ok(true)
    }

    fn add(&mut self, entry: JournalEntry) {
        let (failed_child, at) = (self.failed_child(&entry), entry.at);
        self.outdate_catching_up(&entry);
        // A cancellation that was accepted before must make the commit fail.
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
        self.steps.drop_results(&entry);
        self.end_holds();
        self.tell(entry.end.is_some());
        self.info.update(self.execution.progress(), entry.at);
        self.pending.entries.push(entry);
        if let Some(step) = failed_child {
            self.skip_undo(step, at);
        }
    }

    /// Passes the end of an effect to the saga.
    pub(super) fn finish(&mut self, done: Done, now: DateTime<Utc>) {
        match (done.effect, done.outcome) {
            (Effect::Execute(step), outcome) => {
                self.steps.end_attempts(step, self.is_held(step), done.was_sent);
                if let Err(error) = &outcome
                    && !done.was_cancelled
                    && self.hold_attempt(step, error, now)
                {
                    return self.execution.state().return_closure(step, done.closure);
                }
                self.remember(step, &outcome, now);
                if self.deadline(Effect::Execute(step)).is_none() && self.has_open_inputs() {
                    self.execution.reply_at(step, outcome, now);
                } else {
                    self.execution.reply(step, outcome);
                }
            }
            (Effect::Undo(step), Ok(_)) => {
                self.pending.must_own |= self.steps.is_unsent(step);
                if let Some(entry) = self.execution.undone(step, now) {
                    self.add(entry);
                }
            }
            // A later step must be undone first.
            (Effect::Undo(_), Err(_)) if done.was_cancelled => {}
            (Effect::Undo(step), Err(error)) => {
                let undo = self.step(step).request.undo.as_ref();
                let undo = undo.map_or_else(|| "its local undo".to_owned(), |call| call.name());
                self.stop(&StuckReason::UndoFailed { step, undo, error }, now);
            }
        }
    }

    pub(super) const fn may_have_failures(&self) -> bool {
        self.may_have_failures
    }

    pub(super) fn restore_failures(&mut self, failures: Failures) {
        self.failures = failures;
    }

    pub(super) fn add_failure(&mut self, effect: Effect, error: &HandlerError, now: DateTime<Utc>) {
        self.failures.add(effect, error, now);
    }

    pub(super) fn is_after_pivot(&self, step: StepId) -> bool {
        self.execution.progress().is_after_pivot(step)
    }

    /// Returns the minimum time for which a step has been running, if it was started before the saga was loaded.
    pub(super) fn resumed_step_age(&self, step: StepId, now: DateTime<Utc>) -> Option<Duration> {
        (now - self.resumed_after.filter(|_| !self.steps.is_own(step))?).to_std().ok()
    }

    pub(super) fn is_unsent(&self, step: StepId) -> bool {
        self.steps.is_unsent(step)
    }

    /// Releases a saga that evidently waits only for its steps. The task of any other one takes a closer look.
    pub(super) fn release_waiting(&mut self, until: DateTime<Utc>, now: DateTime<Utc>) {
        if self.other_wait(now) == Some(OtherWait::Absent) {
            self.release(until, now);
        }
    }

    /// Returns `None` if the saga has come to rest instead.
    pub(super) fn other_wait(&mut self, now: DateTime<Utc>) -> Option<OtherWait> {
        match self.execution.other_wait(now) {
            Ok(OtherWait::Hidden) if self.is_watched() => Some(OtherWait::Present),
            found => found.map_err(|reason| self.stop(&reason, now)).ok(),
        }
    }

    /// Notes that the saga stays in memory, because something other than a step may wake its function.
    pub(super) fn watch(&mut self) {
        self.watched_at = Some(self.journal_length());
    }

    pub(super) fn is_watched(&self) -> bool {
        self.watched_at == Some(self.journal_length())
    }

    fn journal_length(&self) -> u64 {
        self.stored_entries + self.pending.entries.len() as u64
    }

    /// Returns the end of a sleep.
    pub(super) fn deadline(&self, effect: Effect) -> Option<DateTime<Utc>> {
        let Effect::Execute(step) = effect else { return None };
        match self.step(step).request.action {
            Action::Sleep(until) => Some(until),
            _ => None,
        }
    }

    /// Returns the time at which the saga continues, if its effects are only sleeps. It is the maximum time if the saga
    /// waits only for signals.
    pub(super) fn sleeps_until(&self) -> Option<DateTime<Utc>> {
        if self.next_input().is_some() {
            return None;
        }
        let mut deadlines = self.effects().into_iter().map(|effect| self.deadline(effect));
        deadlines.try_fold(DateTime::<Utc>::MAX_UTC, |first, until| Some(first.min(until?)))
    }
}

fn unknown_function(name: &str) -> String {
    format!(
        "the program that claimed the saga has no saga function '{name}'. Add it with `Sagas::on`, or cancel the saga"
    )
}
