//! Tries the nodes of a cluster in turn, and combines their errors.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::{Error, ErrorKind, Result};
use tokio::time::sleep;

/// How long a node may be silent before the next one is tried beside it. A frozen node accepts TCP connections, and
/// would otherwise cost the whole connect timeout.
pub(crate) const HEAD_START: Duration = Duration::from_secs(2);

/// The name of a node, and why it could not be connected.
pub(crate) type Failure = (String, Error);

/// Starts each named attempt when another has failed or the previous one has used its [`HEAD_START`]. Returns the first
/// success and drops the other attempts, or returns all failures in the order of `attempts`.
pub(crate) async fn first_success<T>(
    attempts: Vec<(String, impl Future<Output = Result<T>>)>,
) -> Result<T, Vec<Failure>> {
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        if let Some((index, (name, attempt))) = waiting.next() {
            running.push(async move { attempt.await.map_err(|error| (index, (name, error))) });
        }
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(success)) => return Ok(success),
                Some(Err(failure)) => failures.push(failure),
                None => break,
            },
            () = sleep(HEAD_START), if waiting.len() > 0 => {}
        }
    }
    failures.sort_by_key(|(index, _)| *index);
    Err(failures.into_iter().map(|(_, failure)| failure).collect())
}

/// Returns one error that names the cause of each host.
///
/// Its kind is that of a refusal, which needs attention sooner than a dead node. Its source is the error of an
/// unavailable host, so that [`may_pass`](postrider_core::connection::may_pass) finds it.
pub(crate) fn error_of_hosts(mut failures: Vec<Failure>) -> Error {
    if failures.len() == 1 {
        return failures.remove(0).1;
    }
    let causes: Vec<_> =
        failures.iter().map(|(name, error)| format!("[{name}: {}]", error.message())).collect();
    let kind = failures.iter().map(|(_, error)| error.kind()).min_by_key(|kind| urgency(*kind));
    let why = format!("no node accepted the connection: {}", causes.join(" "));
    let error = Error::new(kind.unwrap_or(ErrorKind::Unavailable), "connect", why);
    match failures.into_iter().find(|(_, error)| error.kind() == ErrorKind::Unavailable) {
        Some((_, unavailable)) => error.with_source(unavailable),
        None => error,
    }
}

/// Returns the error of a host with these addresses.
///
/// Often they belong to one server that listens on only one of them, as with `localhost`. A refusal therefore hides the
/// other errors.
pub(crate) fn error_of_addresses(mut failures: Vec<Failure>) -> Error {
    failures.sort_by_key(|(_, error)| urgency(error.kind()));
    let is_enough = failures.first().is_some_and(|(_, first)| {
        first.kind() != ErrorKind::Unavailable
            || failures.iter().all(|(_, other)| other.message() == first.message())
    });
    if is_enough { failures.remove(0).1 } else { error_of_hosts(failures) }
}

/// Lower is more urgent.
const fn urgency(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Unauthorized => 0,
        ErrorKind::Unavailable => 2,
        _ => 1,
    }
}
