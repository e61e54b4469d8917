//! The command `forget`.

use clap::Args;
use postrider::operations::Proposal;

use super::{consent::Consent, fleet::FleetOptions, output::printable};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Name of the service
    service: String,
    #[command(flatten)]
    fleet: FleetOptions,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(Arguments { service, fleet, consent }: Arguments) -> Result<String> {
    let question = format!(
        "forget: the service '{service}' leaves the status until an instance starts, and its pauses end"
    );
    consent.confirm(&question, Proposal::listing([&service]).of(()))?;
    fleet.with(async |fleet| fleet.forget(&service).await).await?;
    Ok(format!("{} forgotten; its queues remain\n", printable(&service)))
}
