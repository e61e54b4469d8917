//! Whether a saga needs help, and how its state stores that.
//!
//! The state has one status, `Stuck`, for all conditions but the normal one, and a text for the operator. The condition is read
//! from that text, so [`HELD`] and [`retried`] are part of the stored format.

use chrono::{DateTime, Utc};

use super::{
    holds::{Hold, Holds},
    info::{SagaInfo, SagaStatus},
    inputs::Input,
    journal::StepId,
    progress::Progress,
};
use crate::error::{HELD, codes};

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
        let is_held = self.problem.as_ref().is_some_and(|problem| problem.starts_with(HELD));
        if self.status != SagaStatus::Stuck {
            Condition::Normal
        } else if self.is_paused() {
            Condition::Paused
        } else if !is_held || !self.holds.is_holding() {
            Condition::Broken
        } else if self.holds.all().all(|(_, hold)| hold.is_retried) {
            Condition::Retried
        } else {
            Condition::Held
        }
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
        (self.problem, self.stuck_since) =
            problem(&self.holds, progress).filter(|_| !status.is_final()).unzip();
        self.status = if self.problem.is_some() { SagaStatus::Stuck } else { status };
    }

    /// Returns since when the saga is stuck.
    pub(crate) fn set_broken(&mut self, problem: String, now: DateTime<Utc>) -> DateTime<Utc> {
        self.status = SagaStatus::Stuck;
        self.problem = Some(problem);
        *self.stuck_since.get_or_insert(now)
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
    format!("{HELD}{until} UTC, because {subject} has failed: {}. {advice}", hold.error)
}

/// No byte of this text may change.
fn retried(step: Option<StepId>, hold: &Hold) -> String {
    let advice = match hold.error.code() {
        codes::MESSAGE_LOST => "Answer the step if the task has run, and rerun it otherwise",
        _ => "It is tried again as soon as an instance of this release runs",
    };
    let subject = step.map_or_else(|| "the function".to_owned(), |step| format!("step {step}"));
    let until = hold.until.format("%F %T");
    let (code, message) = (hold.error.code(), hold.error.message());
    format!("{HELD}{until} UTC, because {subject} has failed: {code}: {message}. {advice}")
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

    #[test]
    fn a_retried_hold_keeps_its_stored_text_and_needs_no_help() {
        let now = DateTime::UNIX_EPOCH;
        let mut info = SagaInfo::new("order-7", "order", uuid::Uuid::nil(), now);
        let hold = Hold::after(None, &HandlerError::internal("no").with_code("BUG"), now, now);
        info.holds.steps.insert(2, hold);
        info.reassess(&Progress::default());
        assert_eq!(info.condition(), Condition::Held);

        info.holds.retry();
        info.reassess(&Progress::default());
        let stored = "held until 1970-01-01 00:00:00 UTC, because step 2 has failed: BUG: no. It is tried again as soon as an \
                      instance of this release runs";
        assert_eq!(info.problem.as_deref(), Some(stored));
        assert!(!info.needs_help());

        info.set_broken("the function has changed".to_owned(), now);
        assert!(info.needs_help());
    }
}
