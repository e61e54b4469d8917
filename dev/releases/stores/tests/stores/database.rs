use std::{fs, sync::Arc};

use postrider::{Store, core::Env};

use crate::clock::When;

/// A database for one test.
pub(crate) trait Database: Sized {
    /// The beginning of the names of the store's tables.
    const PREFIX: &str;
    /// The same in a fixture.
    const RELEASED_PREFIX: &str;
    const MIGRATIONS: &[&str];
    /// The number of scripts in the last release.
    const RELEASED_MIGRATIONS: usize;
    /// The end of the names of its fixtures.
    const NAME: &str;
    /// Ten years, in the unit of the column `due`.
    const DECADE: &str;

    async fn create() -> Self;
    fn url(&self) -> String;
    async fn execute(&self, sql: &str);
    async fn open(&self, clock: &Env) -> Arc<dyn Store>;
    async fn missing_migrations(&self) -> usize;
    async fn delete(self);

    fn dump(version: &str, fixture: &str) -> String {
        let folder = env!("CARGO_MANIFEST_DIR");
        let path = format!("{folder}/fixtures/{version}/{fixture}-{}.sql", Self::NAME);
        fs::read_to_string(&path).expect(&path)
    }

    /// Loads the dump of a database that a release has written.
    async fn load(version: &str, fixture: &str) -> Self {
        let database = Self::create().await;
        database.execute(&Self::dump(version, fixture)).await;
        database
    }

    /// Loads the fixture of a store, and returns the clock with which to [open](Self::open) it.
    async fn released(version: &str, fixture: &str, when: When) -> (Self, Env) {
        let database = Self::load(version, fixture).await;
        // The crashed writers have left leases of up to a day. Those of `entities` are short, and it reads items that expire.
        if matches!(when, When::Written) && fixture != "entities" {
            database.age().await;
        }
        (database, when.clock(&Self::dump(version, fixture)))
    }

    /// Ends all leases, and makes everything due that waits for less than ten years.
    async fn age(&self) {
        let sql = format!("update {}items set due = due - {}", Self::RELEASED_PREFIX, Self::DECADE);
        self.execute(&sql).await;
    }

    /// Applies an additive migration as the next release could have it.
    async fn apply_unknown_addition(&self) {
        let (prefix, number) = (Self::PREFIX, Self::MIGRATIONS.len() + 1);
        let migrations = format!("{}migrations", Self::RELEASED_PREFIX);
        let sql = format!(
            "create table {prefix}added (id integer primary key);
            alter table {prefix}events add column added text;
            alter table {prefix}journal add column added text;
            alter table {prefix}items add column added text;
            alter table {prefix}outbox add column added text not null default '';
            create index outbox_added on {prefix}outbox (added, id);
            insert into {migrations} (version) values (-{number});"
        );
        self.execute(&sql).await;
    }
}
