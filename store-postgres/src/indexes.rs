//! Builds the indexes of [searches](crate::search) beside the writers.
//!
//! They are no migration, because that is a transaction, which would lock the table for as long as it takes to read it.

use std::sync::atomic::Ordering::Relaxed;

use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres::{Connection, Failure, Schema, Url};
use tokio_postgres::SimpleQueryMessage;

use crate::{
    database::{Database, keep_open},
    search::indexes,
};

/// The valid indexes, whether this session can add some, and whether another one is adding one.
const STATE: &str = "select
        array(select relname::text from pg_index join pg_class on oid = indexrelid where indrelid = items.oid and indisvalid),
        pg_has_role(relowner, 'usage') and current_setting('transaction_read_only') = 'off',
        exists (select from pg_stat_progress_create_index where relid = items.oid and datname = current_database())
    from pg_class items join pg_namespace space on space.oid = relnamespace where nspname = 'postrider' and relname = 'items'";

/// Begins a transaction that has no snapshot, so that the build does not wait for it. Unlike the lock of a session, it also works
/// behind a pooler.
const TURN: &str =
    "begin isolation level read committed; set local idle_in_transaction_session_timeout = 0;
    select pg_try_advisory_xact_lock(hashtext('postrider'), 3)";

/// `if not exists` also accepts an index that an interrupted build has left.
const CHECK: &str = "do $$
declare
    invalid text := (select string_agg(indexrelid::regclass::text, ', ') from pg_index
        where indrelid = pg_typeof(null::postrider.items)::text::regclass and not indisvalid);
begin
    if invalid is not null then
        raise exception 'an interrupted build has left %; run `reindex index concurrently` for each', invalid;
    end if;
end $$";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Indexes {
    Complete,
    Missing,
    /// Some are missing, and the user does not own the table, or the server is read-only.
    NotAllowed,
    /// Another process builds them.
    Building,
}

/// Returns the statements that create the indexes of a store, for the schema in its URL, without connecting.
///
/// The indexes keep lists and regular checks from reading all tasks and sagas. A store builds them if its user owns the tables.
/// Each statement needs to run outside of a transaction, and lets the writers go on. The last one fails if an index is not valid.
///
/// # Errors
///
/// `Invalid` if the URL is invalid.
pub fn index_statements(url: &str) -> Result<Vec<String>> {
    let schema = Url::parse(url)?.schema;
    let creations = indexes().map(|index| creation(&schema, &index, "concurrently"));
    Ok(creations.into_iter().chain([schema.rewrite(CHECK)]).collect())
}

fn creation(schema: &Schema, (name, definition): &(&str, String), manner: &str) -> String {
    let table = schema.rewrite("postrider.items");
    format!("create index {manner} if not exists {name} on {table} {definition}")
}

impl Database {
    /// Whether the last look has found all indexes.
    pub(crate) fn has_indexes(&self) -> bool {
        self.has_indexes.load(Relaxed)
    }

    /// Also returns the names of those that are valid.
    pub(crate) async fn look_for_indexes(&self) -> Result<(Indexes, Vec<String>), Failure> {
        let rows = self.query(STATE, &[]).await?;
        let Some(row) = rows.first() else { return Ok((Indexes::NotAllowed, Vec::new())) };
        let valid: Vec<String> = row.get(0);
        let is_complete = indexes().iter().all(|(name, _)| valid.iter().any(|it| it == name));
        self.has_indexes.store(is_complete, Relaxed);
        let state = match (row.get(1), row.get(2)) {
            _ if is_complete => Indexes::Complete,
            (_, true) => Indexes::Building,
            (true, _) => Indexes::Missing,
            (false, _) => Indexes::NotAllowed,
        };
        Ok((state, valid))
    }

    /// Creates the indexes at once, in a table that has just been created. If that fails, they are built later.
    pub(crate) async fn index_new_table(&self, connection: &Connection) {
        let creations = indexes().map(|index| creation(&self.schema, &index, "")).join(";");
        // The statements of one message are a transaction.
        let lock = "select pg_advisory_xact_lock(hashtext('postrider'), 3)";
        let sql =
            format!("set local lock_timeout = '1s'; {}; {creations}", self.schema.rewrite(lock));
        let _built_later = connection.client.batch_execute(&sql).await;
    }

    /// Builds the missing indexes, unless another process does.
    pub(crate) async fn build_indexes(&self) -> Result<Indexes> {
        self.try_build().await.map_err(|failure| failure.explain("build indexes"))
    }

    async fn try_build(&self) -> Result<Indexes, Failure> {
        let (state, _) = self.look_for_indexes().await?;
        if state != Indexes::Missing {
            return Ok(state);
        }
        let guard = self.connect().await?;
        let answer = guard.client.simple_query(&self.schema.rewrite(TURN)).await?;
        let is_granted =
            |it: &_| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("t"));
        if !answer.iter().any(is_granted) {
            return Ok(Indexes::Building);
        }
        // The server goes on with the build of a process that has ended.
        let (state, valid) = self.look_for_indexes().await?;
        if state != Indexes::Missing {
            return Ok(state);
        }
        let builder = self.connect().await?;
        tokio::select! {
            built = self.build_others(&builder, &valid) => built?,
            never = keep_open(&guard) => match never {},
            never = keep_open(&builder) => match never {},
        }
        guard.client.batch_execute("rollback").await?;
        Ok(self.look_for_indexes().await?.0)
    }

    async fn build_others(&self, builder: &Connection, valid: &[String]) -> Result<(), Failure> {
        // Behind a pooler, settings would stay in the session of another client.
        if builder.backend.is_some() {
            builder.client.batch_execute("set lock_timeout = 0; set statement_timeout = 0").await?;
        }
        for index in indexes().iter().filter(|(name, _)| valid.iter().all(|it| it != name)) {
            tracing::info!(index = index.0, "building an index of the store");
            // An interrupted build leaves an index that is not valid.
            let removal = format!("drop index concurrently if exists postrider.{}", index.0);
            builder.client.batch_execute(&self.schema.rewrite(&removal)).await?;
            builder.client.batch_execute(&creation(&self.schema, index, "concurrently")).await?;
        }
        Ok(())
    }
}

pub(crate) fn not_allowed() -> Error {
    let reason = "the store lacks indexes, which only the owner of its tables can build; run `postrider migrate` as that user";
    Error::new(ErrorKind::Unauthorized, "build indexes", reason)
}
