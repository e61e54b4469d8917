use thiserror::Error;

use super::{ErrorClass, class_of};
use crate::codec::CodecError;

/// The error of publishing an event or a task.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The body cannot be encoded. Nothing was sent.
    #[error("not published: {0}")]
    Codec(#[from] CodecError),
    /// The transport or the broker failed. After
    /// [`ErrorKind::Unknown`](postrider_core::ErrorKind::Unknown), the message may have been
    /// published.
    #[error(transparent)]
    Transport(#[from] postrider_core::Error),
}

impl PublishError {
    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Codec(_) => ErrorClass::Invalid,
            Self::Transport(error) => class_of(error),
        }
    }
}
