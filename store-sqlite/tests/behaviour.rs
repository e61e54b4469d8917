//! The behaviour suite of all stores.

use std::{path::PathBuf, process::ExitCode, sync::Arc, thread, time::Duration};

use async_trait::async_trait;
use postrider_patterns::store::Store;
use postrider_store_sqlite::{SqliteStore, rusqlite::Connection};
use postrider_testkit::store::{TestDatabase, run};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

/// From then on, one of 1,000 new events rolls back the transaction, as a full disk does.
const FAILURES: &str = "
    create trigger if not exists fail before insert on postrider_store_events when random() % 1000 = 0
    begin select raise(rollback, 'forced'); end";

struct File(TempDir);

impl File {
    fn path(&self) -> PathBuf {
        self.0.path().join("test.db")
    }
}

#[async_trait]
impl TestDatabase for File {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(SqliteStore::open(self.path()).await.unwrap())
    }

    /// Also locks the file for some time.
    async fn disturb(&self) {
        let path = self.path();
        let disturb = move || {
            let connection = Connection::open(path)?;
            connection.execute_batch("begin immediate")?;
            connection.execute_batch(FAILURES)?;
            thread::sleep(Duration::from_millis(20));
            connection.execute_batch("commit")
        };
        // It fails if the stores do not leave the file unlocked for long enough.
        let _ = spawn_blocking(disturb).await.unwrap();
    }
}

fn main() -> ExitCode {
    run(|| {
        Box::pin(async { Arc::new(File(tempfile::tempdir().unwrap())) as Arc<dyn TestDatabase> })
    })
}
