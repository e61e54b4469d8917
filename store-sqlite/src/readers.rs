use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use postrider_core::{Error, ErrorKind, Result, sync::lock};
use postrider_sqlite::{Handle, explain};
use rusqlite::Connection;
use tokio::{sync::Semaphore, task::spawn_blocking};

const CONNECTIONS: usize = 4;

/// Connections for reading, which do not wait for writes.
#[derive(Debug)]
pub(crate) struct Readers {
    idle: Arc<Mutex<Vec<Handle>>>,
    permits: Arc<Semaphore>,
}

impl Readers {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let idle = (0..CONNECTIONS).map(|_| Handle::open(path)).collect::<Result<_>>()?;
        Ok(Self {
            idle: Arc::new(Mutex::new(idle)),
            permits: Arc::new(Semaphore::new(CONNECTIONS)),
        })
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let idle = Arc::clone(&self.idle);
        run_blocking("read", move || {
            let connection = lock(&idle).pop();
            let Some(mut connection) = connection else { return Err(failed("read")) };
            let result = connection.check_before_reading().and_then(|()| query(&connection));
            lock(&idle).push(connection);
            drop(permit);
            result.map_err(|error| explain("read", &error))
        })
        .await
    }
}

/// Runs code that waits for the disk.
pub(crate) async fn run_blocking<T: Send + 'static>(
    operation: &'static str,
    run: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(run).await.map_err(|error| failed(operation).with_source(error))?
}

pub(crate) fn failed(operation: &'static str) -> Error {
    Error::new(
        ErrorKind::Internal,
        operation,
        "a thread of the store panicked, or the runtime stops",
    )
}
