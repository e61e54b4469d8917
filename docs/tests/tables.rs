//! Commands and projections that write the user's tables, on both databases.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use postrider::{Aggregate, Entity, Projection, Recorded, SqlProjection, prelude::*};
use serde::{Deserialize, Serialize};
use sqlx::{Pool, Transaction};
use tokio::task::JoinSet;

#[derive(Serialize, Deserialize, Event)]
#[event("booked")]
struct Booked(i64);

#[derive(Default)]
struct Account(i64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;
    fn apply(&mut self, event: &Booked) {
        self.0 += event.0;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = i64, kept)]
struct Book(i64);

/// Defines `check`, for one database.
macro_rules! tables {
    ($database:ty) => {
        async fn book(tx: &mut Transaction<'_, $database>, account: &mut Entity<Account>, command: &Book) -> Result<i64, HandlerError> {
            account.record(Booked(command.0));
            // After a conflict, another command has inserted the same key.
            let insert = sqlx::query("insert into receipts values ($1, $2)");
            insert.bind(account.id().to_owned()).bind(account.version().cast_signed()).execute(&mut **tx).await?;
            if account.0 < 0 {
                return Err(HandlerError::rejected("NO_MONEY", "the balance is too low"));
            }
            Ok(account.0)
        }

        /// It fails once after it has written a row.
        struct Tables(AtomicBool);

        impl SqlProjection for Tables {
            const NAME: &'static str = "ledger";
            type Entity = Account;
            type Database = $database;

            async fn project(&self, tx: &mut Transaction<'_, $database>, booked: &Recorded<Booked>) -> Result<(), HandlerError> {
                let insert = sqlx::query("insert into ledger values ($1, $2)");
                insert.bind(booked.aggregate_id()).bind(booked.event.0).execute(&mut **tx).await?;
                // A batch does not fit into one transaction of SQLite.
                tokio::time::sleep(Duration::from_millis(10)).await;
                if self.0.swap(false, SeqCst) { Err(HandlerError::transient("once")) } else { Ok(()) }
            }

            async fn erase(&self, tx: &mut Transaction<'_, $database>, id: &str) -> Result<(), HandlerError> {
                sqlx::query("delete from ledger where id = $1").bind(id).execute(&mut **tx).await?;
                Ok(())
            }

            async fn clear(&self, tx: &mut Transaction<'_, $database>) -> Result<(), HandlerError> {
                sqlx::query("delete from ledger").execute(&mut **tx).await?;
                Ok(())
            }
        }

        async fn check(url: &str) -> anyhow::Result<()> {
            let clients = [Postrider::open(url).await?, Postrider::open(url).await?];
            let pool = Pool::<$database>::connect(url).await?;
            let tables = "create table receipts (id text, version bigint, primary key (id, version));
                create table ledger (id text, cents bigint); insert into ledger values ('stale', 1)";
            sqlx::raw_sql(tables).execute(&pool).await?;
            let count = async |sql: &'static str| sqlx::query_scalar::<_, i64>(sql).fetch_one(&pool).await;
            let mut services = Vec::new();
            for post in &clients {
                let service = post.service("bank").decide_in(&pool, book).tables(&pool, Tables(true.into()));
                services.push(service.start().await?);
            }
            let post = &clients[0];
            let mut sending = JoinSet::new();
            for post in clients.iter().cycle().take(20).cloned() {
                sending.spawn(async move { post.send("7", &Book(1)).await });
            }
            let mut replies = sending.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
            replies.sort_unstable();
            assert_eq!(replies, (1..=20).collect::<Vec<_>>());
            assert!(post.send("7", &Book(-21)).await.is_err());
            assert_eq!(post.result(&post.send_kept("8", &Book(5)).await?).await?, 5);
            assert_eq!(count("select count(*) from receipts").await?, 21);

            post.caught_up::<Tables>().await?;
            assert_eq!(count("select count(*) from ledger").await?, 21);
            Projection::rebuild(post.store()?, Tables::NAME, &[]).await?;
            post.caught_up::<Tables>().await?;
            assert_eq!(count("select count(*) from ledger").await?, 21);
            post.entities::<Account>()?.erase("7", Changes::new()).await?;
            post.caught_up::<Tables>().await?;
            assert_eq!(count("select count(*) from ledger").await?, 1);
            for service in services {
                service.stop().await;
            }
            Ok(())
        }
    };
}

mod sqlite {
    use super::*;

    tables!(sqlx::Sqlite);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rows_count_each_command_and_event_once() {
        let folder = tempfile::tempdir().unwrap();
        check(&format!("sqlite://{}/bank.db?mode=rwc", folder.path().display())).await.unwrap();
    }
}

#[cfg(target_os = "linux")]
mod postgres {
    use super::*;
    use crate::servers::with_database;

    tables!(sqlx::Postgres);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL"]
    async fn rows_count_each_command_and_event_once() {
        with_database(async |url| check(&url).await.unwrap()).await;
    }
}
