//! Joins the transactions of diesel-async 0.10.

use diesel::{
    OptionalExtension, QueryableByName, deserialize,
    pg::Pg,
    result::Error,
    row::NamedRow,
    sql_query,
    sql_types::{Binary, Text},
};
use diesel_async::{AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use futures_util::FutureExt;
use postrider_core::Result;
use postrider_patterns::store::Changes;
use tokio_postgres::error::SqlState;

use super::{Driver, Refusal};
use crate::{PostgresStore, changes::locks_events};

impl PostgresStore {
    /// Applies changes as a part of the open transaction of a connection of diesel-async. Requires the feature `diesel-async010`.
    ///
    /// It holds locks until the end of the transaction, so call it last. After an error or a dropped future, roll the
    /// transaction back. diesel-async leaves a dropped transaction open. So after changes that hold up all writers of events,
    /// PostgreSQL ends the transaction if it sends no statement for 3 seconds.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the connection has no transaction
    /// - `Mismatch` if it is on another database
    /// - those of [`Store::commit`](postrider_patterns::Store::commit)
    pub async fn apply_in_diesel(
        &self,
        connection: &mut AsyncPgConnection,
        changes: &Changes,
    ) -> Result<()> {
        if !locks_events(changes) {
            return self.apply_by(connection, changes).await;
        }
        // Other commits wait 5 seconds for the lock, and so outlast this.
        let begin =
            "savepoint postrider_events; set local idle_in_transaction_session_timeout = '3s'";
        Driver::execute(connection, begin).await?;
        let mut guard = Unlocking { connection, is_armed: true };
        let applied = self.apply_by(guard.connection, changes).await;
        guard.is_armed = false;
        applied?;
        Ok(Driver::execute(guard.connection, "release savepoint postrider_events").await?)
    }

    /// As [`apply_in_diesel`](Self::apply_in_diesel), but the transaction stays usable after an error. For the crate `postrider`.
    #[doc(hidden)]
    pub async fn try_apply_in_diesel(
        &self,
        connection: &mut AsyncPgConnection,
        changes: &Changes,
    ) -> Result<()> {
        Driver::execute(connection, "savepoint postrider_attempt").await?;
        let applied = self.apply_in_diesel(connection, changes).await;
        if applied.is_err() {
            Driver::execute(connection, "rollback to savepoint postrider_attempt").await?;
        }
        Driver::execute(connection, "release savepoint postrider_attempt").await?;
        applied
    }

    /// Returns the data of an item, as the transaction sees it. For the crate `postrider`.
    #[doc(hidden)]
    pub async fn item_in_diesel(
        &self,
        connection: &mut AsyncPgConnection,
        kind: &str,
        key: &str,
    ) -> Result<Option<Vec<u8>>> {
        self.item_by(connection, kind, key).await
    }
}

/// Frees the lock of events if a future is dropped while it waits for that. Otherwise each such transaction would hold it in turn.
struct Unlocking<'a> {
    connection: &'a mut AsyncPgConnection,
    is_armed: bool,
}

impl Drop for Unlocking<'_> {
    fn drop(&mut self) {
        if self.is_armed {
            // The first poll sends it.
            self.connection.batch_execute("rollback to savepoint postrider_events").now_or_never();
        }
    }
}

struct Identity(String);

impl QueryableByName<Pg> for Identity {
    fn build<'a>(row: &impl NamedRow<'a, Pg>) -> deserialize::Result<Self> {
        NamedRow::get::<Text, _>(row, "it").map(Self)
    }
}

struct Data(Vec<u8>);

impl QueryableByName<Pg> for Data {
    fn build<'a>(row: &impl NamedRow<'a, Pg>) -> deserialize::Result<Self> {
        NamedRow::get::<Binary, _>(row, "data").map(Self)
    }
}

impl Driver for AsyncPgConnection {
    async fn execute(&mut self, sql: &'static str) -> Result<(), Refusal> {
        Ok(self.batch_execute(sql).await?)
    }

    async fn text(&mut self, sql: &str, [first, second]: [&str; 2]) -> Result<String, Refusal> {
        let query = sql_query(sql).bind::<Text, _>(first).bind::<Text, _>(second);
        Ok(query.get_result::<Identity>(self).await?.0)
    }

    async fn data(
        &mut self,
        sql: &str,
        [first, second]: [&str; 2],
    ) -> Result<Option<Vec<u8>>, Refusal> {
        let query = sql_query(sql).bind::<Text, _>(first).bind::<Text, _>(second);
        Ok(query.get_result::<Data>(self).await.optional()?.map(|data| data.0))
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::DatabaseError(_, answer) => answer.sqlstate(),
            _ => None,
        };
        Self {
            code: code.map(|code| SqlState::from_code(code.as_str())),
            message: error.to_string(),
        }
    }
}
