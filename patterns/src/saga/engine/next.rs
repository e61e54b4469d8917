//! What a saga needs next.
//!
//! In each round, it runs its function and makes a [`Plan`]. It then needs the first of these that applies:
//!
//! 1. to commit, which begins a new round or leaves it at rest
//! 2. to begin its next run
//! 3. to report failed attempts
//! 4. to catch up with the inputs that are on their way
//! 5. to leave, if its instance is stopping
//! 6. to run its effects until something happens
//!
//! # A pause
//!
//! A paused saga runs no turn, so its function receives no result, signal or end of a sleep. It starts no step, undo, retry,
//! attempt of a held step or next run. When no attempt is left, it rests with the status `Stuck`, until an operator resumes or
//! cancels it. A cancellation by its parent is stored, and waits for that too.
//!
//! Attempts in progress go on, and the state keeps their results if they fit. The end of an undo is stored as usual, together
//! with the cancellation of a child that is next to be undone. Children and tasks go on, inputs arrive, and the time of sleeps passes.

use std::{collections::BTreeSet, error::Error as _, mem, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::ErrorKind;
use serde_json::Value;

use super::{
    Engine,
    custody::Room,
    effects::{AttemptWaits, Effects},
    other_waits::OtherWait,
    races::Awaited,
    round::{Phase, Plan, RoundEvent, Search},
    work::Assignment,
};
use crate::{
    error::{ErrorClass, class_of},
    saga::{
        format::{Effect, JournalEntry},
        function::StuckReason,
    },
};

/// A waiting saga that [stays in memory](Engine::stays_in_memory) is released after this time, unless its wait is nearly over.
pub(crate) const MAX_IDLE: Duration = Duration::from_secs(5);

/// What the engine must know about its instance.
pub(crate) struct Surroundings<'a> {
    pub(crate) now: DateTime<Utc>,
    pub(crate) room: Room,
    pub(crate) is_stopping: bool,
    pub(crate) waits: &'a AttemptWaits,
    /// Refuses a new entry with a step that the instance cannot send.
    pub(crate) check: &'a dyn Fn(&JournalEntry) -> Result<(), StuckReason>,
}

/// What the worker must do for a saga. Each variant names the [triggers](super::Trigger) that answer it.
pub(crate) enum Need {
    /// Store the [changes](Engine::changes): `Stored` or `NotStored`.
    Commit { after: Option<Duration> },
    /// Find the cause of a conflict: `StateRead`, `Outdated` or `Lost`. No answer if the store fails.
    ReadState,
    /// Try once, and briefly, to store the changes, which only have failed attempts: `Stored`, or no answer.
    ReportFailures,
    /// Cancel all effects, and wait for these. Their results are dropped.
    EndClosures(BTreeSet<Effect>),
    /// Find out what a combinator in the function waits for: `OtherWaitSearched`.
    SearchOtherWait,
    /// Bring the inputs from before this time into the state: `NotCaughtUp`, or `CaughtUp` and the answers of `ReadState`.
    CatchUp(DateTime<Utc>, Awaited),
    /// Answered by whatever happens first.
    Run(Run),
    /// Replace the run by one with this input: `Outdated`, or `Lost`.
    BeginNextRun(Value),
    /// As `EndClosures`. Then drop this copy, and load the saga again.
    Reload(BTreeSet<Effect>),
    /// Drop this copy.
    Leave,
    /// Nothing. The saga has ended, or waits in the store.
    Rest,
}

/// The changes of the effects, and how to wait for them.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) cancel: Vec<Effect>,
    pub(crate) start: Vec<Assignment>,
    /// Whether effects that wait for a retry must go on waiting.
    pub(crate) holds_back_retries: bool,
    /// When to ask again, even if nothing happens.
    pub(crate) alarm: Option<DateTime<Utc>>,
    /// The time for `Idle`, if nothing happens for [`MAX_IDLE`].
    pub(crate) idle_until: Option<DateTime<Utc>>,
    /// Whether the saga only waits for others, which may need its place.
    pub(crate) lends_place: bool,
    /// Whether to ask again when the instance begins to stop.
    pub(crate) heeds_stop: bool,
}

impl Engine {
    pub(crate) fn next(&mut self, around: &Surroundings<'_>) -> Need {
        loop {
            let (event, need) = match self.round.phase() {
                Phase::Ready if self.info.is_paused() => (self.plan_pause(around), None),
                Phase::Ready => (self.plan(around), None),
                Phase::Searching(_) => return Need::SearchOtherWait,
                Phase::Planned(_) => self.follow_plan(around),
                // After a conflict, the newer state may already have all changes of this copy.
                Phase::Committing if !self.has_changes() => (RoundEvent::Ended, None),
                Phase::Committing => return Need::Commit { after: None },
                Phase::Conflicted => (RoundEvent::StateRequested, Some(Need::ReadState)),
                Phase::CommitFailed => {
                    let after = Some(self.round.next_commit_delay());
                    (RoundEvent::CommitRepeated, Some(Need::Commit { after }))
                }
                Phase::AtRest => return Need::Rest,
                Phase::Outdated => return Need::Reload(self.effects.abandon()),
                Phase::Lost => return Need::Leave,
            };
            self.round.apply(event);
            if let Some(need) = need {
                return need;
            }
        }
    }

    fn plan(&mut self, around: &Surroundings<'_>) -> RoundEvent {
        let now = around.now;
        let is_waiting = self.advance(now, around.check) && self.next_input().is_none();
        let effects = self.needed_effects();
        let undecided = self.undecided(now);
        let reports = self.plan_reports(now);
        let next_look = undecided.map(|_| self.races.next_attempt(now));
        let alarm =
            [next_look, reports.alarm, self.next_held_attempt()].into_iter().flatten().min();
        let continues_at = self.idle_until(&effects, around.waits).filter(|_| is_waiting);
        let continues_at = continues_at.map(|time| alarm.map_or(time, |alarm| alarm.min(time)));
        let catch_up = undecided.filter(|_| next_look == Some(now));
        let plan = Plan { effects, continues_at, alarm, catch_up, ..reports };
        match continues_at {
            Some(until) if !self.is_at_rest() && !self.stays_in_memory(until, around.room, now) => {
                self.try_release(until, now, Some(plan))
            }
            _ => RoundEvent::Planned(plan),
        }
    }

    fn plan_pause(&mut self, around: &Surroundings<'_>) -> RoundEvent {
        let plan = Plan { is_paused: true, ..self.plan_reports(around.now) };
        if !self.is_at_rest() && !self.has_attempts(around.waits) {
            self.release(DateTime::<Utc>::MAX_UTC, around.now);
        }
        RoundEvent::Planned(plan)
    }

    fn plan_reports(&mut self, now: DateTime<Utc>) -> Plan {
        let alarm = self.check_stalled_waits(now);
        Plan { alarm, has_report: self.failures.take_news(), ..Plan::default() }
    }

    fn follow_plan(&mut self, around: &Surroundings<'_>) -> (RoundEvent, Option<Need>) {
        let mut plan = self.round.take_plan();
        if around.is_stopping {
            self.note_unsent_steps();
        } else if !self.is_at_rest() && !plan.is_paused {
            self.take_unsent_steps();
        }
        if self.has_changes() {
            // After a repair, any instance can run the undos of a stuck saga.
            let is_stuck = self.custody.needs_reload();
            return (
                RoundEvent::Changed,
                is_stuck.then(|| Need::EndClosures(self.effects.abandon())),
            );
        }
        let has_closure = || self.effects.has_running_closure(around.waits);
        if let Some(input) = self.next_input().filter(|_| !plan.is_paused && !has_closure()) {
            return (RoundEvent::Ended, Some(Need::BeginNextRun(input.clone())));
        }
        if mem::take(&mut plan.has_report) {
            return (RoundEvent::Planned(plan), Some(Need::ReportFailures));
        }
        if let Some(until) = plan.catch_up {
            return (RoundEvent::Ended, Some(Need::CatchUp(until, self.awaited())));
        }
        if around.is_stopping && !has_closure() {
            return (RoundEvent::Lost, None);
        }
        let waits_for_others = self.progress().has_awaited_steps() || self.is_watched();
        let mut run = Run {
            holds_back_retries: plan.is_paused,
            alarm: plan.alarm,
            idle_until: plan.continues_at.filter(|time| *time > around.now + 2 * MAX_IDLE),
            lends_place: plan.continues_at.is_some() && waits_for_others,
            heeds_stop: !around.is_stopping,
            ..Run::default()
        };
        if !around.is_stopping && !plan.is_paused {
            run.cancel = self.effects.retain(&plan.effects);
            run.start = self.start_effects(&plan.effects, around.now);
        }
        (RoundEvent::Ended, Some(Need::Run(run)))
    }

    /// Releases a saga that only waits, unless something other than a step may wake it.
    pub(super) fn try_release(
        &mut self,
        until: DateTime<Utc>,
        now: DateTime<Utc>,
        plan: Option<Plan>,
    ) -> RoundEvent {
        match self.other_wait(now) {
            Some(OtherWait::Hidden) => {
                return RoundEvent::SearchBegun(Search { until, since: now, plan });
            }
            Some(OtherWait::Absent) => self.release(until, now),
            Some(OtherWait::Present) => self.watch(),
            None => {}
        }
        plan.map_or(RoundEvent::Ended, RoundEvent::Planned)
    }

    pub(super) fn end_search(&mut self, is_found: Option<bool>) {
        if let Phase::Searching(Search { until, since, .. }) = *self.round.phase() {
            match is_found {
                Some(true) => self.watch(),
                Some(false) => self.release(until, since),
                // The next round tries again.
                None => {}
            }
        }
        self.round.apply(RoundEvent::SearchEnded);
    }

    pub(super) fn end_commit(&mut self) {
        self.set_stored();
        if self.is_at_rest() {
            self.round.apply(RoundEvent::StoredAtRest);
            // The worker drops them. The end of a child can still continue this copy.
            self.effects = Effects::default();
            self.races.end_postponement();
        } else {
            self.round.apply(RoundEvent::Stored);
        }
    }

    pub(super) fn fail_commit(&mut self, error: &postrider_core::Error, now: DateTime<Utc>) {
        let event = if self.pending.carries_child {
            // The child stores its end itself now, so this copy is ahead of the store.
            RoundEvent::Outdated
        } else if error.kind() == ErrorKind::Conflict {
            RoundEvent::Conflict
        } else {
            if class_of(error) == ErrorClass::Invalid && !self.pending.entries.is_empty() {
                let entries = mem::take(&mut self.pending.entries);
                self.discard_changes(format!("cannot store the next step: {error}"), now);
                let cause = error.source().and_then(|cause| cause.downcast_ref());
                if cause.map(postrider_core::Error::kind) == Some(ErrorKind::Unsupported) {
                    entries.iter().for_each(|entry| self.keep_success(entry));
                }
            }
            RoundEvent::NotStored
        };
        self.round.apply(event);
    }
}
