//! Joins the open transactions of other drivers.

#[cfg(feature = "diesel-async010")]
mod diesel_async010;
mod ends;
#[cfg(feature = "sqlx09")]
mod sqlx09;

use std::sync::Mutex;

use postrider_core::{Error, ErrorKind, Result, sync::lock};
use postrider_patterns::store::{Changes, Store, Topics};
use postrider_postgres::Failure;
use tokio_postgres::error::SqlState;

pub(crate) use self::ends::Ends;
use crate::{PostgresStore, to_json};

/// Names a database and its running server. A restored copy can have the same name and tables.
const IDENTITY: &str =
    "format('the database %I of the server that started at %s', current_database(),
    to_char(pg_postmaster_start_time() at time zone 'UTC', 'YYYY-MM-DD HH24:MI:SS.US \"UTC\"'))";

/// The last value of [`IDENTITY`] for the store. It changes with a restart or a failover.
#[derive(Debug, Default)]
pub(crate) struct Identity(Mutex<Option<String>>);

/// Fails outside of a transaction, where the changes would be committed at once.
const CHECK_OPEN: &str = "savepoint postrider; release savepoint postrider";

const READ_ITEM: &str = "select data from postrider.items where kind = $1 and key = $2";

/// The error of a driver.
struct Refusal {
    /// `None` unless the server has answered.
    code: Option<SqlState>,
    message: String,
}

/// The open transaction of a driver.
trait Driver: Send {
    fn execute(&mut self, sql: &'static str) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Returns the text in the only row.
    fn text(
        &mut self,
        sql: &str,
        parameters: [&str; 2],
    ) -> impl Future<Output = Result<String, Refusal>> + Send;

    /// Returns the column `data`, if there is a row.
    fn data(
        &mut self,
        sql: &str,
        parameters: [&str; 2],
    ) -> impl Future<Output = Result<Option<Vec<u8>>, Refusal>> + Send;
}

impl PostgresStore {
    async fn apply_by(&self, driver: &mut impl Driver, changes: &Changes) -> Result<()> {
        let topics = Topics::of(changes, self.timestamp());
        let changes = to_json(changes)?.to_string();
        let commit = self.database.schema.rewrite("postrider.commit($1::text::jsonb)");
        // It returns the ID of the transaction, which has none before its first write, or else the name of another database.
        let sql = format!(
            "select case when name = $2 then concat({commit}, pg_current_xact_id_if_assigned()) else name end as it
            from (select {IDENTITY} as name) identity"
        );
        let known = lock(&self.identity.0).clone();
        let mut own = match known {
            Some(known) => known,
            None => self.read_identity().await?,
        };
        driver.execute(CHECK_OPEN).await.map_err(|refusal| refusal.explain(&own))?;
        loop {
            let found = driver.text(&sql, [&changes, &own]).await;
            let found = found.map_err(|refusal| refusal.explain(&own))?;
            if found.bytes().all(|byte| byte.is_ascii_digit()) {
                if !found.is_empty() && !topics.is_empty() {
                    self.ends.watch(found, topics);
                }
                return Ok(());
            }
            own = self.read_identity().await?;
            if found != own {
                return Err(mismatch(&found, &own));
            }
        }
    }

    async fn item_by(
        &self,
        driver: &mut impl Driver,
        kind: &str,
        key: &str,
    ) -> Result<Option<Vec<u8>>> {
        // It checks the database.
        self.apply_by(driver, &Changes::new()).await?;
        let sql = self.database.schema.rewrite(READ_ITEM);
        Ok(driver.data(&sql, [kind, key]).await?)
    }

    async fn read_identity(&self) -> Result<String> {
        let rows = self.query("read", &format!("select {IDENTITY}"), &[]).await?;
        let identity: String = rows.first().map(|row| row.get(0)).unwrap_or_default();
        *lock(&self.identity.0) = Some(identity.clone());
        Ok(identity)
    }
}

fn mismatch(found: &str, own: &str) -> Error {
    let why = format!(
        "the transaction is on {found}, but the store is in {own}. Connect your pool to the URL of the store"
    );
    Error::new(ErrorKind::Mismatch, "commit", why)
}

impl Refusal {
    fn explain(self, own: &str) -> Error {
        match self.code {
            // Unlike a lost commit, this leaves no doubt: the transaction has not ended.
            None => Failure::NotSent(ErrorKind::Unavailable, self.message).explain("commit"),
            Some(SqlState::INVALID_SCHEMA_NAME | SqlState::UNDEFINED_FUNCTION) => {
                mismatch("a database without the tables of the store", own)
            }
            Some(SqlState::NO_ACTIVE_SQL_TRANSACTION) => {
                let why = "the transaction has ended by a `rollback` or `commit` in its SQL, or was never begun; \
                           begin a new one";
                Error::new(ErrorKind::Invalid, "commit", why).with_outage_mark(false)
            }
            Some(SqlState::IN_FAILED_SQL_TRANSACTION) => {
                let why = "an earlier statement of the transaction has failed, so PostgreSQL refuses all others; return its error, \
                           or run it in a savepoint";
                Error::new(ErrorKind::Invalid, "commit", why).with_outage_mark(false)
            }
            Some(code) => Failure::Rejected(code, self.message).explain("commit"),
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        refusal.explain("its database")
    }
}
