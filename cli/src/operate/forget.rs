//! The command `forget`.

use clap::Args;

use super::{fleet::FleetOptions, output::printable};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Name of the service
    service: String,
    #[command(flatten)]
    fleet: FleetOptions,
}

pub(crate) async fn run(Arguments { service, fleet }: Arguments) -> Result<String> {
    fleet.with(async |fleet| fleet.forget(&service).await).await?;
    Ok(format!("{} forgotten; its queues remain\n", printable(&service)))
}
