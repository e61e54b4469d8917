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
    /// For work in the background, whose errors have one type.
    pub(crate) fn flatten(self) -> postrider_core::Error {
        match self {
            Self::Transport(error) => error,
            Self::Codec(error) => postrider_core::Error::new(
                postrider_core::ErrorKind::Invalid,
                "encode",
                error.to_string(),
            ),
        }
    }

    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Codec(_) => ErrorClass::Invalid,
            Self::Transport(error) => class_of(error),
        }
    }
}
