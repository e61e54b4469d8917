//! What a transport shares with the thread that uses the file.

use std::{
    collections::VecDeque,
    fmt, mem,
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::Duration,
};

use postrider_core::{
    ConfirmSender, Envelope, EventSender, Result, Verdict, recording::DatabaseId,
};
use postrider_sqlite::Thread;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::{
    broker::{Outcome, Tx},
    lock,
    recording::Record,
};

#[derive(Debug)]
pub(crate) struct Publish {
    pub(crate) envelope: Envelope,
    pub(crate) record: Option<Box<Record>>,
    pub(crate) confirm: ConfirmSender,
    pub(crate) needs_disk: bool,
    pub(crate) deadline: std::time::Instant,
    /// Its place in the window of its publisher.
    pub(crate) _place: OwnedSemaphorePermit,
}

impl Publish {
    pub(crate) fn resolve(self, verdict: Verdict) {
        self.record.iter().for_each(|record| record.note(&verdict));
        self.confirm.resolve(verdict);
    }
}

/// An operation that has a transaction of its own. It can run several times, and is dropped when its caller stops waiting.
pub(crate) struct Call {
    pub(crate) operation: &'static str,
    pub(crate) writes: bool,
    pub(crate) run: Box<dyn FnMut(&mut Tx<'_>) -> Outcome + Send>,
    pub(crate) done: oneshot::Sender<Result<()>>,
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Call").field(&self.operation).finish()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) publishes: VecDeque<Publish>,
    pub(crate) calls: VecDeque<Call>,
    pub(crate) must_stop: bool,
    is_rung: bool,
}

/// The state of the file, as the thread has last found it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// Why nothing can be written.
    pub(crate) blocker: Option<String>,
    pub(crate) fault: Option<Fault>,
    /// Whether messages are rejected for lack of space.
    pub(crate) is_full: bool,
    pub(crate) is_lost: bool,
    pub(crate) has_stopped: bool,
}

/// Why the file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Not even settlements fit on the disk.
    NoSpace,
    /// The file is damaged or read-only, or its disk fails.
    Broken(String),
    /// It was deleted or replaced. Only a restart helps.
    Gone,
}

#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    work: Mutex<Work>,
    bell: Condvar,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) events: EventSender,
}

impl Mailbox {
    /// Hands work to the thread. Returns false if the thread is stopping.
    pub(crate) fn post(&self, add: impl FnOnce(&mut Work)) -> bool {
        let mut work = lock(&self.work);
        if work.must_stop {
            return false;
        }
        add(&mut work);
        if !mem::replace(&mut work.is_rung, true) {
            drop(work);
            self.bell.notify_one();
        }
        true
    }

    /// Makes the thread look at its subscriptions and the file.
    pub(crate) fn ring(&self) {
        self.post(|_| {});
    }

    pub(crate) fn stop(&self) {
        self.post(|work| work.must_stop = true);
    }

    /// Waits for work, and moves it behind that in `pending`. Returns whether there was any.
    pub(crate) fn collect(&self, pending: &mut Work, max_wait: Duration) -> bool {
        let waited = self.bell.wait_timeout_while(lock(&self.work), max_wait, |it| !it.is_rung);
        let mut work = waited.unwrap_or_else(PoisonError::into_inner).0;
        pending.publishes.append(&mut work.publishes);
        pending.calls.append(&mut work.calls);
        pending.must_stop = work.must_stop;
        mem::take(&mut work.is_rung)
    }

    pub(crate) fn set_status(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }
}

/// Stops the thread and waits for it when the transport, its publishers and its consumers are dropped.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) database: DatabaseId,
    pub(crate) _thread: Thread,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.mailbox.stop();
    }
}
