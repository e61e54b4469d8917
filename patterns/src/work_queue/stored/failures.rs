//! The errors of the attempts of a task.

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::record::Record;
use crate::error::{HandlerError, truncate};

/// Each change of the status writes them again.
const MAX_FAILURES: usize = 10;
const MAX_TEXT_BYTES: usize = 500;

/// A failed attempt of a stored task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskFailure {
    /// When the attempt has failed.
    pub at: DateTime<Utc>,
    /// The number of the attempt, which begins again at 1 after a redrive. It is 0 if the task has never started.
    pub attempt: u32,
    /// The error, with a message of at most 500 bytes.
    pub error: HandlerError,
}

impl Record {
    /// The first failure always stays, because later ones may only follow from it.
    pub(super) fn with_failure(mut self, error: &HandlerError) -> Self {
        if self.failures.len() >= MAX_FAILURES {
            self.failures.remove(1);
        }
        let error = error.abridged(|text| truncate(text, MAX_TEXT_BYTES).into_owned());
        self.failures.push(TaskFailure { at: self.updated_at, attempt: self.attempt, error });
        self
    }
}
