use std::path::Path;

use postrider_core::Result;
use postrider_sqlite::{Handle, Thread, explain};
use rusqlite::Connection;
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
};

use crate::readers::failed;

/// The maximum number of lookups in one transaction.
const MAX_BATCH: usize = 256;

type Lookup = Box<dyn FnOnce(Result<&Connection>) + Send>;

/// The thread that reads single rows. Waking a thread and beginning a transaction cost more than such a read, so those
/// that arrive at the same time share both. Longer queries would delay them, and use the [readers](crate::readers).
#[derive(Debug)]
pub(crate) struct Lookups {
    lookups: mpsc::Sender<Lookup>,
    /// Declared after `lookups`, because dropping that stops the thread.
    _thread: Thread,
}

impl Lookups {
    pub(crate) fn start(path: &Path) -> Result<Self> {
        let connection = Handle::open(path)?;
        let (lookups, received) = mpsc::channel(MAX_BATCH);
        let thread = Thread::spawn("postrider-lookups", move || serve(connection, received))?;
        Ok(Self { lookups, _thread: thread })
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = oneshot::channel();
        let lookup = Box::new(move |connection: Result<&Connection>| {
            let found =
                connection.and_then(|it| query(it).map_err(|error| explain("read", &error)));
            let _caller_has_left = reply.send(found);
        });
        // A commit wakes many tasks. This lets the others catch up, so that their lookups arrive together.
        yield_now().await;
        self.lookups.send(lookup).await.map_err(|_| failed("read"))?;
        result.await.map_err(|_| failed("read"))?
    }
}

fn serve(mut connection: Handle, mut lookups: mpsc::Receiver<Lookup>) -> Handle {
    let mut batch = Vec::new();
    // The transaction begins after its lookups have arrived, so that they see all earlier commits.
    while lookups.blocking_recv_many(&mut batch, MAX_BATCH) > 0 {
        if let Err(error) = connection.check_before_reading() {
            batch.drain(..).for_each(|lookup| lookup(Err(explain("read", &error))));
            continue;
        }
        let execute = |sql| connection.prepare_cached(sql)?.execute([]);
        // Without it, each lookup has a transaction of its own.
        let is_shared = batch.len() > 1 && execute("begin").is_ok();
        for lookup in batch.drain(..) {
            lookup(Ok(&connection));
        }
        // Lookups must fail rather than keep reading an old state.
        if is_shared && execute("rollback").is_err() && !connection.is_autocommit() {
            break;
        }
    }
    connection
}
