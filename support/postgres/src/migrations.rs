use std::{pin::pin, time::Duration};

use postrider_core::{Error, ErrorKind, Result};
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, IsolationLevel, error::SqlState, types::Type};

use crate::{completeness, error::Failure, schema::Schema};

/// An administrator may have created the schema. `if not exists` would need the permission to create it.
const CREATE_SCHEMA: &str =
    "do $$ begin if not exists (select from pg_namespace where nspname = 'postrider') then
create schema postrider;
end if; end $$;";

/// The time for other writers, after a migration has waited in vain for their tables.
const PAUSE: Duration = Duration::from_secs(2);

/// The wait for the migration of another process is logged after this time.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// The scripts that create and update a schema. They are written for its default name.
#[derive(Debug, Clone, Copy)]
pub struct Migrations<'a> {
    /// The scripts, in order. Each records its number, from 1, in the table `migrations`. An additive one
    /// records the negative of its number, so that releases that do not know it still start.
    pub scripts: &'a [&'a str],
    /// A function that the first script creates, by which the schema is recognised. Its body must name the schema.
    pub function: &'a str,
}

fn adapt(sql: &str, schema: &Schema) -> String {
    let create = schema.adopt("create schema postrider;");
    schema.rewrite(&sql.replace(&create, &schema.adopt(CREATE_SCHEMA)))
}

/// Adds the advice if a permission is missing. A program can have two schemas, so it should name one.
fn advise(failure: &Failure, advice: &str) -> Error {
    let error = failure.explain("migrate");
    match error.kind() {
        ErrorKind::Unauthorized => {
            Error::new(error.kind(), "migrate", format!("{}; {advice}", error.message()))
        }
        _ => error,
    }
}

impl Migrations<'_> {
    /// Returns the scripts for another schema. They also accept one that exists and is empty.
    #[must_use]
    pub fn scripts_for(&self, schema: &Schema) -> Vec<String> {
        self.scripts.iter().map(|sql| adapt(sql, schema)).collect()
    }

    /// Applies the scripts that the database lacks.
    ///
    /// # Errors
    ///
    /// Those of [`applied`](Self::applied), `Unauthorized` if the user may not change the tables, and `Locked` if a script
    /// needs the stop of a running instance.
    pub async fn apply(&self, client: &mut Client, schema: &Schema) -> Result<()> {
        self.apply_within(client, schema, u32::MAX).await
    }

    /// Like [`apply`](Self::apply), but gives up after so many attempts have met a lock. They are 3 seconds apart.
    ///
    /// # Errors
    ///
    /// As [`apply`](Self::apply), and `Unavailable` after the last attempt.
    pub async fn apply_within(
        &self,
        client: &mut Client,
        schema: &Schema,
        mut attempts: u32,
    ) -> Result<()> {
        let name = schema.name();
        if self.applied(client, schema).await? == self.scripts.len() {
            return Ok(());
        }
        let is_locked = |failure: &Failure| {
            failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE)
                || failure.is_rejection(&SqlState::T_R_DEADLOCK_DETECTED)
        };
        loop {
            match self.try_apply(client, schema).await {
                Ok(()) => return Ok(()),
                Err(failure) if is_locked(&failure) && attempts > 1 => {
                    attempts -= 1;
                    tracing::warn!("an open transaction delays the migration; retrying");
                    sleep(PAUSE).await;
                }
                // A script has found an instance that must stop first.
                Err(Failure::Rejected(SqlState::OBJECT_IN_USE, reason)) => {
                    return Err(Error::new(ErrorKind::Locked, "migrate", reason));
                }
                Err(Failure::Rejected(SqlState::DUPLICATE_TABLE, cause)) => {
                    let reason = format!(
                        "{cause} in the schema '{name}'. If another program owns it, set another `schema` in the URL. \
                         If it is from a dump of single tables, restore a complete dump into an empty database"
                    );
                    return Err(Error::new(ErrorKind::Unsupported, "migrate", reason));
                }
                Err(failure) => {
                    let advice = format!(
                        "run `postrider migrate` as the owner of the tables in the schema '{name}'"
                    );
                    return Err(advise(&failure, &advice));
                }
            }
        }
    }

    /// Returns how many of the scripts the database has.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the tables are too new or their schema was renamed, `Unauthorized` if the user may not read them,
    /// and those of the connection.
    pub async fn applied(&self, client: &Client, schema: &Schema) -> Result<usize> {
        let version = self.version(client, schema).await.map_err(|failure| {
            let name = schema.name();
            advise(
                &failure,
                &format!("grant this user the use of the schema '{name}' and of its tables"),
            )
        })?;
        let pending =
            version.pending(self.scripts).map_err(|failure| failure.explain("migrate"))?;
        Ok(self.scripts.len() - pending.len())
    }

    /// Like [`applied`](Self::applied), and checks that the schema has all that those scripts have created, and rows in
    /// the tables `filled`.
    ///
    /// # Errors
    ///
    /// As [`applied`](Self::applied), and `Unsupported` if something is missing.
    pub async fn verify(&self, client: &Client, schema: &Schema, filled: &[&str]) -> Result<usize> {
        let applied = self.applied(client, schema).await?;
        if applied > 0 {
            let checked = completeness::check(client, schema, &self.scripts[..applied], filled);
            checked.await.map_err(|failure| failure.explain("connect"))?;
        }
        Ok(applied)
    }

    async fn try_apply(&self, client: &mut Client, schema: &Schema) -> Result<(), Failure> {
        let tx = client
            .build_transaction()
            .isolation_level(IsolationLevel::ReadCommitted)
            .start()
            .await?;
        // Several instances may start at the same time. While a script waits for a table, all its other users wait too.
        let lock = "set local lock_timeout = 0; set local statement_timeout = 0;
        select pg_advisory_xact_lock(hashtext('postrider'), 1); set local lock_timeout = '1s'";
        let lock = schema.rewrite(&schema.adopt(lock));
        {
            let mut locking = pin!(tx.batch_execute(&lock));
            if let Ok(locked) = timeout(LONG_WAIT, &mut locking).await {
                locked?;
            } else {
                tracing::warn!("another process migrates the tables; waiting");
                locking.await?;
            }
        }
        for sql in self.version(tx.client(), schema).await?.pending(self.scripts)? {
            tx.batch_execute(&adapt(sql, schema)).await?;
        }
        Ok(tx.commit().await?)
    }

    /// Returns the number of scripts that the database lacks.
    ///
    /// # Errors
    ///
    /// If the server is unavailable, or the user may not read the tables.
    pub async fn missing(&self, client: &Client, schema: &Schema) -> Result<usize> {
        let version =
            self.version(client, schema).await.map_err(|failure| failure.explain("read"))?;
        Ok(self.scripts.len().saturating_sub(version.applied))
    }

    /// Prepares no statements, which a pooler would lose.
    async fn version(&self, client: &Client, schema: &Schema) -> Result<Version, Failure> {
        // Not `to_regproc`, which may not notice what was created while this connection waited for the lock. Not the table
        // `migrations`, because other tools create one with this name.
        let function = r#"select prosrc ~ ('[ (]"?' || nspname || '"?[.]')
        from pg_proc join pg_namespace on pg_namespace.oid = pronamespace
        where nspname = 'postrider' and proname::text = $1"#;
        let function = schema.rewrite(&schema.adopt(function));
        let names_schema = client.query_typed(&function, &[(&self.function, Type::TEXT)]).await?;
        if names_schema.is_empty() {
            return Ok(Version::default());
        }
        // Renaming a schema leaves the bodies of its functions as they are, so a copy would change the original.
        if !names_schema.iter().any(|row| row.get(0)) {
            let reason = format!(
                "the schema '{}' was renamed, and its functions still use the tables under the old name; rename it back, \
                 and keep a copy in another database",
                schema.name()
            );
            return Err(Failure::NotSent(ErrorKind::Unsupported, reason));
        }
        let numbers = "select coalesce(max(abs(version)), 0), coalesce(max(version), 0) from postrider.migrations";
        let rows = client.query_typed(&schema.rewrite(&schema.adopt(numbers)), &[]).await;
        let rows = rows.map_err(|error| match error.code() {
            Some(&SqlState::UNDEFINED_TABLE) => {
                completeness::lacks(schema, "the table 'migrations'")
            }
            _ => error.into(),
        })?;
        let number = |number: i32| usize::try_from(number).unwrap_or(usize::MAX);
        let version = rows
            .first()
            .map(|row| Version { applied: number(row.get(0)), required: number(row.get(1)) });
        version
            .filter(|version| version.applied > 0)
            .ok_or_else(|| completeness::lacks(schema, "the rows of the table 'migrations'"))
    }
}

/// The state of the tables.
#[derive(Default)]
struct Version {
    /// The number of the last migration.
    applied: usize,
    /// The number of the last migration that is not additive.
    required: usize,
}

impl Version {
    /// Returns the scripts to apply, or an error if a program with these scripts cannot use the tables.
    fn pending<'a>(&self, scripts: &'a [&'a str]) -> Result<&'a [&'a str], Failure> {
        if self.required > scripts.len() {
            let reason = format!(
                "the tables have version {}, but this program supports only version {}; update the program",
                self.required,
                scripts.len()
            );
            return Err(Failure::NotSent(ErrorKind::Unsupported, reason));
        }
        Ok(scripts.get(self.applied..).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::env;

    use futures_util::future::try_join_all;
    use postrider_core::Env;

    use super::*;
    use crate::{Hosts, Url};

    const SCRIPTS: [&str; 5] = [
        "create schema postrider; create table postrider.migrations (version int primary key);
        create function postrider.mark() returns void language sql as 'delete from postrider.migrations where false';
        insert into postrider.migrations values (1)",
        // The pause lets other instances reach the lock.
        "create table a (); select pg_sleep(0.2); insert into postrider.migrations values (-2)",
        "create table b (); insert into postrider.migrations values (-3)",
        "drop table a; insert into postrider.migrations values (4)",
        "create table c (); insert into postrider.migrations values (-5)",
    ];

    fn hosts(url: &str) -> Hosts {
        Hosts::new(&Url::parse(url).unwrap()).unwrap()
    }

    fn first(known: usize) -> Migrations<'static> {
        Migrations { scripts: &SCRIPTS[..known], function: "mark" }
    }

    async fn in_new_database(test: impl AsyncFnOnce(&Hosts)) {
        let url = env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL is not set");
        let name = format!("test_{}", Env::system().new_id().simple());
        let server = hosts(&url).connect().await.unwrap();
        server.client.batch_execute(&format!("create database {name}")).await.unwrap();
        let (address, _) = url.rsplit_once('/').unwrap();
        test(&hosts(&format!("{address}/{name}"))).await;
        server.client.batch_execute(&format!("drop database {name} with (force)")).await.unwrap();
    }

    /// Starts a release that has the first `known` scripts.
    async fn start(database: &Hosts, known: usize) -> Result<()> {
        first(known).apply(&mut database.connect().await.unwrap().client, &Schema::default()).await
    }

    #[tokio::test]
    #[ignore = "needs a server"]
    async fn releases_that_start_together_apply_each_addition_once() {
        in_new_database(async |database| {
            let connection = database.connect().await.unwrap();
            start(database, 1).await.unwrap();
            assert_eq!(first(3).missing(&connection.client, &Schema::default()).await.unwrap(), 2);
            try_join_all([3, 2, 1, 3, 2, 3].map(|known| start(database, known))).await.unwrap();
            for known in 1..=3 {
                assert_eq!(
                    first(known).missing(&connection.client, &Schema::default()).await.unwrap(),
                    0
                );
                start(database, known).await.unwrap();
            }
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "needs a server"]
    async fn an_addition_does_not_hide_an_earlier_breaking_migration() {
        in_new_database(async |database| {
            start(database, 5).await.unwrap();
            start(database, 4).await.unwrap();
            assert_eq!(start(database, 3).await.unwrap_err().kind(), ErrorKind::Unsupported);
        })
        .await;
    }
}
