//! Threads that own a connection.

use std::{
    convert::Infallible,
    sync::{
        Mutex,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use postrider_core::{Error, ErrorKind, Result};

use crate::lock;

/// Longer than a wait for the lock of the file.
const MAX_WAIT: Duration = Duration::from_secs(6);

/// Waits for its thread when it is dropped, so stop the thread before that.
///
/// Otherwise the process could end before the connection is closed, and the latest commits would be only in the log.
#[derive(Debug)]
pub struct Thread {
    /// The mutexes only keep its owners `Sync` and `UnwindSafe`.
    thread: Mutex<Option<JoinHandle<()>>>,
    /// Closed when the work has ended.
    working: Mutex<Receiver<Infallible>>,
}

impl Thread {
    /// Starts a thread. `work` returns what must be closed: the wait for that has no limit, because it depends only on the disk.
    pub fn spawn<T>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<Self> {
        let (is_working, working) = mpsc::channel();
        let run = move || {
            let open = work();
            drop(is_working);
            drop(open);
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run).map_err(|error| {
            Error::new(ErrorKind::Unavailable, "open", "cannot start a thread").with_source(error)
        })?;
        Ok(Self { thread: Mutex::new(Some(thread)), working: Mutex::new(working) })
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        // The function of a transaction can own the last reference to its store.
        let other =
            lock(&self.thread).take().filter(|it| it.thread().id() != thread::current().id());
        if let Some(thread) = other
            && lock(&self.working).recv_timeout(MAX_WAIT) == Err(RecvTimeoutError::Disconnected)
        {
            let _panic_was_printed = thread.join();
        }
    }
}
