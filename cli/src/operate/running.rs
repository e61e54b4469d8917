//! The command `running`.

use clap::Args;
use postrider::operations::RunningHandler;

use super::{
    fleet::FleetOptions,
    output::{self, printable, short, table},
};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Show only this service
    service: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    fleet: FleetOptions,
}

pub(crate) async fn run(Arguments { service, json, fleet }: Arguments) -> Result<String> {
    let overview = fleet.with(async |fleet| fleet.survey().await).await?;
    let activity = service.iter().try_fold(overview, |it, service| it.only(service))?.activity();
    if json {
        return output::json(&activity);
    }
    for gap in &activity.gaps {
        eprintln!("warning: the list may be incomplete: {}", printable(gap));
    }
    let header = ["SECONDS", "ATTEMPT", "TYPE", "ID", "SERVICE", "PART", "HOST", "INSTANCE"];
    let mut text = table(header, activity.handlers.iter().map(row));
    if activity.unlisted > 0 {
        text += &format!(
            "{} more: younger ones, and those of instances that report no details\n",
            activity.unlisted
        );
    }
    Ok(text)
}

fn row(
    RunningHandler { service, part, instance, host, message, .. }: &RunningHandler,
) -> [String; 8] {
    let (age, attempt) =
        (format!("{:.1}", message.age_ms as f64 / 1e3), message.attempt.to_string());
    [
        &age,
        &attempt,
        &message.message_type,
        message.id.as_deref().unwrap_or("-"),
        service,
        part,
        host,
        instance,
    ]
    .map(short)
}
