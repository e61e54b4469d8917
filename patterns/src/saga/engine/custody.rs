//! Who may execute a saga, and the ways in which an instance gives it up.

use chrono::{DateTime, Datelike, Utc};

use super::Engine;
use crate::{
    error::{ErrorClass, HandlerError, codes},
    saga::{
        format::{Action, Condition, holds::next_attempt},
        function::StuckReason,
    },
    store::Lane,
};

/// Not every store can represent later times.
const LAST_YEAR: i32 = 9_999;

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
    /// As `Reload`, in a lane whose instances can claim it at once. No running one can execute it.
    Parked(Lane),
}

impl Custody {
    pub(crate) const fn needs_reload(&self) -> bool {
        match self {
            Self::Owned | Self::Released { .. } => false,
            Self::Reload { .. } | Self::Parked(_) => true,
        }
    }

    /// Returns when any instance can claim a saga that this one has given up.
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
    pub(crate) fn release(&mut self, time: DateTime<Utc>, now: DateTime<Utc>) {
        self.info.update(self.execution.progress(), now);
        let time = Some(time).filter(|time| time.year() <= LAST_YEAR);
        self.custody = match self.info.condition() {
            Condition::Normal => Custody::Released { until: time },
            Condition::Held | Condition::Retried | Condition::Paused | Condition::Broken => {
                Custody::Reload { at: time }
            }
        };
    }

    /// Makes the saga stuck. It is tried again later, unless that could only repeat a refusal.
    pub(crate) fn stop(&mut self, reason: &StuckReason, now: DateTime<Utc>) {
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
        self.set_broken(reason.to_string(), now);
        if let Some(step) = refused {
            self.info.add_refusal(step);
            self.custody = Custody::Reload { at: None };
        }
    }

    pub(crate) fn set_broken(&mut self, problem: String, now: DateTime<Utc>) {
        let since = self.info.set_broken(problem, now);
        self.custody = Custody::Reload { at: Some(next_attempt(since, now)) };
    }

    /// Leaves a saga that this instance could not restore to those of a lane.
    pub(crate) fn park(&mut self, lane: Lane) {
        self.custody = Custody::Parked(lane);
    }

    /// Moves the saga into the lane of its function, before any of its steps is sent.
    pub(crate) fn adopt(&mut self, was_parked: bool, now: DateTime<Utc>) {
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
