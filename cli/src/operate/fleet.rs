//! The options of the commands that survey services through their broker.

use std::time::Duration;

use clap::Args;
use postrider::operations::Fleet;

use super::services::Services;
use crate::Result;

#[derive(Args)]
pub(crate) struct FleetOptions {
    #[command(flatten)]
    pub(crate) services: Services,
    /// Milliseconds to wait for the instances
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 1_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    wait: u64,
}

impl FleetOptions {
    /// Connects, runs `command`, and closes the connection.
    pub(crate) async fn with<T>(
        self,
        command: impl AsyncFnOnce(Fleet) -> postrider::Result<T>,
    ) -> Result<T> {
        let wait = Duration::from_millis(self.wait);
        let surveying =
            self.services.with(async |it, _| Ok(command(Fleet::new(it).timeout(wait)).await?));
        surveying.await
    }
}
