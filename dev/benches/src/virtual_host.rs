//! The RabbitMQ in `POSTRIDER_AMQP_URL`, with a new virtual host for each measurement.

use postrider::core::Env;
use tokio::task::block_in_place;

use crate::postgres::{Result, variable};

/// The variable with the URL of the broker.
pub const AMQP_URL: &str = "POSTRIDER_AMQP_URL";

/// Creates a virtual host, passes its URL to the measurement, and deletes it.
///
/// # Errors
///
/// Those of the management API and of the measurement.
pub async fn with_virtual_host<T>(measure: impl AsyncFnOnce(&str) -> Result<T>) -> Result<T> {
    let name = format!("benchmark_{}", Env::system().new_id().simple());
    let url = format!("{}/{name}", variable(AMQP_URL)?);
    // RabbitMQ permits everything to the user that creates a virtual host.
    let host = format!("{}/api/vhosts/{name}", variable("POSTRIDER_AMQP_MANAGEMENT_URL")?);
    block_in_place(|| ureq::put(&host).content_type("application/json").send("{}"))?;
    let measured = measure(&url).await;
    block_in_place(|| ureq::delete(&host).call())?;
    measured
}
