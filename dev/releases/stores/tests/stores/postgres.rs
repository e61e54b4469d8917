use std::{env, sync::Arc};

use postrider::{
    Store,
    core::Env,
    postgres::{self, PostgresStore},
};
use tokio_postgres::NoTls;

use crate::{database::Database, migrations};

pub(crate) struct Postgres {
    server: String,
    name: String,
}

impl Postgres {
    /// Hides the server's clock from later connections to this database.
    pub(crate) async fn set_clock(&self, clock: &Env) {
        // The server computes the shift, because its clock can differ from that of this process.
        let sql = format!(
            "create schema clock;
            create function clock.shift() returns interval stable return current_setting('clock.shift')::interval;
            create function clock.now() returns timestamptz stable return pg_catalog.now() + clock.shift();
            create function clock.clock_timestamp() returns timestamptz return pg_catalog.clock_timestamp() + clock.shift();
            do $$ begin
                execute format('alter database {name} set clock.shift = %L',
                    extract(epoch from '{time}' - clock_timestamp()) * interval '1 second');
            end $$;
            alter database {name} set search_path = clock, pg_catalog;",
            name = self.name,
            time = clock.timestamp().to_rfc3339(),
        );
        self.execute(&sql).await;
    }
}

impl Database for Postgres {
    const PREFIX: &str = "postrider.";
    const RELEASED_PREFIX: &str = Self::PREFIX;
    const MIGRATIONS: &[&str] = postgres::MIGRATIONS;
    const RELEASED_MIGRATIONS: usize = migrations::POSTGRES.len();
    const NAME: &str = "postgres";
    const DECADE: &str = "interval '10 years'";

    async fn create() -> Self {
        let server = env::var("POSTRIDER_POSTGRES_URL").expect(
            "POSTRIDER_POSTGRES_URL is not set; run eval \"$(scripts/brokers up --postgres)\"",
        );
        let name = format!("test_{}", Env::system().new_id().simple());
        execute(&server, &format!("create database {name}")).await;
        Self { server, name }
    }

    fn url(&self) -> String {
        let (address, _) = self.server.rsplit_once('/').unwrap();
        format!("{address}/{}", self.name)
    }

    async fn execute(&self, sql: &str) {
        execute(&self.url(), sql).await;
    }

    async fn open(&self, clock: &Env) -> Arc<dyn Store> {
        self.set_clock(clock).await;
        let store = postrider::store(&self.url()).await.unwrap();
        let error = store.timestamp() - clock.timestamp();
        assert_eq!(error.num_minutes(), 0, "the store must follow the clock of the test");
        store
    }

    async fn missing_migrations(&self) -> usize {
        PostgresStore::missing_migrations(&self.url()).await.unwrap()
    }

    async fn delete(self) {
        execute(&self.server, &format!("drop database {} with (force)", self.name)).await;
    }
}

async fn execute(url: &str, sql: &str) {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
}
