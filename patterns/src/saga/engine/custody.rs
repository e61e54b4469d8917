//! Which instance may execute a saga, and the ways in which it releases one.

use std::time::Duration;

use chrono::{DateTime, Datelike, Utc};

use super::{Engine, other_waits::OtherWait};
use crate::{
    error::{ErrorClass, HandlerError, codes},
    saga::{
        format::{Action, Condition, next_attempt},
        function::StuckReason,
    },
    store::Lane,
};

/// Not every store can represent later times.
const LAST_YEAR: i32 = 9_999;

/// A saga stays in memory during a wait of this length, and during the longer one if half of the places are free.
const MIN_RELEASE: Duration = Duration::from_millis(100);
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// With this number of entries, a replay for each signal or sleep would cost more than a free place is worth.
const LONG_JOURNAL: u64 = 32;

/// A parent with so many steps stays in memory between the ends of its children, also if these need all places.
const MANY_STEPS: usize = 256;

/// The places for active sagas in an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    pub(crate) max: usize,
    pub(crate) used: usize,
    /// Those of sagas that wait for others. They do not count as used.
    pub(crate) lent: usize,
}

/// Whether this instance executes the saga. This is apart from its [condition](Condition), because a held saga still runs its
/// other steps.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Custody {
    Owned,
    /// It only waits. Any instance can claim it at this time, or after an input. This copy can still go on.
    Released {
        until: Option<DateTime<Utc>>,
    },
    /// As `Released`, but the saga is stuck. This copy cannot go on, because its function may have had a refused turn.
    Reload {
        at: Option<DateTime<Utc>>,
    },
    /// No running instance has its function or patch. It waits in this lane, where one that starts can claim it at once.
    Parked(Lane),
}

impl Custody {
    pub(crate) const fn needs_reload(&self) -> bool {
        match self {
            Self::Owned | Self::Released { .. } => false,
            Self::Reload { .. } | Self::Parked(_) => true,
        }
    }

    /// Returns when any instance can claim a saga that this one has released.
    pub(crate) const fn due(&self) -> Option<DateTime<Utc>> {
        match self {
            Self::Owned => None,
            Self::Released { until: time } | Self::Reload { at: time } => *time,
            Self::Parked(_) => Some(DateTime::UNIX_EPOCH),
        }
    }
}

impl Engine {
    pub(crate) const fn custody(&self) -> &Custody {
        &self.custody
    }

    /// Whether this instance no longer has to execute the saga.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.custody != Custody::Owned || self.info.status.is_final()
    }

    /// Lets any instance claim the saga at a time, or after an input.
    pub(super) fn release(&mut self, time: DateTime<Utc>, now: DateTime<Utc>) {
        self.note_unsent_steps();
        self.info.update(self.execution.progress(), now);
        let time = Some(time).filter(|time| time.year() <= LAST_YEAR);
        self.custody = match self.info.condition() {
            Condition::Normal => Custody::Released { until: time },
            Condition::Held | Condition::Retried | Condition::Paused | Condition::Broken => {
                Custody::Reload { at: time }
            }
        };
    }

    /// Whether a saga that has nothing to do before `until` stays in memory, because that is cheaper and hinders no other saga.
    pub(super) fn stays_in_memory(
        &self,
        until: DateTime<Utc>,
        room: Room,
        now: DateTime<Utc>,
    ) -> bool {
        let progress = self.progress();
        let has_room = room.used <= room.max / 2;
        until <= now + if has_room { SHORT_WAIT } else { MIN_RELEASE }
            || (has_room && self.stored_entries >= LONG_JOURNAL)
            || (progress.has_awaited_steps()
                && progress.steps.len() >= MANY_STEPS
                && room.lent <= room.max / 10)
    }

    /// Releases a new saga that evidently only waits, unless it stays in an instance with this `room`.
    pub(super) fn release_if_waiting(&mut self, room: Option<Room>, now: DateTime<Utc>) {
        let mut deadlines = self.needed_effects().into_iter().map(|effect| self.deadline(effect));
        let until =
            deadlines.try_fold(DateTime::<Utc>::MAX_UTC, |first, until| Some(first.min(until?)));
        if let Some(until) = until.filter(|_| self.next_input().is_none() && !self.is_at_rest())
            && !room.is_some_and(|room| self.stays_in_memory(until, room, now))
            && self.other_wait(now) == Some(OtherWait::Absent)
        {
            self.release(until, now);
        }
    }

    /// Lets any instance claim the saga at once, unless it is at rest already.
    pub(super) fn hand_over(&mut self, now: DateTime<Utc>) {
        if !self.is_at_rest() {
            self.release(now, now);
        }
    }

    /// Returns `None` if the saga is stuck instead.
    pub(super) fn other_wait(&mut self, now: DateTime<Utc>) -> Option<OtherWait> {
        match self.execution.other_wait(now) {
            Ok(OtherWait::Hidden) if self.is_watched() => Some(OtherWait::Present),
            found => found.map_err(|reason| self.stop(&reason, now)).ok(),
        }
    }

    /// Notes that the saga stays in memory, because something other than a step may wake its function.
    pub(super) const fn watch(&mut self) {
        self.watched_at = Some(self.progress().entries);
    }

    pub(super) fn is_watched(&self) -> bool {
        self.watched_at == Some(self.progress().entries)
    }

    /// Makes the saga stuck. It is tried again later, unless that could only repeat a refusal.
    pub(super) fn stop(&mut self, reason: &StuckReason, now: DateTime<Utc>) {
        let refused = match reason {
            StuckReason::Held { step, until, error } => {
                return self.hold_turn(*step, error, *until, now);
            }
            StuckReason::UndoFailed { step, error, .. } if is_refusal(error) => Some(*step),
            StuckReason::FailedAfterPivot { step, error } => {
                self.forget_kept_failures(*step);
                step.filter(|step| match self.step(*step).request.action {
                    Action::Call(_) => is_refusal(error),
                    // An external system may have done a part of its work after any other error.
                    _ => error.class() == ErrorClass::Rejected,
                })
            }
            _ => None,
        };
        let problem = match reason {
            StuckReason::FailedAfterPivot { step: Some(step), error } => {
                // A retry repeats neither a task nor a child.
                let remedy = match self.step(*step).request.action {
                    Action::Task(_) if self.info.has_failed_task() => {
                        "Correct the cause and redrive or rerun the task, or"
                    }
                    Action::Child(_) if error.code() != codes::UNDECODABLE => {
                        "Do the work of the child by hand, and"
                    }
                    _ => "Correct the cause and retry the saga, or",
                };
                format!(
                    "the saga failed after its pivot, so it cannot be undone: {error}. {remedy} supply the result of the \
                     failed step, which is {}",
                    self.progress().describe(*step)
                )
            }
            _ => reason.to_string(),
        };
        self.set_broken(problem, now);
        if let Some(step) = refused {
            self.info.add_refusal(step);
            self.custody = Custody::Reload { at: None };
        }
    }

    pub(super) fn set_broken(&mut self, problem: String, now: DateTime<Utc>) {
        let since = self.info.set_broken(problem, now);
        self.custody = Custody::Reload { at: Some(next_attempt(since, now)) };
    }

    /// Moves the saga into the lane of its function, before any of its steps is sent.
    pub(super) fn adopt(&mut self, was_parked: bool, now: DateTime<Utc>) {
        self.pending.must_own = true;
        if was_parked && !self.is_at_rest() {
            self.info.update(self.execution.progress(), now);
        }
    }
}

/// Whether a service has refused a request for good. It returns the same error to each request with the same key.
fn is_refusal(error: &HandlerError) -> bool {
    !error.class().is_retryable() && error.code() != codes::UNDECODABLE
}
