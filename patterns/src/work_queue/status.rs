use crate::error::HandlerError;
pub use crate::error::task::TaskError;

/// Status of a tracked task.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskStatus {
    /// No worker has started the task, or its handler has [postponed](HandlerError::postpone) it.
    Queued,
    /// A worker is handling the task.
    Running {
        /// Delivery attempt, starting at 1.
        attempt: u32,
    },
    /// An attempt failed, and the task waits for the next one.
    Retrying {
        /// The failed delivery attempt, starting at 1.
        attempt: u32,
    },
    /// The task was completed.
    Done,
    /// The task failed and was dead-lettered.
    Failed(HandlerError),
    /// The task was cancelled before it was completed.
    Cancelled,
    /// The task was skipped as a duplicate.
    Duplicate,
    /// No more reports will arrive, for this reason. The task may still be handled.
    Unknown(String),
}

impl TaskStatus {
    /// Returns whether the status cannot change any more.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        !matches!(self, Self::Queued | Self::Running { .. } | Self::Retrying { .. })
    }
}

/// Progress that a handler reported.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TaskProgress {
    /// Completed fraction, from 0 to 1.
    pub fraction: f64,
    /// Description of the current step.
    pub message: String,
}

/// Status and progress of a tracked task.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TaskState {
    /// Current status.
    pub status: TaskStatus,
    /// Last reported progress.
    pub progress: Option<TaskProgress>,
}
