//! A new virtual host and database for each measurement.

use std::env;

use postrider::core::Env;
use tokio::{process::Command, task::block_in_place};
use tokio_postgres::{Client, NoTls};

use crate::Result;

/// The variables of child processes.
const BROKER: &str = "AMQP_URL";
const DATABASE: &str = "POSTGRES_URL";

#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) broker: String,
    pub(crate) database: String,
}

impl Place {
    /// Creates a place, and removes it after the measurement.
    pub(crate) async fn with<T>(measure: impl AsyncFnOnce(&Self) -> Result<T>) -> Result<T> {
        let name = format!("benchmark_{}", Env::system().new_id().simple());
        let (broker, database) =
            (variable("POSTRIDER_AMQP_URL")?, variable("POSTRIDER_POSTGRES_URL")?);
        // RabbitMQ permits everything to the user that creates a virtual host.
        let host = format!("{}/api/vhosts/{name}", variable("POSTRIDER_AMQP_MANAGEMENT_URL")?);
        let (address, _) =
            database.rsplit_once('/').ok_or("the URL of PostgreSQL has no database")?;
        let place =
            Self { broker: format!("{broker}/{name}"), database: format!("{address}/{name}") };
        let server = connect(&database).await?;
        block_in_place(|| ureq::put(&host).content_type("application/json").send("{}"))?;
        server.batch_execute(&format!("create database {name}")).await?;
        let measured = measure(&place).await;
        block_in_place(|| ureq::delete(&host).call())?;
        server.batch_execute(&format!("drop database {name} with (force)")).await?;
        measured
    }

    pub(crate) fn of_parent() -> Result<Self> {
        Ok(Self { broker: variable(BROKER)?, database: variable(DATABASE)? })
    }

    pub(crate) fn pass_to(&self, command: &mut Command) {
        command.env(BROKER, &self.broker).env(DATABASE, &self.database).kill_on_drop(true);
    }
}

pub(crate) fn variable(name: &str) -> Result<String> {
    env::var(name).map_err(|_| format!("{name} is not set; see docs/performance.md").into())
}

pub(crate) async fn connect(database: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(database, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

pub(crate) async fn describe_database() -> Result<String> {
    let sql = "select format('PostgreSQL %s, fsync %s, synchronous_commit %s', current_setting('server_version'),
        current_setting('fsync'), current_setting('synchronous_commit'))";
    Ok(connect(&variable("POSTRIDER_POSTGRES_URL")?).await?.query_one(sql, &[]).await?.get(0))
}
