use std::{io, time::Duration};

use thiserror::Error;

use super::{ErrorClass, class_of, stream_codes as codes};
use crate::codec::CodecError;

/// The error of a stream, on either side.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StreamError {
    /// No receiver is available.
    #[error("service '{service}' accepts no stream: {reason}")]
    Unavailable {
        /// The service.
        service: String,
        /// The reason.
        reason: String,
    },
    /// The other side refused the stream, or failed.
    #[error("the other side ended the stream, {code}: {message}")]
    Refused {
        /// The class of the error.
        class: ErrorClass,
        /// The code of the receiver, or one of the [codes](super::stream_codes).
        code: String,
        /// The message for people.
        message: String,
    },
    /// A checksum, the hash, or the content of a repeated chunk is wrong.
    #[error("the stream is corrupt: {0}")]
    Corrupt(String),
    /// The other side violated the protocol.
    #[error("the other side violated the protocol: {0}")]
    BrokenProtocol(String),
    /// The payload exceeds the receiver's limit.
    #[error("the stream exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// Chunks did not arrive after repeated requests.
    #[error("chunks from {first} on are missing after {rounds} requests")]
    ChunksMissing {
        /// The number of the first missing chunk, from 0.
        first: u64,
        /// The number of requests.
        rounds: u32,
    },
    /// The other side sent nothing for too long. The transfer can be resumed.
    #[error("the other side sent nothing for {after:?}")]
    IdleTimeout {
        /// The timeout.
        after: Duration,
    },
    /// The sender aborted the stream.
    #[error("the stream was aborted: {reason}")]
    Aborted {
        /// The reason.
        reason: String,
    },
    /// The source cannot repeat data that the receiver lacks.
    #[error("the receiver needs the stream from byte {offset} on, but the source cannot seek")]
    NotResumable {
        /// The offset of the missing data in bytes.
        offset: u64,
    },
    /// Reading the source or writing the file failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation.
        what: String,
        /// The error.
        source: io::Error,
    },
    /// Another transfer writes the same file.
    #[error("another transfer writes '{0}'")]
    Busy(String),
    /// The offer cannot be encoded or decoded.
    #[error("stream: {0}")]
    Codec(#[from] CodecError),
    /// The transport failed.
    #[error(transparent)]
    Transport(#[from] postrider_core::Error),
    /// One side stopped. The transfer can be resumed.
    #[error("the transfer was interrupted: {0}")]
    Interrupted(String),
}

impl StreamError {
    #[cfg(feature = "streaming")]
    pub(crate) fn io(what: impl Into<String>, source: io::Error) -> Self {
        Self::Io { what: what.into(), source }
    }

    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Unavailable { .. } => ErrorClass::Unavailable,
            Self::Refused { class, .. } => *class,
            // The data may have been damaged on the way.
            Self::Corrupt(_) | Self::ChunksMissing { .. } => ErrorClass::Transient,
            Self::BrokenProtocol(_) | Self::TooLarge { .. } | Self::Codec(_) => ErrorClass::Invalid,
            Self::IdleTimeout { .. } => ErrorClass::DeadlineExceeded,
            Self::Aborted { .. } | Self::Interrupted(_) => ErrorClass::Cancelled,
            Self::NotResumable { .. } => ErrorClass::Unsupported,
            Self::Io { .. } => ErrorClass::Internal,
            Self::Busy(_) => ErrorClass::Conflict,
            Self::Transport(error) => class_of(error),
        }
    }

    /// The code of the other side, one of the [codes](super::stream_codes), or the text of the
    /// class.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Refused { code, .. } => code,
            Self::Corrupt(_) => codes::CORRUPT,
            Self::BrokenProtocol(_) => codes::BROKEN_PROTOCOL,
            Self::TooLarge { .. } => codes::TOO_LARGE,
            Self::ChunksMissing { .. } => codes::CHUNKS_MISSING,
            Self::IdleTimeout { .. } => codes::IDLE_TIMEOUT,
            Self::Aborted { .. } => codes::ABORTED,
            Self::NotResumable { .. } => codes::NOT_RESUMABLE,
            Self::Busy(_) => codes::BUSY,
            Self::Interrupted(_) => codes::INTERRUPTED,
            other => other.class().as_str(),
        }
    }

    /// Whether the transfer can be resumed with the same ID.
    #[must_use]
    pub const fn is_resumable(&self) -> bool {
        matches!(
            self,
            Self::IdleTimeout { .. }
                | Self::Interrupted(_)
                | Self::Unavailable { .. }
                | Self::Transport(_)
                | Self::Busy(_)
        )
    }
}

/// The stream error is the inner error.
impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        let kind = match &error {
            StreamError::Corrupt(_) | StreamError::BrokenProtocol(_) => io::ErrorKind::InvalidData,
            StreamError::IdleTimeout { .. } => io::ErrorKind::TimedOut,
            StreamError::Aborted { .. } => io::ErrorKind::ConnectionAborted,
            StreamError::TooLarge { .. } => io::ErrorKind::FileTooLarge,
            StreamError::Io { source, .. } => source.kind(),
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
