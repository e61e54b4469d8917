use postrider_core::{Error, ErrorKind};

/// The error for an exceeded deadline.
#[must_use]
pub fn no_answer(operation: &'static str) -> Error {
    Error::new(ErrorKind::Unavailable, operation, "the broker did not answer in time")
}

/// The error for a closed transport.
#[must_use]
pub fn closed(operation: &'static str) -> Error {
    Error::new(ErrorKind::Closed, operation, "the transport is closed")
}

/// The error for a connection that was lost during the operation.
#[must_use]
pub fn connection_lost(operation: &'static str) -> Error {
    Error::new(ErrorKind::Unavailable, operation, "the connection was lost")
}

/// The error for deleting a classic queue on a node that was shut down.
#[must_use]
pub fn undeletable_queue(operation: &'static str) -> Error {
    let why = "RabbitMQ cannot delete the queue while its node is stopped; try again when the node is back";
    Error::new(ErrorKind::Unavailable, operation, why)
}

/// Whether an error text of RabbitMQ reports an existing queue with a node or process that is down.
#[must_use]
pub fn is_about_unavailable_queue(text: &str) -> bool {
    const ENDS: [&str; 3] =
        ["is stopped by supervisor", "has crashed and failed to restart", "..."];
    // AMQP 0.9.1 replaces the end of a long text by three dots. That of a missing queue begins with "no queue".
    let text = text.strip_prefix("NOT_FOUND - ").unwrap_or(text);
    text.starts_with("home node '")
        || text.starts_with("failed to perform operation on queue '")
        || (text.starts_with("queue '") && ENDS.iter().any(|end| text.ends_with(end)))
}

/// Whether RabbitMQ has refused a consumer because its quorum queue has no process.
pub(crate) fn is_about_missing_process(text: &str) -> bool {
    // RabbitMQ 4.0 sends a stack trace.
    text.starts_with("{badmatch,{error,noproc}}")
        || (text.starts_with("failed consuming from quorum queue '") && text.ends_with(": noproc"))
}

/// Whether an error text of RabbitMQ reports a limit of a user, a virtual host, a node or the cluster. The request can
/// succeed after others have freed their resources, or the operator has raised the limit.
#[must_use]
pub fn is_about_limit(text: &str) -> bool {
    let text =
        text.split_once(" - ").filter(|(code, _)| !code.contains(' ')).map_or(text, |it| it.1);
    // AMQP 0.9.1 replaces the end of a long text by three dots.
    let is_declaration = text.starts_with("cannot declare ") && text.ends_with("...");
    is_declaration
        || (text.contains(" limit ") && text.ends_with(" is reached"))
        || text.starts_with("number of channels opened ")
        || text.starts_with("reached maximum (")
}

/// Returns the exchange that an error text of RabbitMQ names. The name of the default exchange is
/// empty.
#[must_use]
pub fn exchange_in_error(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("exchange '")?;
    let (name, _) = rest.split_once("' in vhost '")?;
    Some(if name == "amq.default" { "" } else { name })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_unavailable_queues_from_missing_ones() {
        for text in [
            "home node 'a@b' of durable queue 'q' in vhost '/' is down or inaccessible",
            "home node 'a@b' of durable queue 'a long na...",
            "queue 'q' in vhost '/' process is stopped by supervisor",
            "queue 'q' in vhost '/' has crashed and failed to restart",
            "queue 'a long na...",
            "failed to perform operation on queue 'q' in vhost '/' due to timeout",
            "failed to perform operation on queue 'q' in vhost '/': its leader <1.2.3> may be stopping or \
             being demoted",
        ] {
            assert!(is_about_unavailable_queue(text), "{text}");
            assert!(is_about_unavailable_queue(&format!("NOT_FOUND - {text}")), "{text}");
        }
        for text in [
            "NOT_FOUND - no queue 'q' in vhost '/'",
            "NOT_FOUND - no queue 'a long na...",
            "queue 'q' in vhost '/' not found",
        ] {
            assert!(!is_about_unavailable_queue(text), "{text}");
        }
    }

    #[test]
    fn recognises_limits() {
        for text in [
            "PRECONDITION_FAILED - cannot declare queue 'q': queue limit in vhost '/' (9) is reached",
            "cannot declare queue 'a - b': queue limit in cluster (9) is reached",
            "PRECONDITION_FAILED - cannot declare queue 'a long na...",
            "cannot declare exchange 'x' in vhost '/': exchange limit of 9 is reached",
            "NOT_ALLOWED - connection refused: node connection limit (9) is reached",
            "NOT_ALLOWED - number of channels opened for user 'u' has reached the maximum allowed user limit of (9)",
            "NOT_ALLOWED - reached maximum (9) of consumers per channel",
        ] {
            assert!(is_about_limit(text), "{text}");
        }
        assert!(!is_about_limit("NOT_FOUND - no queue 'the limit is reached' in vhost '/'"));
    }

    #[test]
    fn finds_the_exchange_in_an_error_text() {
        for (text, exchange) in [
            ("NOT_FOUND - no exchange 'x' in vhost '/'", Some("x")),
            ("ACCESS_REFUSED - access to exchange 'amq.default' in vhost '/' refused", Some("")),
            (
                "ACCESS_REFUSED - write access to topic 'orders' in exchange 'audit' in vhost '/' refused",
                Some("audit"),
            ),
            ("PRECONDITION_FAILED - fast reply", None),
        ] {
            assert_eq!(exchange_in_error(text), exchange);
        }
    }
}
