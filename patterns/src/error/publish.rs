use std::{error::Error as StdError, fmt};

use postrider_core::ErrorKind;
use thiserror::Error;

use super::{ErrorClass, class_of};
use crate::{codec::CodecError, message::MessageId};

/// The error of publishing an event or a task.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The body cannot be encoded. Nothing was sent.
    #[error("not published: {0}")]
    Codec(#[from] CodecError),
    /// The transport or the broker failed. After
    /// [`ErrorKind::Unknown`], the message may have been published. [`partly_sent`](Self::partly_sent) has its ID.
    #[error(transparent)]
    Transport(#[from] postrider_core::Error),
}

/// What a failed call has sent. See [`PublishError::partly_sent`].
#[derive(Debug)]
#[non_exhaustive]
pub struct PartlySent {
    /// How many messages at the start of the list are stored. The later ones may be stored too.
    pub stored: usize,
    /// The IDs of the messages, in their order. Tasks with [`TaskKey::UntilStarted`](crate::work_queue::TaskKey::UntilStarted)
    /// have one only if they are stored.
    pub ids: Vec<MessageId>,
    /// The error whose source this has replaced.
    cause: postrider_core::Error,
}

impl fmt::Display for PartlySent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.ids {
            [id] if self.stored == 0 => write!(f, "the message has the ID {id}"),
            _ => write!(f, "at least the first {} messages are stored", self.stored),
        }
    }
}

impl StdError for PartlySent {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source()
    }
}

impl PublishError {
    /// Returns the IDs of the messages, if some may have been stored despite this error.
    ///
    /// Send the rest again under these IDs, with `publish_with_id` or [`SubmitOptions::with_id`](crate::SubmitOptions::with_id),
    /// so that receivers can recognize duplicates. A handler only needs to return the error, because its retry does that.
    #[must_use]
    pub fn partly_sent(&self) -> Option<&PartlySent> {
        let Self::Transport(error) = self else { return None };
        error.source()?.downcast_ref()
    }

    /// Adds the IDs of a list, of which the first `stored` messages have been confirmed.
    pub(crate) fn after(self, stored: usize, ids: Vec<MessageId>) -> Self {
        if stored == 0 && matches!(self, Self::Codec(_)) {
            return self;
        }
        let cause = self.flatten();
        Self::Transport(cause.clone().with_source(PartlySent { stored, ids, cause }))
    }

    /// Adds the ID of a single message, if a queue may have it. A rejected event may have reached other queues.
    pub(crate) fn of_message(error: postrider_core::Error, id: &MessageId) -> Self {
        match error.kind() {
            ErrorKind::Unknown | ErrorKind::Rejected => {
                Self::Transport(error).after(0, vec![id.clone()])
            }
            _ => Self::Transport(error),
        }
    }

    /// For work in the background, whose errors have one type.
    pub(crate) fn flatten(self) -> postrider_core::Error {
        match self {
            Self::Transport(error) => error,
            Self::Codec(error) => {
                postrider_core::Error::new(ErrorKind::Invalid, "encode", error.to_string())
            }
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
