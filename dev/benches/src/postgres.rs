//! The PostgreSQL server in `POSTRIDER_POSTGRES_URL`, with a new database for each measurement.

use std::{env, error::Error};

use postrider::core::Env;
use tokio_postgres::{Client, NoTls};

/// The result of a measurement.
pub type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const URL: &str = "POSTRIDER_POSTGRES_URL";

/// Reads an environment variable.
///
/// # Errors
///
/// If it is not set.
pub fn variable(name: &str) -> Result<String> {
    env::var(name).map_err(|_| format!("{name} is not set; see docs/performance.md").into())
}

/// Connects without TLS.
///
/// # Errors
///
/// If the server does not accept the connection.
pub async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns the version of the server, and the settings that matter most for its speed.
///
/// # Errors
///
/// If the server does not answer.
pub async fn describe() -> Result<String> {
    let sql = "select format('PostgreSQL %s, fsync %s, synchronous_commit %s, shared_buffers %s',
        current_setting('server_version'), current_setting('fsync'), current_setting('synchronous_commit'),
        current_setting('shared_buffers'))";
    Ok(connect(&variable(URL)?).await?.query_one(sql, &[]).await?.get(0))
}

/// Creates a database, passes its URL to the measurement, and drops it.
///
/// # Errors
///
/// Those of the server and of the measurement.
pub async fn with_database<T>(measure: impl AsyncFnOnce(&str) -> Result<T>) -> Result<T> {
    let (url, name) = (variable(URL)?, format!("benchmark_{}", Env::system().new_id().simple()));
    let (address, _) = url.rsplit_once('/').ok_or("the URL of PostgreSQL has no database")?;
    let server = connect(&url).await?;
    server.batch_execute(&format!("create database {name}")).await?;
    let measured = measure(&format!("{address}/{name}")).await;
    server.batch_execute(&format!("drop database {name} with (force)")).await?;
    measured
}
