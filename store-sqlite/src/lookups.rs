use std::{path::Path, thread};

use postrider_core::{Error, ErrorKind, Result};
use postrider_sqlite::{connection, explain};
use rusqlite::Connection;
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
};

use crate::readers::failed;

/// The maximum number of lookups in one transaction.
const MAX_BATCH: usize = 256;

type Lookup = Box<dyn FnOnce(&Connection) + Send>;

/// The thread that reads single rows. Waking a thread and beginning a transaction cost more than such a read, so those
/// that arrive at the same time share both. Longer queries would delay them, and use the [readers](crate::readers).
#[derive(Debug)]
pub(crate) struct Lookups {
    lookups: mpsc::Sender<Lookup>,
}

impl Lookups {
    pub(crate) fn start(path: &Path) -> Result<Self> {
        let connection = connection::open(path)?;
        let (lookups, received) = mpsc::channel(MAX_BATCH);
        let thread = thread::Builder::new().name("postrider-lookups".to_owned());
        thread.spawn(move || serve(&connection, received)).map_err(|error| {
            Error::new(ErrorKind::Unavailable, "open", "cannot start a thread").with_source(error)
        })?;
        Ok(Self { lookups })
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = oneshot::channel();
        // Sending fails if the caller has stopped waiting.
        let lookup = Box::new(move |connection: &Connection| drop(reply.send(query(connection))));
        // A commit wakes many tasks. This lets the others catch up, so that their lookups arrive together.
        yield_now().await;
        self.lookups.send(lookup).await.map_err(|_| failed("read"))?;
        result.await.map_err(|_| failed("read"))?.map_err(|error| explain("read", &error))
    }
}

fn serve(connection: &Connection, mut lookups: mpsc::Receiver<Lookup>) {
    let execute = |sql| connection.prepare_cached(sql)?.execute([]);
    let mut batch = Vec::new();
    // The transaction begins after its lookups have arrived, so that they see all earlier commits.
    while lookups.blocking_recv_many(&mut batch, MAX_BATCH) > 0 {
        // Without it, each lookup has a transaction of its own.
        let is_shared = batch.len() > 1 && execute("begin").is_ok();
        for lookup in batch.drain(..) {
            lookup(connection);
        }
        // Lookups must fail rather than keep reading an old state.
        if is_shared && execute("rollback").is_err() && !connection.is_autocommit() {
            return;
        }
    }
}
