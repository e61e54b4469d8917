use lapin::ErrorKind as LapinErrorKind;
use postrider_amqp::{ConnectionStatus, connect_error, is_about_limit, is_about_unavailable_queue};
use postrider_core::{Error, ErrorKind};

use crate::wire::{Greeting, Wire};

/// Keeps the broker's text, which names the resource.
pub(crate) fn translate(operation: &'static str, error: lapin::Error) -> Error {
    let (kind, message) = match error.kind() {
        LapinErrorKind::ProtocolError(error) => {
            let text = error.get_message().as_str();
            (kind_of(error.get_id(), text), text.to_owned())
        }
        LapinErrorKind::ChannelsLimitReached => (
            ErrorKind::Unavailable,
            "the connection has reached its limit `channel_max`; raise it, or close publishers or consumers".to_owned(),
        ),
        LapinErrorKind::AuthProviderError(_) => {
            (ErrorKind::Unauthorized, "the credentials cannot be used".to_owned())
        }
        LapinErrorKind::IOError(_)
        | LapinErrorKind::InvalidChannel(_)
        | LapinErrorKind::InvalidChannelState(..)
        | LapinErrorKind::InvalidConnectionState(_)
        | LapinErrorKind::RuntimeShutdownError(_)
        | LapinErrorKind::MissingHeartbeatError => {
            (ErrorKind::Unavailable, format!("the connection was lost: {error}"))
        }
        _ => (ErrorKind::Internal, error.to_string()),
    };
    Error::new(kind, operation, message).with_source(error)
}

/// The error of a channel that the broker closed.
pub(crate) fn channel_error(operation: &'static str, code: u16, text: &str) -> Error {
    Error::new(kind_of(code, text), operation, text.to_owned())
}

/// lapin does not report what another kind of server sent.
pub(crate) fn handshake_error(wire: &Wire, status: &ConnectionStatus, error: Error) -> Error {
    match wire.greeting() {
        Some(Greeting::Amqp091(_)) => error,
        Some(Greeting::Other(why)) => Error::new(ErrorKind::Unsupported, "connect", why),
        None => match wire.take_failure() {
            Some(failure) => connect_error(failure),
            None => {
                Error::new(ErrorKind::Unavailable, "connect", status.cause()).with_source(error)
            }
        },
    }
}

/// Whether this is the reason with which RabbitMQ before 4.3 closes a channel after the consumer timeout.
pub(crate) fn is_consumer_timeout(text: &str) -> bool {
    text.contains("delivery acknowledgement on channel")
}

fn kind_of(code: u16, text: &str) -> ErrorKind {
    match code {
        406 | 530 if is_about_limit(text) => ErrorKind::Unavailable,
        311 => ErrorKind::Invalid,
        403 if text.contains("exclusive use") => ErrorKind::Locked,
        403 => ErrorKind::Unauthorized,
        // RabbitMQ also sends 404 if the node or the process of a queue is down.
        404 if is_about_unavailable_queue(text) => ErrorKind::Unavailable,
        404 => ErrorKind::NotFound,
        405 => ErrorKind::Locked,
        406 if text.contains("inequivalent arg") => ErrorKind::Mismatch,
        406 if is_consumer_timeout(text) => ErrorKind::Unavailable,
        406 => ErrorKind::Invalid,
        // Opening a virtual host.
        530 if text.contains("not found") => ErrorKind::NotFound,
        // A long text has lost its end.
        530 if text.contains("connection limit") => ErrorKind::Unavailable,
        530 => ErrorKind::Unauthorized,
        540 => ErrorKind::Unsupported,
        // Closed by an operator, out of resources, internal error.
        320 | 313 | 506 | 541 => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_reply_codes_to_error_kinds() {
        for (code, text, kind) in [
            (403, "ACCESS_REFUSED - queue 'q' in vhost '/' in exclusive use", ErrorKind::Locked),
            (403, "ACCESS_REFUSED - Login was refused", ErrorKind::Unauthorized),
            (404, "NOT_FOUND - no queue 'due to timeout' in vhost '/'", ErrorKind::NotFound),
            (
                404,
                "NOT_FOUND - failed to perform operation on queue 'q' in vhost '/' due to timeout",
                ErrorKind::Unavailable,
            ),
            (
                404,
                "NOT_FOUND - home node 'a@b' of durable queue 'q' in vhost '/' is down or inaccessible",
                ErrorKind::Unavailable,
            ),
            (405, "RESOURCE_LOCKED - cannot obtain exclusive access", ErrorKind::Locked),
            (406, "PRECONDITION_FAILED - inequivalent arg 'durable'", ErrorKind::Mismatch),
            (406, "PRECONDITION_FAILED - unknown delivery tag 7", ErrorKind::Invalid),
            (530, "NOT_ALLOWED - vhost x not found", ErrorKind::NotFound),
            (530, "NOT_ALLOWED - connection limit (9) is reached", ErrorKind::Unavailable),
            (320, "CONNECTION_FORCED - bye", ErrorKind::Unavailable),
        ] {
            assert_eq!(kind_of(code, text), kind, "{code} {text}");
        }
    }
}
