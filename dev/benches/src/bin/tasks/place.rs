//! A new virtual host and database for each measurement.

use postrider_benches::{
    postgres::{variable, with_database},
    virtual_host::with_virtual_host,
};
use tokio::process::Command;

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
        with_virtual_host(async |broker| {
            let broker = broker.to_owned();
            with_database(async |url| measure(&Self { broker, database: url.to_owned() }).await)
                .await
        })
        .await
    }

    pub(crate) fn of_parent() -> Result<Self> {
        Ok(Self { broker: variable(BROKER)?, database: variable(DATABASE)? })
    }

    pub(crate) fn pass_to(&self, command: &mut Command) {
        command.env(BROKER, &self.broker).env(DATABASE, &self.database).kill_on_drop(true);
    }
}
