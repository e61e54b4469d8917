//! Whether a saga accepts a command, and above all whether it can still be undone.
//!
//! The client asks before it stores a command, so that its answer is true. The engine asks again when it receives a cancellation, an
//! answer or a skip. The delivery of inbox messages asks for the cancellation of a child.
//!
//! The same line holds for failures: one before the pivot undoes the saga, and one after it makes the saga stuck.

use crate::saga::format::{
    Action, Condition, JournalEntry, Progress, SagaInfo, StepId, StepStatus,
};

/// How far a run is, as far as that matters for undoing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The function has not returned, or not even started.
    BeforePivot,
    /// The function has passed its pivot, and may have returned.
    AfterPivot,
    /// The function has returned a result, without a pivot.
    Succeeded,
    /// The function has failed or was cancelled. Its steps are being undone, or are undone.
    Failed,
    /// The function has asked for a next run. The steps of this run stay, and the next one begins before its pivot.
    Continuing { has_pivot: bool },
}

impl Stage {
    const fn of(progress: &Progress) -> Self {
        let has_pivot = progress.pivot.is_some();
        match progress.end {
            _ if progress.continues_with.is_some() => Self::Continuing { has_pivot },
            _ if has_pivot => Self::AfterPivot,
            None => Self::BeforePivot,
            Some(Ok(_)) => Self::Succeeded,
            Some(Err(_)) => Self::Failed,
        }
    }
}

/// What a client, an operator or a parent asks of a saga.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Command {
    Cancel,
    /// Its parent undoes the step that has started it.
    CancelByParent,
    /// An operator answers that step, which must not do its work as well.
    CancelForAnswer,
    Answer(StepId),
    Skip(StepId),
    Retry,
    Rerun,
    Pause,
    Resume,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ruling {
    Accepted,
    /// It does nothing to this run. It waits in the state, for a next run if there is one.
    Deferred,
    /// It would change nothing, for this reason.
    Needless(&'static str),
    /// A skip is possible, but the saga first undoes this later step.
    Premature(StepId),
    Refused(&'static str),
}

/// Judges a command. Only a skip, a retry, a rerun and a resumption need the state, and a retry needs no progress.
pub(crate) fn judge(command: Command, info: Option<&SagaInfo>, progress: &Progress) -> Ruling {
    let is_paused = info.is_some_and(SagaInfo::is_paused);
    match command {
        Command::Cancel => match Stage::of(progress) {
            Stage::BeforePivot => Ruling::Accepted,
            Stage::Continuing { .. } => Ruling::Deferred,
            Stage::Failed => Ruling::Needless("the saga has failed already"),
            Stage::AfterPivot | Stage::Succeeded => Ruling::Refused(
                "the saga has succeeded or passed its pivot, so it cannot be undone",
            ),
        },
        // The parent reads from the end of the child whether it was undone.
        Command::CancelByParent => match Stage::of(progress) {
            Stage::BeforePivot | Stage::Succeeded => Ruling::Accepted,
            Stage::AfterPivot | Stage::Continuing { .. } | Stage::Failed => Ruling::Deferred,
        },
        Command::CancelForAnswer => match Stage::of(progress) {
            Stage::BeforePivot | Stage::Succeeded => Ruling::Accepted,
            Stage::Continuing { has_pivot: false } | Stage::Failed => Ruling::Deferred,
            Stage::AfterPivot | Stage::Continuing { has_pivot: true } => {
                Ruling::Refused("has passed its pivot, and will do its work")
            }
        },
        Command::Answer(step) => {
            let is_signal = || matches!(progress.steps[step].request.action, Action::Signal(_));
            match progress.is_running(step) && !is_signal() {
                true => Ruling::Accepted,
                false => Ruling::Refused("the step is not running, or waits for a signal"),
            }
        }
        Command::Skip(step) => judge_skip(step, info, progress),
        Command::Retry if is_paused => Ruling::Refused("the saga is paused; resume it"),
        Command::Retry => match info {
            Some(info) if info.condition() == Condition::Normal => {
                Ruling::Needless("the saga is not stuck")
            }
            Some(info) if info.awaits_redrive() => {
                Ruling::Needless("the saga waits for a failed task; redrive that, or rerun it")
            }
            _ => Ruling::Accepted,
        },
        Command::Rerun => {
            let mut failed = info.into_iter().flat_map(SagaInfo::failed_tasks);
            match failed.any(|(step, ..)| progress.is_running(step)) {
                true => Ruling::Accepted,
                false => Ruling::Refused("the saga waits for no failed task"),
            }
        }
        Command::Resume if !is_paused => Ruling::Refused("the saga is not paused"),
        Command::Pause | Command::Resume => Ruling::Accepted,
    }
}

fn judge_skip(step: StepId, info: Option<&SagaInfo>, progress: &Progress) -> Ruling {
    let needs_undo = |step: &StepId| {
        progress.steps.get(*step).is_some_and(|step| step.status == StepStatus::Compensating)
    };
    if !needs_undo(&step) {
        return Ruling::Needless("the step does not have to be undone");
    }
    let mut later = (step + 1..progress.steps.len()).filter(needs_undo);
    let first = later.rfind(|later| !info.is_some_and(|info| info.will_skip(*later)));
    first.map_or(Ruling::Accepted, Ruling::Premature)
}

/// Whether the steps that a run has completed can still be undone: by a failure, a cancellation, or the parent that awaits it.
pub(crate) fn can_be_undone(info: &SagaInfo, progress: &Progress) -> bool {
    let has_parent = info.parent.is_some() && !info.is_detached;
    let command = if has_parent { Command::CancelByParent } else { Command::Cancel };
    judge(command, Some(info), progress) == Ruling::Accepted
}

/// Whether an entry must not be stored if a cancellation came first: it begins work, or ends the stage before the pivot.
pub(super) fn outruns_cancellation(entry: &JournalEntry) -> bool {
    entry.pivot || matches!(entry.end, Some(Ok(_))) || begins_work(entry)
}

/// Whether an entry must not be stored if a pause came first.
pub(super) fn outruns_pause(entry: &JournalEntry) -> bool {
    entry.end.is_some() || begins_work(entry)
}

fn begins_work(entry: &JournalEntry) -> bool {
    let only_waits = |action: &Action| {
        matches!(action, Action::Sleep(_) | Action::Signal(_) | Action::Event { .. })
    };
    !entry.steps.iter().all(|step| only_waits(&step.action))
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, TimeDelta};
    use uuid::Uuid;

    use super::*;
    use crate::{
        HandlerError,
        saga::format::{End, Hold},
    };

    #[test]
    fn a_retry_is_needless_for_a_held_task_unless_the_saga_has_another_problem() {
        let now = DateTime::UNIX_EPOCH;
        let error = HandlerError::internal("a bug");
        let mut info = SagaInfo::new("a", "order", Uuid::nil(), now);
        info.holds.steps.insert(0, Hold::after(None, &error, now + TimeDelta::days(1), now));
        info.add_end(0, End { is_settled: false, ..End::settled(Err(error), now) });
        let progress = Progress::default();
        info.reassess(&progress);
        assert!(matches!(judge(Command::Retry, Some(&info), &progress), Ruling::Needless(_)));

        info.set_broken("step 1 cannot be undone".to_owned(), now);
        assert_eq!(judge(Command::Retry, Some(&info), &progress), Ruling::Accepted);
    }
}
