use thiserror::Error;

use super::{ErrorClass, HandlerError, class_of};

/// The error of a saga.
///
/// If a handler returns it by `?`, its caller receives the error of the saga function.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SagaError {
    /// The saga has failed, and its steps were undone.
    #[error("{0}")]
    Failed(HandlerError),
    /// The saga needs an operator or a new release. It continues afterwards.
    #[error("the saga is stuck: {0}")]
    Stuck(String),
    /// The saga could not be started, or its result is not available. It may be running.
    #[error(transparent)]
    Other(#[from] postrider_core::Error),
    /// The saga has refused a signal, or has not answered it.
    #[error("{0}")]
    Refused(HandlerError),
}

impl SagaError {
    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Failed(error) | Self::Refused(error) => error.class(),
            Self::Stuck(_) => ErrorClass::Unknown,
            Self::Other(error) => class_of(error),
        }
    }
}
