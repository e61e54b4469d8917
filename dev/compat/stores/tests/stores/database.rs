/// A database for one test.
pub(crate) trait Database: Sized {
    /// The beginning of the names of the store's tables.
    const PREFIX: &str;
    const MIGRATIONS: &[&str];
    /// The dump of a database that the released code has written.
    const FIXTURE: &str;
    /// Ten years, in the unit of the column `due`.
    const DECADE: &str;

    async fn create() -> Self;
    fn url(&self) -> String;
    async fn execute(&self, sql: &str);
    async fn missing_migrations(&self) -> usize;
    async fn delete(self);

    /// Loads the fixture. All its leases and retention times have ended, so that the date does not affect a test.
    async fn released() -> Self {
        let database = Self::create().await;
        database.execute(Self::FIXTURE).await;
        let age = format!("update {}items set due = due - {}", Self::PREFIX, Self::DECADE);
        database.execute(&age).await;
        database
    }

    /// Applies an additive migration as the next release could have it.
    async fn apply_unknown_addition(&self) {
        let (prefix, number) = (Self::PREFIX, Self::MIGRATIONS.len() + 1);
        let sql = format!(
            "create table {prefix}added (id integer primary key);
            alter table {prefix}events add column added text;
            alter table {prefix}journal add column added text;
            alter table {prefix}items add column added text;
            alter table {prefix}outbox add column added text not null default '';
            create index outbox_added on {prefix}outbox (added, id);
            insert into {prefix}migrations (version) values (-{number});"
        );
        self.execute(&sql).await;
    }
}
