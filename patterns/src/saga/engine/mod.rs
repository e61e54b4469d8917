//! Decides what a saga stores and does, without I/O.
//!
//! The [worker](super::worker) passes everything that happens to [`Engine::handle`], and carries out what [`Engine::next`] returns.
//!
//! | question | module |
//! |---|---|
//! | in which order a saga does what, and what a pause stops | [`next`] |
//! | how far it is in that order | [`round`] |
//! | whether it can still be undone, and which commands it accepts | [`mod@judge`] |
//! | what its next commit holds | [`pending`] |
//! | when it leaves the memory, and when it is stuck | [`custody`] |
//! | which failures wait for a repair | [`holding`] |
//! | which effects start or end, and with which keys and retries | [`effects`], [`work`] |

mod custody;
mod effects;
mod execution;
mod failures;
mod holding;
mod inputs;
mod judge;
mod linked;
mod next;
mod other_waits;
mod pending;
mod races;
mod restore;
mod round;
mod sending;
mod stalled_waits;
mod step_records;
#[cfg(test)]
#[path = "../../../tests/saga/engine/mod.rs"]
mod tests;
mod turns;
mod work;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Error;
use serde_json::Value;

pub use self::execution::Execution;
use self::{
    custody::Custody,
    effects::Effects,
    failures::Failures,
    holding::Holding,
    pending::Pending,
    races::Races,
    round::{Round, RoundEvent},
    step_records::StepRecords,
};
pub(crate) use self::{
    custody::Room,
    effects::{AttemptWait, AttemptWaits, Done},
    inputs::UnstoredResults,
    judge::{Command, Ruling, can_be_undone, judge},
    next::{MAX_IDLE, Need, Run, Surroundings},
    other_waits::has_timer,
    pending::{Encoder, Terms},
    races::{Awaited, CaughtUp},
    restore::Resumed,
    round::STORE_RETRIES,
    work::{Assignment, MarkKeys, Policy, UndoSignal, Unfinished, UnfinishedWork, Withdrawn, Work},
};
use crate::{
    error::HandlerError,
    saga::{
        format::{
            Effect, End, FailedAttempts, Progress, SagaInfo, StepAddress, StepId, StepProgress,
        },
        function::StuckReason,
    },
    store::Lane,
};

/// A saga that this instance executes.
pub(crate) struct Engine {
    info: SagaInfo,
    /// The state in the store and its version. `None` before the start.
    stored: Option<(SagaInfo, u64)>,
    /// The length of the journal in the store.
    stored_entries: u64,
    execution: Execution,
    round: Round,
    custody: Custody,
    pending: Pending,
    steps: StepRecords,
    effects: Effects,
    failures: Failures,
    races: Races,
    holding: Holding,
    /// The length of the journal when it was last found that something other than a step may wake the function.
    watched_at: Option<u64>,
}

/// Something that has happened to a saga.
pub(crate) enum Trigger<'a> {
    /// It is new and not stored yet. With the room of its instance, unless it cannot stay there.
    Started(Option<Room>),
    /// Its instance leaves it to the next one that has room.
    HandedOver,
    /// It was loaded, but its instance cannot run one of its steps.
    CannotRun(&'a StuckReason),
    /// Its stored attempts, and its mark as failing. Needed after a load if it [may have some](Engine::may_have_failures).
    FailuresRead(Vec<FailedAttempts>, Option<FailedAttempts>),
    /// It could not be restored, and waits in this lane for an instance that can.
    Parked(Lane),
    /// It was loaded from a lane other than that of its function.
    Adopted {
        was_parked: bool,
    },
    EffectEnded(Done),
    /// The effect may be retried.
    AttemptFailed(Effect, HandlerError),
    /// Its state was read from the store, with this version. It may have new [inputs](crate::saga::format::Input).
    StateRead(Box<SagaInfo>, u64),
    /// Its only child offers an end that is not stored yet. [`Engine::carries_child`] returns whether the saga has taken it.
    ChildEnded(&'a StepAddress, End),
    /// It was loaded again, after a copy with these results was dropped.
    Reloaded(UnstoredResults),
    Stored,
    NotStored(&'a Error),
    CaughtUp(CaughtUp),
    /// While catching up: this step has missed an event that would decide a race. With the problem.
    EventMissed(StepId, String),
    /// It can try again after this pause.
    NotCaughtUp(TimeDelta),
    /// Whether its function also waits for something other than its steps. `None` if that could not be found out.
    OtherWaitSearched(Option<bool>),
    /// Nothing has happened for a while, and it has nothing to do before this time.
    Idle(DateTime<Utc>),
    /// The store has entries or a state that this copy cannot take over.
    Outdated,
    /// Another instance executes the saga, or this one is stopping.
    Lost,
}

impl Engine {
    pub(super) fn handle(&mut self, trigger: Trigger<'_>, now: DateTime<Utc>) {
        match trigger {
            Trigger::Started(room) => self.release_if_waiting(room, now),
            Trigger::HandedOver => self.hand_over(now),
            Trigger::CannotRun(reason) => self.stop(reason, now),
            Trigger::FailuresRead(attempts, mark) => self.failures.restore(attempts, mark),
            Trigger::Parked(lane) => self.custody = Custody::Parked(lane),
            Trigger::Adopted { was_parked } => self.adopt(was_parked, now),
            Trigger::EffectEnded(done) => self.finish(done, now),
            Trigger::AttemptFailed(effect, error) => self.failures.add(effect, &error, now),
            Trigger::StateRead(info, version) => self.take_over(*info, version, now),
            Trigger::ChildEnded(to, end) => self.take_end(to, end, now),
            Trigger::Reloaded(results) => self.recover(results, now),
            Trigger::Stored => self.end_commit(),
            Trigger::NotStored(error) => self.fail_commit(error, now),
            Trigger::CaughtUp(caught_up) => self.races.set_caught_up(caught_up, now),
            Trigger::EventMissed(step, problem) => self.miss_event(step, &problem, now),
            Trigger::NotCaughtUp(pause) => self.races.postpone(now + pause),
            Trigger::OtherWaitSearched(is_found) => self.end_search(is_found),
            Trigger::Idle(until) => {
                let event = self.try_release(until, now, None);
                self.round.apply(event);
            }
            Trigger::Outdated => self.round.apply(RoundEvent::Outdated),
            Trigger::Lost => self.round.apply(RoundEvent::Lost),
        }
    }

    pub(super) const fn info(&self) -> &SagaInfo {
        &self.info
    }

    pub(super) const fn progress(&self) -> &Progress {
        self.execution.progress()
    }

    pub(super) fn stored_version(&self) -> Option<u64> {
        self.stored.as_ref().map(|(_, version)| *version)
    }

    pub(super) const fn stored_entries(&self) -> u64 {
        self.stored_entries
    }

    /// Waits until something other than a step wakes the function. The saga then [breaks](crate::saga::StuckReason::ForeignWait).
    pub(super) fn woken(&self) -> impl Future<Output = ()> + Send + use<> {
        self.execution.woken()
    }

    fn step(&self, step: StepId) -> &StepProgress {
        &self.progress().steps[step]
    }

    /// Returns the input of the next run, if nothing remains of this one.
    fn next_input(&self) -> Option<&Value> {
        self.progress().continues_with.as_ref().filter(|_| self.progress().is_finished())
    }
}
