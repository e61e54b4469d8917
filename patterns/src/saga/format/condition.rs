//! Whether a saga needs help, and how its state stores that.
//!
//! The state has one status, `Stuck`, for all conditions but the normal one. The condition follows from [`StuckBy`] and the holds.

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::{
    holds::{Hold, Holds},
    info::{SagaInfo, SagaStatus},
    inputs::Input,
    journal::StepId,
    progress::Progress,
};
use crate::error::codes;

/// What keeps a saga from going on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Normal,
    /// A failure waits for its repair. The other steps go on.
    Held,
    /// As `Held`, but an operator has asked for the attempts, and no instance has begun them yet.
    Retried,
    /// An operator has paused it. It may also be held or broken.
    Paused,
    /// It has a [reason](crate::saga::StuckReason) to be stuck. That stays until a later attempt makes progress.
    Broken,
}

/// The origin of the [problem](SagaInfo::problem) of a stuck saga. A paused or broken saga can have holds too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StuckBy {
    Hold,
    Pause,
    Breakage,
}

impl SagaInfo {
    /// Whether failed tasks are its only problem. A broken saga has another one, such as a refused undo.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_redrive(&self) -> bool {
        self.holds_only_tasks() && self.condition() != Condition::Broken
    }

    /// Whether it needs another repair than a retry, which would only offer a kept failure to the function again.
    pub(crate) fn ignores_retry(&self) -> bool {
        let is_failure = |it: &Input| matches!(it, Input::Ended(_, end) if end.outcome.is_err());
        let keeps_failure = !self.holds.is_holding() && self.inputs().iter().any(is_failure);
        self.is_paused() || self.awaits_redrive() || keeps_failure
    }

    pub(crate) fn condition(&self) -> Condition {
        if self.status != SagaStatus::Stuck {
            Condition::Normal
        } else if self.is_paused() {
            Condition::Paused
        } else if !self.is_stuck_by_hold() || !self.holds.is_holding() {
            Condition::Broken
        } else if self.holds.all().all(|(_, hold)| hold.is_retried) {
            Condition::Retried
        } else {
            Condition::Held
        }
    }

    /// Whether its problem describes a hold.
    pub(crate) fn is_stuck_by_hold(&self) -> bool {
        self.stuck_by == Some(StuckBy::Hold)
    }

    /// Whether callers do not have to wait for the saga any longer.
    pub(crate) fn has_outcome(&self) -> bool {
        self.status.is_final() || self.needs_help()
    }

    pub(crate) fn needs_help(&self) -> bool {
        match self.condition() {
            Condition::Normal | Condition::Retried => false,
            Condition::Held | Condition::Paused | Condition::Broken => true,
        }
    }

    /// Derives the status and the problem from the progress, the pause and the holds. The saga is no longer broken.
    pub(crate) fn reassess(&mut self, progress: &Progress) {
        let status = SagaStatus::of(progress);
        let stuck = problem(&self.holds, progress).filter(|_| !status.is_final());
        let (problem, since) = stuck.unzip();
        self.set_problem(problem, if self.is_paused() { StuckBy::Pause } else { StuckBy::Hold });
        self.stuck_since = since;
        self.status = if self.problem.is_some() { SagaStatus::Stuck } else { status };
    }

    /// Returns since when the saga is stuck.
    pub(crate) fn set_broken(&mut self, problem: String, now: DateTime<Utc>) -> DateTime<Utc> {
        self.status = SagaStatus::Stuck;
        self.set_problem(Some(problem), StuckBy::Breakage);
        *self.stuck_since.get_or_insert(now)
    }

    /// Shows a caller the problem of a held descendant. This copy is not stored.
    pub(crate) fn show_hold_of(&mut self, child: &Self) {
        let problem = child.problem.as_ref();
        let problem = problem.map(|text| format!("{text}. This concerns its child '{}'", child.id));
        self.set_problem(problem, StuckBy::Hold);
    }

    /// Shows a caller why a program could not continue the saga. This copy is not stored.
    pub(crate) fn show_breakage(&mut self, problem: Option<String>) {
        self.set_problem(problem, StuckBy::Breakage);
    }

    fn set_problem(&mut self, problem: Option<String>, origin: StuckBy) {
        self.stuck_by = problem.is_some().then_some(origin);
        self.problem = problem;
    }
}

/// Returns why the saga is stuck, and since when.
fn problem(holds: &Holds, progress: &Progress) -> Option<(String, DateTime<Utc>)> {
    if let Some(since) = holds.paused_at {
        return Some(("paused by an operator. Resume the saga, or cancel it".to_owned(), since));
    }
    let (step, hold) = holds.all().find(|(_, hold)| !hold.is_retried || hold.next.is_some())?;
    Some((
        if hold.is_retried { retried(step, hold) } else { held(step, hold, progress) },
        hold.since,
    ))
}

fn held(step: Option<StepId>, hold: &Hold, progress: &Progress) -> String {
    let advice = match hold.error.code() {
        codes::MESSAGE_LOST => "Answer the step if the task has run, and rerun it otherwise",
        _ if hold.has_result => "Deploy a function that decodes the result, or answer the step",
        _ if hold.next == Some(hold.until) => {
            "Correct the cause. If the step has a task, redrive or rerun it"
        }
        _ => "Correct the cause, and the saga continues",
    };
    let subject = step.map_or_else(|| "the function".to_owned(), |step| progress.describe(step));
    let until = hold.until.format("%F %T");
    format!("held until {until} UTC, because {subject} has failed: {}. {advice}", hold.error)
}

fn retried(step: Option<StepId>, hold: &Hold) -> String {
    let advice = match hold.error.code() {
        codes::MESSAGE_LOST => "Answer the step if the task has run, and rerun it otherwise",
        _ => "It is tried again as soon as an instance of this release runs",
    };
    let subject = step.map_or_else(|| "the function".to_owned(), |step| format!("step {step}"));
    let until = hold.until.format("%F %T");
    let (code, message) = (hold.error.code(), hold.error.message());
    format!("held until {until} UTC, because {subject} has failed: {code}: {message}. {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{error::HandlerError, saga::format::End};

    #[test]
    fn a_broken_saga_with_a_kept_failure_ignores_a_retry() {
        let now = DateTime::UNIX_EPOCH;
        let mut info = SagaInfo::new("order-7", "order", uuid::Uuid::nil(), now);
        info.set_broken("the saga failed after its pivot".to_owned(), now);
        assert!(!info.ignores_retry());
        info.add_end(0, End::settled(Err(HandlerError::internal("no")), now));
        assert!(info.ignores_retry());
    }

    fn held_saga() -> SagaInfo {
        let now = DateTime::UNIX_EPOCH;
        let mut info = SagaInfo::new("order-7", "order", uuid::Uuid::nil(), now);
        let hold = Hold::after(None, &HandlerError::internal("no").with_code("BUG"), now, now);
        info.holds.steps.insert(2, hold);
        info.reassess(&Progress::default());
        info
    }

    #[test]
    fn a_retried_hold_needs_no_help() {
        let mut info = held_saga();
        assert_eq!(info.condition(), Condition::Held);

        info.holds.retry();
        info.reassess(&Progress::default());
        assert!(!info.needs_help());

        info.set_broken("the function has changed".to_owned(), DateTime::UNIX_EPOCH);
        assert!(info.needs_help());
    }
}
