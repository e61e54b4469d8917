use std::{fmt, ops::Deref};

use thiserror::Error;

use super::{ErrorClass, HandlerError, class_of};

/// The source of the error for a signal, which distinguishes an ended saga from an unknown one.
#[derive(Debug, Error)]
#[error("it takes no more signals")]
pub(crate) struct SagaEnded;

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
    Stuck(SagaProblem),
    /// The saga could not be started, or its result is not available. It may be running.
    #[error(transparent)]
    Other(#[from] postrider_core::Error),
    /// The saga has refused a signal, or has not answered it.
    #[error("{0}")]
    Refused(HandlerError),
}

impl SagaError {
    /// Whether the saga is stuck because a failure is [held](crate::saga::Sagas::hold_failures). It continues by itself once the
    /// cause is gone. As a [`HandlerError`], this has the code [`SAGA_HELD`](super::codes::SAGA_HELD) and the HTTP status 503.
    #[must_use]
    pub const fn is_held(&self) -> bool {
        matches!(self, Self::Stuck(problem) if problem.is_held)
    }

    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Failed(error) | Self::Refused(error) => error.class(),
            Self::Stuck(_) if self.is_held() => ErrorClass::Transient,
            Self::Stuck(_) => ErrorClass::Unknown,
            Self::Other(error) => class_of(error),
        }
    }
}

/// Why a saga is [stuck](SagaError::Stuck), and what to do. It dereferences to that text.
#[derive(Clone, PartialEq, Eq)]
pub struct SagaProblem {
    text: String,
    is_held: bool,
}

impl SagaProblem {
    pub(crate) const fn new(text: String, is_held: bool) -> Self {
        Self { text, is_held }
    }
}

/// Creates the problem of a saga that is not [held](SagaError::is_held).
impl From<String> for SagaProblem {
    fn from(text: String) -> Self {
        Self::new(text, false)
    }
}

impl Deref for SagaProblem {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for SagaProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.text, f)
    }
}

impl fmt::Debug for SagaProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}
