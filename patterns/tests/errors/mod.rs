//! Whose fault each error of Postrider is, for messages and for HTTP clients.

use std::{io, time::Duration};

use postrider_core::{Error, ErrorKind};
use postrider_patterns::{
    Codec, ErrorClass, HandlerError, PublishError, RpcError, StreamError, TaskError,
    codec::CodecError, codes, config::ConfigError, error::SagaError,
};

const SECRET: &str = "user 'shop' in vhost 'eu'";

/// What happens to a message whose handler returns the error.
fn fate(error: &HandlerError) -> &'static str {
    match (error.is_outage(), error.class().is_retryable()) {
        (true, true) => "waits",
        (false, true) => "retried",
        (false, false) => "dead",
        (true, false) => panic!("a caller would take {error:?} for final"),
    }
}

#[track_caller]
fn assert_outcome(error: &HandlerError, expected: (&str, u16)) {
    assert_eq!((fate(error), error.http_status()), expected, "{error:?}");
    let shown = if expected.1 >= 500 { "see the log of the service" } else { error.message() };
    assert_eq!(error.http_message(), shown);
}

#[derive(Debug, thiserror::Error)]
#[error("cannot take the order")]
struct OrderError(#[source] PublishError);

/// All ways in which `?` receives an error of a store or broker.
fn wrapped(error: &Error) -> [HandlerError; 12] {
    let it = || error.clone();
    [
        it().into(),
        PublishError::from(it()).into(),
        RpcError::from(it()).into(),
        StreamError::from(it()).into(),
        SagaError::from(it()).into(),
        TaskError::Store(it()).into(),
        ConfigError::from(it()).into(),
        OrderError(it().into()).into(),
        anyhow::Error::from(it()).into(),
        anyhow::Error::from(OrderError(it().into())).context("order 7").into(),
        Box::<dyn std::error::Error + Send + Sync>::from(it()).into(),
        anyhow::Error::from(HandlerError::from(it()).into_std()).context("order 7").into(),
    ]
}

#[test]
fn each_kind_waits_unless_the_input_is_at_fault() {
    use ErrorKind::{
        Closed, Conflict, Internal, Invalid, Locked, Mismatch, NotFound, Rejected, TimedOut,
        Unauthorized, Unavailable, Unknown, Unroutable, Unsupported,
    };
    for (kind, operation, expected) in [
        (Unavailable, "commit", ("waits", 503)),
        (TimedOut, "publish", ("waits", 504)),
        (Unknown, "commit", ("waits", 500)),
        (Unroutable, "publish", ("retried", 503)),
        (Rejected, "publish", ("waits", 503)),
        (Rejected, "command", ("retried", 503)),
        (NotFound, "commit", ("waits", 503)),
        (NotFound, "declare", ("waits", 503)),
        (NotFound, "read", ("dead", 404)),
        (Mismatch, "declare", ("waits", 500)),
        (Mismatch, "start", ("retried", 500)),
        (Locked, "consume", ("waits", 503)),
        (Conflict, "commit", ("retried", 409)),
        (Invalid, "commit", ("dead", 400)),
        (Invalid, "publish", ("dead", 400)),
        (Invalid, "load", ("dead", 500)),
        (Unsupported, "send", ("dead", 501)),
        (Unsupported, "connect", ("waits", 503)),
        (Unauthorized, "commit", ("waits", 503)),
        (Unauthorized, "read", ("waits", 503)),
        (Unauthorized, "declare", ("waits", 503)),
        (Closed, "send", ("waits", 503)),
        (Internal, "commit", ("waits", 500)),
        (Internal, "save", ("retried", 500)),
    ] {
        for error in wrapped(&Error::new(kind, operation, SECRET)) {
            assert_outcome(&error, expected);
            assert!(error.message().contains(SECRET), "the log needs the cause of {error:?}");
        }
    }
}

#[test]
fn a_store_or_broker_can_tell_whose_fault_it_is() {
    let error = |kind, operation| Error::new(kind, operation, SECRET);
    let bad_header = Error::new(ErrorKind::Rejected, "publish", "PRECONDITION_FAILED - user_id");
    let refused = || StreamError::from(error(ErrorKind::Unauthorized, "send"));
    for (error, expected) in [
        (error(ErrorKind::Invalid, "read").with_outage_mark(true).into(), ("waits", 503)),
        (error(ErrorKind::Invalid, "read").with_outage_mark(false).into(), ("dead", 400)),
        (error(ErrorKind::Internal, "commit").with_outage_mark(false).into(), ("retried", 500)),
        (bad_header.into(), ("retried", 503)),
        (io::Error::from(refused()).into(), ("waits", 503)),
    ] {
        assert_outcome(&error, expected);
    }
}

#[test]
fn http_clients_see_only_their_own_faults() {
    use ErrorClass::{Conflict, Invalid, NotFound, Rejected, Throttled, Unauthorized, Unavailable};
    let secret = || SECRET.to_owned();
    let reply = |class, code: &str, message: &str| {
        let (code, message) = (code.to_owned(), message.to_owned());
        HandlerError::from(RpcError::Failed { class, code, message, retry_after: None })
    };
    let refusal = |class, message: &str| {
        let (code, message) = ("ANY".to_owned(), message.to_owned());
        HandlerError::from(StreamError::Refused { class, code, message })
    };
    let of_task = |class, code| HandlerError::new(class, SECRET).with_code(code);
    let undecodable = || CodecError::TrailingBytes(Codec::Json);
    let unavailable = |reason: &str| RpcError::Unavailable {
        service: secret(),
        reason: reason.into(),
        sent: false,
    };
    let rejected = |why| format!("the service's queue rejected the request: {why}");
    let outage = "the store or broker of the service has failed; see the log of the service";
    let rate_limit =
        of_task(Throttled, codes::NOT_HANDLED).with_retry_after(Duration::from_secs(1));
    for (error, expected) in [
        (HandlerError::unauthorized("not yours"), ("dead", 403)),
        (HandlerError::invalid("no name").with_code(codes::INVALID_PARAMS), ("dead", 400)),
        (HandlerError::new(Unavailable, SECRET), ("retried", 503)),
        (reply(Unauthorized, "UNAUTHORIZED", "not yours"), ("dead", 403)),
        (reply(NotFound, "NOT_FOUND", "no such order"), ("dead", 404)),
        (reply(Conflict, "CONFLICT", "it has changed"), ("retried", 409)),
        (reply(Throttled, "THROTTLED", "your quota"), ("retried", 429)),
        (rate_limit, ("retried", 429)),
        (reply(Throttled, codes::NOT_HANDLED, SECRET), ("retried", 503)),
        (reply(Invalid, codes::INVALID_PARAMS, SECRET), ("dead", 500)),
        (reply(Invalid, codes::UNDECODABLE, SECRET), ("dead", 500)),
        (reply(Invalid, "INVALID", "internal error; see the log of the service"), ("dead", 500)),
        (reply(Unavailable, "UNAVAILABLE", outage), ("waits", 503)),
        (reply(Invalid, "INVALID", outage), ("dead", 400)),
        (unavailable("there is no queue").into(), ("retried", 503)),
        (unavailable("the broker did not accept the request within 1s").into(), ("waits", 503)),
        (RpcError::Unknown { cause: secret() }.into(), ("waits", 500)),
        (RpcError::Throttled { reason: secret() }.into(), ("retried", 503)),
        (RpcError::Throttled { reason: rejected(SECRET) }.into(), ("waits", 503)),
        (RpcError::TooLarge { bytes: 9, reason: "the limit is 8".into() }.into(), ("dead", 400)),
        (RpcError::Codec(undecodable()).into(), ("dead", 500)),
        (TaskError::Codec(undecodable()).into(), ("dead", 500)),
        (undecodable().into(), ("dead", 400)),
        (of_task(NotFound, codes::MESSAGE_LOST), ("dead", 500)),
        (of_task(Rejected, codes::DEAD_LETTERED), ("dead", 500)),
        (of_task(Throttled, codes::DEAD_LETTERED), ("retried", 503)),
        (of_task(Rejected, codes::TASK_NOT_STORED), ("dead", 500)),
        (StreamError::BrokenProtocol(secret()).into(), ("dead", 500)),
        (StreamError::TooLarge { limit: 8 }.into(), ("dead", 400)),
        (refusal(Rejected, "no secrets"), ("dead", 422)),
        (refusal(Unavailable, outage), ("waits", 503)),
    ] {
        assert_outcome(&error, expected);
    }
}

#[test]
fn a_stored_error_keeps_its_status_but_no_longer_waits() {
    for (kind, expected) in
        [(ErrorKind::Invalid, ("dead", 500)), (ErrorKind::Unauthorized, ("retried", 503))]
    {
        let error = HandlerError::from(Error::new(kind, "load", SECRET));
        let stored = serde_json::to_string(&error).unwrap();
        assert_outcome(&serde_json::from_str(&stored).unwrap(), expected);
        assert_outcome(&SagaError::Failed(error).into(), expected);
    }
}
