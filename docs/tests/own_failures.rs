//! The failures of the user's code in a transaction that Postrider has begun.

use std::time::Duration;

use futures_util::future::try_join_all;
use postrider::{Aggregate, Entity, Projection, Recorded, SqlProjection, error::codes, prelude::*};
use serde::{Deserialize, Serialize};
use sqlx::{Pool, Transaction};
use tokio::time::sleep;

#[derive(Serialize, Deserialize, Event)]
#[event("claimed")]
struct Claimed;

#[derive(Default)]
struct User;

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = Claimed;
    fn apply(&mut self, _: &Claimed) {}
}

/// Claims a name.
#[derive(Serialize, Deserialize, Command)]
#[command("claim", entity = "user", kept)]
struct Claim(String);

const TABLE: &str = "create table names (name text primary key)";
const INSERT: &str = "insert into names values ($1)";

mod sqlite {
    use sqlx::Sqlite;

    use super::*;

    async fn claim(
        tx: &mut Transaction<'_, Sqlite>,
        user: &mut Entity<User>,
        command: &Claim,
    ) -> anyhow::Result<()> {
        sqlx::query(INSERT).bind(&command.0).execute(&mut **tx).await?;
        user.record(Claimed);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_first_sealed_unique_value_does_not_wait_for_its_own_transaction()
    -> anyhow::Result<()> {
        use postrider::{
            Unique,
            sealed::{Keys, Sealed},
        };

        const EMAIL: Unique<User, Sealed<String>> = Unique::new("email");

        #[derive(Serialize, Deserialize, Command)]
        #[command("register", entity = "user")]
        struct Register(Sealed<String>);

        async fn register(
            tx: &mut Transaction<'_, Sqlite>,
            user: &mut Entity<User>,
            command: &Register,
        ) -> anyhow::Result<()> {
            user.on_commit().reserve(&EMAIL, &command.0);
            claim(tx, user, &Claim(user.id().to_owned())).await
        }

        let folder = tempfile::tempdir()?;
        let url = format!("sqlite://{}/users.db?mode=rwc", folder.path().display());
        let post = Postrider::open(&url).await?.with_keys(Keys::from_text(&Keys::new_line()?)?);
        let pool = Pool::<Sqlite>::connect(&url).await?;
        sqlx::raw_sql(TABLE).execute(&pool).await?;
        let _service = post.service("users").decide_in(&pool, register).start().await?;
        for (id, code) in [("1", None), ("2", Some(codes::TAKEN))] {
            let sent =
                post.send(id, &Register(post.subject(id).seal(&"a".to_owned()).await?)).await;
            assert_eq!(sent.as_ref().err().map(postrider::RpcError::code), code);
        }
        assert_eq!(sqlx::query("select * from names").fetch_all(&pool).await?.len(), 1);
        Ok(())
    }

    /// Its table is missing.
    struct Unprepared;

    impl SqlProjection for Unprepared {
        const NAME: &'static str = "unprepared";
        type Entity = User;
        type Database = Sqlite;

        async fn project(
            &self,
            _: &mut Transaction<'_, Sqlite>,
            _: &Recorded<Claimed>,
        ) -> Result<(), HandlerError> {
            Ok(())
        }

        async fn erase(
            &self,
            _: &mut Transaction<'_, Sqlite>,
            _: &str,
        ) -> Result<(), HandlerError> {
            Ok(())
        }

        async fn clear(&self, tx: &mut Transaction<'_, Sqlite>) -> Result<(), HandlerError> {
            sqlx::query("delete from unprepared").execute(&mut **tx).await?;
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_take_turns_and_each_failure_names_its_cause() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let url = format!("sqlite://{}/users.db?mode=rwc", folder.path().display());
        let post = Postrider::open(&url).await?;
        let pool = Pool::<Sqlite>::connect(&url).await?;
        sqlx::raw_sql(TABLE).execute(&pool).await?;
        let _service =
            post.service("users").decide_in(&pool, claim).tables(&pool, Unprepared).start().await?;
        let send = async |user: u32, name: u32| {
            // The last command waits for all others, which need seconds of CPU time.
            let options = CallOptions::default().with_timeout(Duration::from_secs(300));
            post.send_with(&user.to_string(), &Claim(name.to_string()), options).await
        };
        try_join_all((0..70).map(|user| send(user, user))).await?;
        assert_eq!(send(70, 0).await.unwrap_err().code(), codes::CONSTRAINT_VIOLATED);

        let failure = loop {
            match Projection::status(post.store()?, "unprepared")
                .await?
                .and_then(|status| status.failure)
            {
                Some(failure) => break failure.to_string(),
                None => sleep(Duration::from_millis(50)).await,
            }
        };
        assert!(failure.contains("`clear`") && failure.contains("no such table"), "{failure}");
        let refusal = Projection::skip_failing(post.store()?, "unprepared").await.unwrap_err();
        assert!(refusal.to_string().contains("`clear`"), "{refusal}");
        Ok(())
    }
}

#[cfg(target_os = "linux")]
mod postgres {
    use sqlx::Postgres;

    use super::*;
    use crate::servers::with_database;

    async fn claim(
        tx: &mut Transaction<'_, Postgres>,
        user: &mut Entity<User>,
        command: &Claim,
    ) -> anyhow::Result<()> {
        let _ignored = sqlx::query(INSERT).bind(&command.0).execute(&mut **tx).await;
        if command.0 == "slow" {
            sleep(Duration::from_secs(16)).await;
        }
        user.record(Claimed);
        Ok(())
    }

    async fn check(url: &str) -> anyhow::Result<()> {
        let post = Postrider::open(url).await?;
        let options = url.parse::<sqlx::postgres::PgConnectOptions>()?;
        let pool = Pool::connect_with(
            options.options([("default_transaction_isolation", "serializable")]),
        )
        .await?;
        sqlx::raw_sql(TABLE).execute(&pool).await?;
        let _service = post.service("users").decide_in(&pool, claim).start().await?;
        post.send("1", &Claim("ann".into())).await?;

        // A pool can leave a dropped transaction open.
        let (mut tx, mut user) = (
            pool.begin_with("begin isolation level read committed").await?,
            Entity::<User>::new("4"),
        );
        user.record(Claimed);
        post.in_transaction(&mut tx).apply(post.entities::<User>()?.changes(&user)?).await?;
        let limit = sqlx::query_scalar::<_, String>("show idle_in_transaction_session_timeout");
        assert_eq!(limit.fetch_one(&mut *tx).await?, "15s");
        tx.rollback().await?;

        let twice = post.send_kept("2", &Claim("ann".into())).await?;
        let error = post.result(&twice).await.unwrap_err();
        assert!(error.to_string().contains("an earlier statement"), "{error}");

        let slow = post.send_kept("3", &Claim("slow".into())).await?;
        let failure = loop {
            match post.status(&slow).await?.failures.pop() {
                Some(failure) => break failure.error,
                None => sleep(Duration::from_millis(200)).await,
            }
        };
        assert!(failure.message().contains("no statement for 15 seconds"), "{failure}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL"]
    async fn an_ignored_error_and_a_long_pause_count_as_failures() {
        with_database(async |url| check(&url).await.unwrap()).await;
    }
}
