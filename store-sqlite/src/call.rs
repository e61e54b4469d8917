use std::panic::{self, AssertUnwindSafe};

use postrider_core::{Error, ErrorKind, Result};
use postrider_sqlite::explain;
use tokio::sync::oneshot;

use crate::Transaction;

/// Who has written the code of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// It records its writes in the [`Transaction`], and rarely fails after the first one.
    Store,
    User,
}

/// A change that waits for the writer, with its caller.
pub(crate) trait Call: Send {
    fn origin(&self) -> Origin;
    /// Returns whether it has succeeded. The result replaces that of an earlier run.
    fn run(&mut self, tx: &Transaction<'_>) -> bool;
    /// Returns the result to the caller, after the transaction. A `failure` of the transaction replaces it.
    fn finish(self: Box<Self>, failure: Option<&rusqlite::Error>);
}

/// Returns a call, and the future of its result.
pub(crate) fn new<T, E>(
    origin: Origin,
    change: impl FnMut(&Transaction<'_>) -> Result<T, E> + Send + 'static,
) -> (Box<dyn Call>, impl Future<Output = Result<T, E>>)
where
    T: Send + 'static,
    E: From<Error> + Send + 'static,
{
    let (reply, result) = oneshot::channel();
    let call = Box::new(PendingCall { origin, change, result: None, reply });
    (call, async { result.await.map_err(|_| panicked())? })
}

pub(crate) fn panicked() -> Error {
    Error::new(ErrorKind::Internal, "commit", "the transaction panicked").with_outage_mark(false)
}

struct PendingCall<F, T, E> {
    origin: Origin,
    change: F,
    result: Option<Result<T, E>>,
    reply: oneshot::Sender<Result<T, E>>,
}

impl<F, T, E> Call for PendingCall<F, T, E>
where
    F: FnMut(&Transaction<'_>) -> Result<T, E> + Send,
    T: Send,
    E: From<Error> + Send,
{
    fn origin(&self) -> Origin {
        self.origin
    }

    fn run(&mut self, tx: &Transaction<'_>) -> bool {
        // Otherwise a panic would end the thread. Its message has been printed.
        self.result = panic::catch_unwind(AssertUnwindSafe(|| (self.change)(tx))).ok();
        matches!(self.result, Some(Ok(_)))
    }

    fn finish(self: Box<Self>, failure: Option<&rusqlite::Error>) {
        let Self { change, result, reply, .. } = *self;
        // First, so that the caller has the last reference to what they share.
        drop(change);
        // A conflict may be due to a call of the same group, and is wrong if the group has failed.
        let result = failure.map(|error| Err(explain("commit", error).into())).or(result);
        if let Some(result) = result {
            // Fails if the caller has stopped waiting.
            let _ = reply.send(result);
        }
    }
}
