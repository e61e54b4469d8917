use std::env;

use postrider::{
    core::Env,
    postgres::{self, PostgresStore},
};
use tokio_postgres::NoTls;

use crate::{database::Database, migrations};

pub(crate) struct Postgres {
    server: String,
    name: String,
}

impl Database for Postgres {
    const PREFIX: &str = "postrider.";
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
