use std::time::Duration;

use thiserror::Error;

use super::{DomainError, ErrorClass, RejectionDetail, class_of};
use crate::codec::CodecError;

/// The error of an RPC call.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RpcError {
    /// No server is available, or the broker cannot be reached. If the request was sent, it may
    /// have been handled, or be handled until the timeout.
    #[error("service '{service}' is unavailable: {reason}")]
    Unavailable {
        /// The service.
        service: String,
        /// The reason.
        reason: String,
        /// Whether the request was sent.
        sent: bool,
    },
    /// No reply arrived in time. The request may have been handled.
    #[error("no reply to '{method}' of service '{service}' within {after:?}")]
    TimedOut {
        /// The service.
        service: String,
        /// The method.
        method: String,
        /// The timeout. With a timeout of zero, nothing was sent.
        after: Duration,
    },
    /// Too many calls are in flight or queued. The request was not handled.
    #[error("too many calls: {reason}")]
    Throttled {
        /// The limit that was reached.
        reason: String,
    },
    /// The request is too large for the broker. Use a [stream](crate::streaming).
    #[error("the request of {bytes} bytes is too large: {reason}")]
    TooLarge {
        /// The size of the body in bytes.
        bytes: u64,
        /// The limit, or the error of the broker.
        reason: String,
    },
    /// The service rejected the request.
    #[error("rejected, {code}: {message}")]
    Rejected {
        /// The code, for example `OUT_OF_STOCK`.
        code: String,
        /// The message for people.
        message: String,
        /// The encoded error for [`domain`](Self::domain).
        detail: Option<RejectionDetail>,
    },
    /// The service failed.
    #[error("the service failed, {code}: {message}")]
    Failed {
        /// The class of the error.
        class: ErrorClass,
        /// The code of the service, or one of the [`codes`](crate::codes).
        code: String,
        /// The message for people.
        message: String,
        /// The minimum time before a retry.
        retry_after: Option<Duration>,
    },
    /// The connection was lost. The request may have been handled.
    #[error("the result of the call is unknown: {cause}")]
    Unknown {
        /// The cause.
        cause: String,
    },
    /// A streamed reply ended early. The items received before are valid.
    #[error("the stream ended early, after {resume_from} items: {reason}")]
    StreamBroken {
        /// The number of the first missing item, from 0.
        resume_from: u64,
        /// The reason.
        reason: String,
    },
    /// The caller cancelled the call. The request may have been handled.
    #[error("the call was cancelled")]
    Cancelled,
    /// The parameters cannot be encoded, or the reply cannot be decoded.
    #[error("call: {0}")]
    Codec(#[from] CodecError),
    /// The transport did not send the request.
    #[error(transparent)]
    Transport(#[from] postrider_core::Error),
}

impl RpcError {
    /// The class of the error.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Unavailable { sent: false, .. } => ErrorClass::Unavailable,
            Self::Unavailable { sent: true, .. }
            | Self::Unknown { .. }
            | Self::StreamBroken { .. } => ErrorClass::Unknown,
            Self::TimedOut { .. } => ErrorClass::DeadlineExceeded,
            Self::Throttled { .. } => ErrorClass::Throttled,
            Self::Rejected { .. } => ErrorClass::Rejected,
            Self::Failed { class, .. } => *class,
            Self::Cancelled => ErrorClass::Cancelled,
            Self::Codec(_) | Self::TooLarge { .. } => ErrorClass::Invalid,
            Self::Transport(error) => class_of(error),
        }
    }

    /// The code of the service, or the text of the class.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Rejected { code, .. } | Self::Failed { code, .. } => code,
            other => other.class().as_str(),
        }
    }

    /// The minimum time before a retry, if the service set one.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Failed { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns the domain error of the service, if it has type `E`.
    #[must_use]
    pub fn domain<E: DomainError>(&self) -> Option<E> {
        let Self::Rejected { code, detail: Some(detail), .. } = self else { return None };
        // The value may also decode as another type.
        detail.read::<E>().ok().filter(|error| error.code() == *code)
    }
}
