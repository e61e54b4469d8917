//! Runs cached statements.

use std::time::Duration;

use postrider_core::{Error, ErrorKind};
use rusqlite::{Connection, OptionalExtension, Params, Row, types::FromSql};

/// Why a transaction has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    Sql(rusqlite::Error),
    /// A rule of the broker forbids the operation.
    Refused(Error),
    /// Another session has ended this one.
    SessionLost,
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sql(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

impl Failure {
    pub(crate) fn explain(self, operation: &'static str) -> Error {
        match self {
            Self::Sql(error) => postrider_sqlite::explain(operation, &error),
            Self::Refused(error) => error,
            Self::SessionLost => {
                Error::new(ErrorKind::Unavailable, operation, "the session was lost")
            }
        }
    }
}

/// A connection within a transaction.
#[derive(Clone, Copy)]
pub(crate) struct Db<'a> {
    pub(crate) connection: &'a Connection,
    /// The start of the transaction, in microseconds since 1970.
    pub(crate) now: i64,
}

impl Db<'_> {
    /// Returns the number of changed rows.
    pub(crate) fn run(self, sql: &str, params: impl Params) -> Outcome<i64> {
        Ok(self.connection.prepare_cached(sql)?.execute(params)? as i64)
    }

    pub(crate) fn row<T>(
        self,
        sql: &str,
        params: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Outcome<Option<T>> {
        Ok(self.connection.prepare_cached(sql)?.query_row(params, read).optional()?)
    }

    /// Returns `None` if there is no row, or its first column is null.
    pub(crate) fn value<T: FromSql>(self, sql: &str, params: impl Params) -> Outcome<Option<T>> {
        Ok(self.row(sql, params, |row| row.get(0))?.flatten())
    }

    pub(crate) fn rows<T>(
        self,
        sql: &str,
        params: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Outcome<Vec<T>> {
        Ok(self
            .connection
            .prepare_cached(sql)?
            .query_map(params, read)?
            .collect::<Result<_, _>>()?)
    }

    pub(crate) fn after(self, duration: Duration) -> i64 {
        self.now.saturating_add(micros(duration))
    }
}

/// Rounds up, so that nothing happens early.
pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000)).unwrap_or(i64::MAX)
}

pub(crate) fn blob<'a>(row: &'a Row<'_>, column: usize) -> rusqlite::Result<&'a [u8]> {
    Ok(row.get_ref(column)?.as_blob()?)
}
