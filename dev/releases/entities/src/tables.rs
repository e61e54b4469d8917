//! The program's own table in the database of the store, and the projections that write it.

use std::marker::PhantomData;

use postrider::{Recorded, SqlProjection, prelude::*};
use postrider_compat_repairs::support::{Handled, bug};
use sqlx::{AssertSqlSafe, PgPool, Postgres, Sqlite, SqlitePool, Transaction};

use crate::bank::{Account, AccountEvent, WRITER};

/// An account, the cents of a booking, and the deploy that has projected it.
pub(crate) type Entry = (String, i64, i64);

/// Has an entry for each booking. The projection `audit` is new, and the writer fails to clear its entries.
struct Ledger<D, const IS_AUDIT: bool> {
    deploy: u8,
    database: PhantomData<fn() -> D>,
}

macro_rules! ledger {
    ($database:ty, $table:literal) => {
        impl<const IS_AUDIT: bool> Ledger<$database, IS_AUDIT> {
            const TABLE: &str = $table;
        }

        impl<const IS_AUDIT: bool> SqlProjection for Ledger<$database, IS_AUDIT> {
            const NAME: &'static str = if IS_AUDIT { "audit" } else { "ledger" };
            const REPLACES: Option<&'static str> = if IS_AUDIT { None } else { Some("journal") };
            type Entity = Account;
            type Database = $database;

            async fn project(
                &self,
                transaction: &mut Transaction<'_, $database>,
                recorded: &Recorded<AccountEvent>,
            ) -> Handled {
                let AccountEvent::Booked(booked) = &recorded.event else { return Ok(()) };
                sqlx::query(concat!("insert into ", $table, " values ($1, $2, $3, $4)"))
                    .bind(Self::NAME)
                    .bind(recorded.aggregate_id())
                    .bind(booked.cents)
                    .bind(i64::from(self.deploy))
                    .execute(&mut **transaction)
                    .await?;
                Ok(())
            }

            async fn erase(
                &self,
                transaction: &mut Transaction<'_, $database>,
                id: &str,
            ) -> Handled {
                let sql =
                    concat!("delete from ", $table, " where projection = $1 and account = $2");
                sqlx::query(sql).bind(Self::NAME).bind(id).execute(&mut **transaction).await?;
                Ok(())
            }

            async fn clear(&self, transaction: &mut Transaction<'_, $database>) -> Handled {
                if IS_AUDIT && self.deploy == WRITER {
                    return Err(bug());
                }
                let sql = concat!("delete from ", $table, " where projection = $1");
                sqlx::query(sql).bind(Self::NAME).execute(&mut **transaction).await?;
                Ok(())
            }
        }
    };
}

// The clock of the tests replaces the search path.
ledger!(Postgres, "public.ledger");
ledger!(Sqlite, "ledger");

#[derive(Clone)]
pub(crate) enum Tables {
    Postgres(PgPool),
    Sqlite(SqlitePool),
}

/// Evaluates the same expression for either type of pool.
macro_rules! with_pool {
    ($tables:expr, |$pool:ident| $body:expr) => {
        match $tables {
            Tables::Postgres($pool) => $body,
            Tables::Sqlite($pool) => $body,
        }
    };
}

impl Tables {
    pub(crate) async fn connect(url: &str) -> Self {
        if url.starts_with("sqlite:") {
            Self::Sqlite(SqlitePool::connect(url).await.unwrap())
        } else {
            Self::Postgres(PgPool::connect(url).await.unwrap())
        }
    }

    const fn table(&self) -> &'static str {
        match self {
            Self::Postgres(_) => Ledger::<Postgres, false>::TABLE,
            Self::Sqlite(_) => Ledger::<Sqlite, false>::TABLE,
        }
    }

    /// Creates the table, with an entry that `audit` must clear.
    pub(crate) async fn create(&self) {
        let sql = AssertSqlSafe(format!(
            "create table {table} (projection text, account text, cents bigint, deploy bigint);
            insert into {table} values ('audit', 'stale', 1, 0)",
            table = self.table()
        ));
        with_pool!(self, |pool| _ = sqlx::raw_sql(sql).execute(pool).await.unwrap());
    }

    /// Adds the projection `audit` or `ledger` to a service.
    pub(crate) fn project<const IS_AUDIT: bool>(
        &self,
        service: ServiceBuilder,
        deploy: u8,
    ) -> ServiceBuilder {
        match self {
            Self::Postgres(pool) => {
                service.tables(pool, Ledger::<Postgres, IS_AUDIT> { deploy, database: PhantomData })
            }
            Self::Sqlite(pool) => {
                service.tables(pool, Ledger::<Sqlite, IS_AUDIT> { deploy, database: PhantomData })
            }
        }
    }

    pub(crate) async fn entries(&self, projection: &str) -> Vec<Entry> {
        let sql = AssertSqlSafe(format!(
            "select account, cents, deploy from {} where projection = $1 order by account, cents",
            self.table()
        ));
        with_pool!(self, |pool| sqlx::query_as(sql).bind(projection).fetch_all(pool).await.unwrap())
    }

    /// Commits changes of the store in a transaction of the program.
    pub(crate) async fn commit(&self, post: &Postrider, changes: Changes) {
        with_pool!(self, |pool| {
            let mut transaction = pool.begin().await.unwrap();
            post.in_transaction(&mut transaction).apply(changes).await.unwrap();
            transaction.commit().await.unwrap();
        });
    }

    pub(crate) async fn close(&self) {
        with_pool!(self, |pool| pool.close().await);
    }
}
