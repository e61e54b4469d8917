//! The commands `pause` and `resume`.

use clap::Args;

use super::{abbreviations::AbbreviationOption, fleet::FleetOptions, output};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Name of the service
    service: String,
    /// Name of the part, with or without its kind, or its queue
    part: String,
    #[command(flatten)]
    names: AbbreviationOption,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    fleet: FleetOptions,
}

pub(crate) async fn run(arguments: Arguments, is_paused: bool) -> Result<String> {
    let Arguments { service, part, names, json, fleet } = arguments;
    let report = fleet.with(async |fleet| {
        let fleet = if names.abbreviated { fleet } else { fleet.whole_names() };
        match is_paused {
            true => fleet.pause(&service, &part).await,
            false => fleet.resume(&service, &part).await,
        }
    });
    let report = report.await?;
    if json {
        return output::json(&report);
    }
    let (confirmed, instances) = (report.confirmed, report.instances);
    let change = if is_paused { "paused" } else { "resumed" };
    let part = output::printable(&report.part);
    let mut text = format!("{part} {change}; {confirmed} of {instances} instances confirmed\n");
    if confirmed < instances || instances == 0 {
        text += "Other instances follow when they start or reach the broker again.\n";
    }
    if is_paused && report.part == "scheduler" {
        text += "Ticks do not wait. After the pause, each schedule treats them as missed in a downtime.\n";
    }
    if is_paused && report.unsettled > 0 {
        text += &format!("Messages that are still being handled: {}\n", report.unsettled);
    }
    Ok(text)
}
