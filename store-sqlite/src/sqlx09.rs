//! Joins the transactions of sqlx 0.9.

use std::{fs, path::Path};

use postrider_core::{Error, ErrorKind, Result};
use postrider_patterns::store::{Changes, Topics};
use rusqlite::{ffi, types::ValueRef};
use sqlx::{
    Connection, Row, Sqlite, SqliteConnection, Transaction, query::Query, sqlite::SqliteArguments,
};

use crate::{
    SqliteStore,
    changes::{self, Statements},
};

impl SqliteStore {
    /// Applies changes as a part of an open transaction of sqlx. Requires the feature `sqlx09`.
    ///
    /// It takes the write lock of the file, which all other writers need, so commit soon. After an error or a dropped future,
    /// none of the changes is applied. It turns on the pragma `secure_delete` of the connection.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the transaction has ended, as after an error with `on conflict rollback`
    /// - `Mismatch` if the transaction is on another file
    /// - `Unsupported` for erased streams, which only the store's own connection overwrites
    /// - those of [`Store::commit`](postrider_patterns::Store::commit)
    pub async fn apply_in(
        &self,
        transaction: &mut Transaction<'_, Sqlite>,
        changes: &Changes,
    ) -> Result<()> {
        let changes = &*changes.prepared()?;
        if !changes.erased_streams.is_empty() {
            let why = "streams cannot be erased in a transaction of sqlx; commit the erasure with the store";
            return Err(Error::new(ErrorKind::Unsupported, "commit", why));
        }
        self.file.check().map_err(|error| postrider_sqlite::explain("commit", &error))?;
        let connection: &mut SqliteConnection = transaction;
        check_open(connection).await?;
        let mut savepoint = connection.begin().await.map_err(explain)?;
        // A write comes first, because SQLite does not wait for the lock in a transaction that has read.
        let locked = Statements::write(
            &mut *savepoint,
            "delete from postrider_store_outbox where false",
            &[],
        )
        .await;
        let sql = "select file, secure_delete = 1 from pragma_database_list, pragma_secure_delete where name = 'main'";
        let (file, overwrites): (String, bool) =
            sqlx::query_as(sql).fetch_one(&mut *savepoint).await.map_err(explain)?;
        let own = self.file.path();
        if Path::new(&file) != own && fs::canonicalize(&file).ok().as_deref() != Some(own) {
            let found = if file.is_empty() {
                "a database in memory".to_owned()
            } else {
                format!("the file '{file}'")
            };
            let own = own.display();
            let why = format!(
                "the transaction is on {found}, but the store is in '{own}'. Connect your pool to that file"
            );
            return Err(Error::new(ErrorKind::Mismatch, "commit", why));
        }
        locked?;
        if !overwrites {
            // Otherwise SQLite leaves copies of the rows that it moves, such as keys, where no erasure finds them.
            let pragma = sqlx::query("pragma secure_delete = on");
            pragma.execute(&mut *savepoint).await.map_err(explain)?;
        }
        changes::write(&mut *savepoint, changes, self.env.timestamp()).await?;
        savepoint.commit().await.map_err(explain)?;
        self.channel.announcer.announce_at_end(Topics::of(changes, self.env.timestamp()));
        Ok(())
    }

    /// Returns the data of an item, as the transaction sees it. For the crate `postrider`.
    #[doc(hidden)]
    pub async fn item_in(
        &self,
        transaction: &mut Transaction<'_, Sqlite>,
        kind: &str,
        key: &str,
    ) -> Result<Option<Vec<u8>>> {
        // It checks the file, and takes the lock before the reading.
        self.apply_in(transaction, &Changes::new()).await?;
        let query = sqlx::query_scalar(
            "select data from postrider_store_items where kind = ?1 and key = ?2",
        );
        query.bind(kind).bind(key).fetch_optional(&mut **transaction).await.map_err(explain)
    }
}

/// After a rollback by SQLite, a savepoint would begin a new transaction, and its release would commit the changes.
async fn check_open(connection: &mut SqliteConnection) -> Result<()> {
    // sqlx does not reveal the state of the connection, but `begin` fails within a transaction.
    match sqlx::query("begin; rollback").execute(connection).await {
        Err(error) if code_of(&error) == Some(ffi::SQLITE_ERROR) => Ok(()),
        Err(error) => Err(explain(error)),
        Ok(_) => {
            let why = "the transaction has ended, for example by an error with `on conflict rollback`; begin a new one";
            Err(Error::new(ErrorKind::Invalid, "commit", why).with_outage_mark(false))
        }
    }
}

fn code_of(error: &sqlx::Error) -> Option<i32> {
    error.as_database_error()?.code()?.parse().ok()
}

fn query<'a>(sql: &'static str, values: &[ValueRef<'_>]) -> Query<'a, Sqlite, SqliteArguments> {
    values.iter().fold(sqlx::query(sql), |query, value| match *value {
        ValueRef::Null => query.bind(None::<i64>),
        ValueRef::Integer(number) => query.bind(number),
        ValueRef::Real(number) => query.bind(number),
        ValueRef::Text(text) => query.bind(String::from_utf8_lossy(text).into_owned()),
        ValueRef::Blob(bytes) => query.bind(bytes.to_vec()),
    })
}

impl Statements for SqliteConnection {
    async fn write(&mut self, sql: &'static str, values: &[ValueRef<'_>]) -> Result<()> {
        query(sql, values).execute(self).await.map(drop).map_err(explain)
    }

    async fn find(
        &mut self,
        sql: &'static str,
        values: &[ValueRef<'_>],
    ) -> Result<Option<[i64; 4]>> {
        let row = query(sql, values).fetch_optional(self).await.map_err(explain)?;
        row.map(|row| Ok([row.try_get(0)?, row.try_get(1)?, row.try_get(2)?, row.try_get(3)?]))
            .transpose()
            .map_err(explain)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn explain(error: sqlx::Error) -> Error {
    match code_of(&error) {
        Some(ffi::SQLITE_BUSY_SNAPSHOT) => Error::new(
            ErrorKind::Unavailable,
            "commit",
            "the file has changed since the transaction read it; begin it with `pool.begin_with(\"begin immediate\")`",
        ),
        Some(code) => {
            let failure =
                rusqlite::Error::SqliteFailure(ffi::Error::new(code), Some(error.to_string()));
            postrider_sqlite::explain("commit", &failure)
        }
        None => Error::new(ErrorKind::Unavailable, "commit", error.to_string()),
    }
}
