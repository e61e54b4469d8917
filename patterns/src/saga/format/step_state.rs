//! The states of a step, and all transitions between them.
//!
//! A failed task with an undo is `BeingCancelled` before that undo runs. The public [`StepStatus`] calls all three states of
//! undoing `Compensating`.

use chrono::{DateTime, Utc};

use super::{
    journal::{Action, StepRequest},
    progress::StepStatus,
};

/// What the journal says about a step.
///
/// A result is *settled* if it shows all that the step has done. That of a task is not after a failure, because a redrive can
/// run it, nor after an operator's answer. Nor is that of a child whose result the function could not decode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepState {
    Running,
    Completed {
        is_settled: bool,
    },
    Failed {
        is_settled: bool,
    },
    /// The saga has cancelled its child or task, and waits for the end.
    BeingCancelled {
        since: DateTime<Utc>,
        has_result: bool,
    },
    /// Its child has succeeded, and must undo its own steps.
    UndoingOwnSteps {
        is_settled: bool,
    },
    /// Its undo must run.
    Undoing,
    Undone,
    /// It is not needed, and nothing undoes it.
    Discarded,
}

/// What an entry of the journal does to a step.
#[derive(Debug, Clone, Copy)]
pub(super) enum Transition {
    Succeeded,
    Failed {
        is_rejected: bool,
    },
    /// The result in the same entry is not settled.
    Unsettled,
    /// The function has dropped the step, or the saga has failed.
    Dropped,
    /// The saga has succeeded.
    Outlived,
    /// Its cancelled child or task has ended.
    Stopped {
        is_undone: bool,
    },
    Undone,
}

impl StepState {
    pub(crate) const fn after(
        self,
        transition: Transition,
        request: &StepRequest,
        at: DateTime<Utc>,
    ) -> Self {
        use StepState::{
            BeingCancelled, Completed, Discarded, Failed, Running, Undoing, UndoingOwnSteps, Undone,
        };

        let has_undo = request.has_undo();
        let is_child = request.is_awaited() && matches!(request.action, Action::Child(_));
        let is_task = request.is_awaited() && matches!(request.action, Action::Task(_));
        match (transition, self) {
            // The function receives the result of each step once, and the saga records an undo only if that is due.
            (Transition::Succeeded, _) => Completed { is_settled: true },
            (Transition::Failed { is_rejected: false }, _) if has_undo => Undoing,
            (Transition::Failed { .. }, _) => Failed { is_settled: true },
            (Transition::Undone, _) => Undone,

            // A child undoes its steps at once. A task is cancelled before its undo, or when its step is dropped.
            (Transition::Unsettled, _) if is_child => UndoingOwnSteps { is_settled: false },
            (Transition::Unsettled, Completed { .. }) => Completed { is_settled: false },
            (Transition::Unsettled, Failed { .. }) => Failed { is_settled: false },
            (Transition::Unsettled, Undoing) => BeingCancelled { since: at, has_result: true },
            (
                Transition::Unsettled,
                Running | BeingCancelled { .. } | UndoingOwnSteps { .. } | Undone | Discarded,
            ) => self,

            (Transition::Dropped | Transition::Outlived, Running) if is_child || is_task => {
                BeingCancelled { since: at, has_result: false }
            }
            (
                Transition::Dropped,
                Completed { is_settled: false } | Failed { is_settled: false },
            ) => BeingCancelled { since: at, has_result: true },
            (Transition::Dropped, Completed { .. }) if is_child && !has_undo => {
                UndoingOwnSteps { is_settled: true }
            }
            (Transition::Dropped, Running | Completed { .. }) | (Transition::Outlived, Running) => {
                if has_undo {
                    Undoing
                } else {
                    Discarded
                }
            }
            (Transition::Outlived, Completed { .. })
            | (
                Transition::Dropped | Transition::Outlived,
                Failed { .. }
                | BeingCancelled { .. }
                | UndoingOwnSteps { .. }
                | Undoing
                | Undone
                | Discarded,
            ) => self,

            (Transition::Stopped { .. }, _) if has_undo => Undoing,
            (Transition::Stopped { is_undone: false }, _) => Discarded,
            (Transition::Stopped { is_undone: true }, BeingCancelled { has_result: true, .. }) => {
                Failed { is_settled: true }
            }
            (Transition::Stopped { is_undone: true }, _) => Undone,
        }
    }

    pub(crate) const fn status(self) -> StepStatus {
        match self {
            Self::Running => StepStatus::Running,
            Self::Completed { .. } => StepStatus::Completed,
            Self::Failed { .. } => StepStatus::Failed,
            Self::BeingCancelled { .. } | Self::UndoingOwnSteps { .. } | Self::Undoing => {
                StepStatus::Compensating
            }
            Self::Undone => StepStatus::Compensated,
            Self::Discarded => StepStatus::Discarded,
        }
    }
}
