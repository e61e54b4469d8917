use std::{collections::VecDeque, fmt, sync::Arc};

use postrider_core::{Error, Result};
use postrider_sqlite::Thread;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    Transaction,
    call::{self, Call, Origin, panicked},
    group::Committer,
};

/// The maximum number of calls in one transaction.
const MAX_GROUP: usize = 256;

/// The thread that writes to the file.
pub(crate) struct Writer {
    calls: mpsc::Sender<Queued>,
    /// Limits the calls that have left the channel, and wait for a transaction of their own.
    places: Arc<Semaphore>,
    /// Declared after `calls`, because dropping that stops the thread.
    _thread: Thread,
}

enum Queued {
    Grouped(Box<dyn Call>),
    Alone(Box<dyn Call>, OwnedSemaphorePermit),
}

impl Writer {
    pub(crate) fn start(committer: Committer) -> Result<Self> {
        let (calls, received) = mpsc::channel(MAX_GROUP);
        let thread = Thread::spawn("postrider-sqlite", move || write(committer, received))?;
        Ok(Self { calls, places: Arc::new(Semaphore::new(MAX_GROUP)), _thread: thread })
    }

    /// Runs `change` in one transaction with the calls that have arrived during the last commit. It runs again if
    /// another one spoils the transaction.
    pub(crate) async fn run_grouped<T, E>(
        &self,
        origin: Origin,
        change: impl FnMut(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let (call, result) = call::new(origin, change);
        self.calls.send(Queued::Grouped(call)).await.map_err(|_| panicked())?;
        result.await
    }

    /// Runs `change` in a transaction of its own, because it could not run again.
    pub(crate) async fn run_alone<T, E>(
        &self,
        change: impl FnOnce(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let mut change = Some(change);
        let (call, result) =
            call::new(Origin::User, move |tx| change.take().ok_or_else(panicked)?(tx));
        let place = Arc::clone(&self.places).acquire_owned().await.map_err(|_| panicked())?;
        self.calls.send(Queued::Alone(call, place)).await.map_err(|_| panicked())?;
        result.await
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

/// Alternates between a group and a single call, so that a group waits for at most one of these.
fn write(mut committer: Committer, mut calls: mpsc::Receiver<Queued>) -> Committer {
    let mut singles = VecDeque::new();
    loop {
        let mut group = Vec::new();
        while group.len() < MAX_GROUP {
            let is_idle = group.is_empty() && singles.is_empty();
            match if is_idle { calls.blocking_recv() } else { calls.try_recv().ok() } {
                Some(Queued::Grouped(call)) => group.push(call),
                Some(Queued::Alone(call, place)) => singles.push_back((call, place)),
                None if is_idle => return committer,
                None => break,
            }
        }
        if !group.is_empty() {
            committer.run(group);
        }
        if let Some((call, _place)) = singles.pop_front() {
            committer.run(vec![call]);
        }
    }
}
