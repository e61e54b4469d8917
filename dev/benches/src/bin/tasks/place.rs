//! A new virtual host and database for each measurement.

use postrider::core::Env;
use postrider_benches::postgres::{variable, with_database};
use tokio::{process::Command, task::block_in_place};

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
        let broker = format!("{}/{name}", variable("POSTRIDER_AMQP_URL")?);
        // RabbitMQ permits everything to the user that creates a virtual host.
        let host = format!("{}/api/vhosts/{name}", variable("POSTRIDER_AMQP_MANAGEMENT_URL")?);
        block_in_place(|| ureq::put(&host).content_type("application/json").send("{}"))?;
        let measured =
            with_database(async |url| measure(&Self { broker, database: url.to_owned() }).await)
                .await;
        block_in_place(|| ureq::delete(&host).call())?;
        measured
    }

    pub(crate) fn of_parent() -> Result<Self> {
        Ok(Self { broker: variable(BROKER)?, database: variable(DATABASE)? })
    }

    pub(crate) fn pass_to(&self, command: &mut Command) {
        command.env(BROKER, &self.broker).env(DATABASE, &self.database).kill_on_drop(true);
    }
}
