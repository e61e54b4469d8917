use std::fmt::Debug;

use fe2o3_amqp::{
    Receiver,
    connection::OpenError,
    link::{
        DetachError, LinkStateError, ReceiverAttachError, RecvError, SenderAttachError,
        SessionStopReason,
    },
};
use fe2o3_amqp_types::{definitions, messaging::Data};
use postrider_amqp::{connection_lost, is_about_limit, is_about_unavailable_queue};
use postrider_core::{Error, ErrorKind};

/// Returns an error condition such as `amqp:not-found`.
pub(crate) fn condition(error: &definitions::Error) -> String {
    match serde_amqp::to_value(&error.condition) {
        Ok(serde_amqp::Value::Symbol(symbol)) => symbol.0,
        _ => format!("{:?}", error.condition),
    }
}

pub(crate) fn broker_error(operation: &'static str, error: &definitions::Error) -> Error {
    let condition = condition(error);
    let text = error.description.clone().unwrap_or_else(|| match &*condition {
        "amqp:illegal-state" => format!("{condition}; the node of the queue may be down"),
        _ => condition.clone(),
    });
    Error::new(kind_of(&condition, &text), operation, text)
}

fn kind_of(condition: &str, text: &str) -> ErrorKind {
    match condition {
        _ if is_about_unavailable_queue(text) || is_about_limit(text) => ErrorKind::Unavailable,
        "amqp:not-found" | "amqp:resource-deleted" => ErrorKind::NotFound,
        "amqp:unauthorized-access" => ErrorKind::Unauthorized,
        "amqp:resource-locked" => ErrorKind::Locked,
        "amqp:not-allowed" | "amqp:precondition-failed" if text.contains("exclusive") => {
            ErrorKind::Locked
        }
        "amqp:not-implemented" => ErrorKind::Unsupported,
        "amqp:invalid-field" | "amqp:precondition-failed" | "amqp:not-allowed" => {
            ErrorKind::Invalid
        }
        // Other reasons to end a link, session or connection may be temporary.
        _ => ErrorKind::Unavailable,
    }
}

fn session_error(operation: &'static str, reason: &SessionStopReason) -> Error {
    match reason {
        SessionStopReason::EndedWithError(error)
        | SessionStopReason::RemoteEndedWithError(error) => broker_error(operation, error),
        other => connection_lost(operation).with_context("session", format!("{other:?}")),
    }
}

fn link_lost(operation: &'static str, error: &impl Debug) -> Error {
    Error::new(ErrorKind::Unavailable, operation, format!("the link was lost: {error:?}"))
}

pub(crate) fn link_error(operation: &'static str, error: &LinkStateError) -> Error {
    match error {
        LinkStateError::SessionStopped(reason) => session_error(operation, reason),
        LinkStateError::RemoteClosedWithError(error)
        | LinkStateError::RemoteDetachedWithError(error) => broker_error(operation, error),
        other => link_lost(operation, other),
    }
}

pub(crate) fn detach_error(operation: &'static str, error: &DetachError) -> Error {
    match error {
        DetachError::SessionStopped(reason) => session_error(operation, reason),
        DetachError::RemoteClosedWithError(error) | DetachError::RemoteDetachedWithError(error) => {
            broker_error(operation, error)
        }
        other => link_lost(operation, other),
    }
}

/// Waits until the broker ends the link or its session. The client library receives no messages. Cancellation safe.
pub(crate) async fn receiver_ended(operation: &'static str, receiver: &mut Receiver) -> Error {
    match receiver.recv::<Data>().await {
        Err(RecvError::LinkStateError(error)) => link_error(operation, &error),
        other => link_lost(operation, &other.err()),
    }
}

pub(crate) fn sender_error(operation: &'static str, error: &SenderAttachError) -> Error {
    match error {
        SenderAttachError::SessionStopped(reason) => session_error(operation, reason),
        SenderAttachError::RemoteClosedWithError(error) => broker_error(operation, error),
        other => link_lost(operation, other),
    }
}

pub(crate) fn receiver_error(operation: &'static str, error: &ReceiverAttachError) -> Error {
    match error {
        ReceiverAttachError::SessionStopped(reason) => session_error(operation, reason),
        ReceiverAttachError::RemoteClosedWithError(error) => broker_error(operation, error),
        other => link_lost(operation, other),
    }
}

/// `cause` is the reason of the broker.
pub(crate) fn open_error(error: OpenError, cause: Option<&str>) -> Error {
    let (kind, why) = match &error {
        OpenError::RemoteClosedWithError(error) => {
            let error = broker_error("connect", error);
            (error.kind(), error.message().to_owned())
        }
        OpenError::ProtocolHeaderMismatch { .. } => {
            (ErrorKind::Unsupported, "the server does not speak AMQP 1.0".to_owned())
        }
        other => {
            let why = cause.map_or_else(|| format!("{other:?}"), str::to_owned);
            (ErrorKind::Unavailable, format!("cannot open the connection: {why}"))
        }
    };
    Error::new(kind, "connect", why).with_source(error)
}
