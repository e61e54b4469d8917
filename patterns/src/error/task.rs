use thiserror::Error;

use super::HandlerError;
use crate::codec::CodecError;

/// The reason why a tracked or stored task has no result.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TaskError {
    /// The task failed and was dead-lettered.
    #[error("the task failed: {0}")]
    Failed(HandlerError),
    /// The task was cancelled.
    #[error("the task was cancelled")]
    Cancelled,
    /// The task was skipped as a duplicate.
    #[error("the task is a duplicate of another one with the same key")]
    Duplicate,
    /// No more reports will arrive. The task may still be handled.
    #[error("the outcome of the task is unknown: {cause}")]
    Unknown {
        /// Reason.
        cause: String,
    },
    /// The task was completed, but its result cannot be decoded.
    #[error("the task was completed, but its result cannot be decoded: {0}")]
    Codec(#[from] CodecError),
    /// The stored task was completed, but its result is too large or cannot be encoded.
    #[error("the task was completed, but its result was not stored: {0}")]
    ResultNotStored(HandlerError),
    /// The stored task cannot be read, for example because its retention has ended.
    #[error(transparent)]
    Store(postrider_core::Error),
}
