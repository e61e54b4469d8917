use std::{path::PathBuf, sync::Arc};

use postrider::{
    Store,
    core::Env,
    sqlite::{self, SqliteStore, rusqlite::Connection},
};
use tempfile::TempDir;

use crate::{database::Database, migrations};

pub(crate) struct Sqlite(TempDir);

impl Sqlite {
    fn path(&self) -> PathBuf {
        self.0.path().join("store.db")
    }

    pub(crate) fn connect(&self) -> Connection {
        Connection::open(self.path()).unwrap()
    }
}

impl Database for Sqlite {
    const PREFIX: &str = "postrider_store_";
    const RELEASED_PREFIX: &str = "postrider_";
    const MIGRATIONS: &[&str] = sqlite::MIGRATIONS;
    const RELEASED_MIGRATIONS: usize = migrations::SQLITE.len();
    const NAME: &str = "sqlite";
    const DECADE: &str = "3650 * 86400 * 1000000";

    async fn create() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn url(&self) -> String {
        format!("sqlite:{}", self.path().display())
    }

    async fn execute(&self, sql: &str) {
        self.connect().execute_batch(sql).unwrap();
    }

    async fn open(&self, clock: &Env) -> Arc<dyn Store> {
        Arc::new(SqliteStore::open_in(self.path(), clock.clone()).await.unwrap())
    }

    async fn missing_migrations(&self) -> usize {
        SqliteStore::missing_migrations(self.path()).await.unwrap()
    }

    async fn delete(self) {
        drop(self.0);
    }
}
