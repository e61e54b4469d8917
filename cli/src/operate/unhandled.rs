use clap::{Args, Subcommand};
use postrider::consumer::Unhandled;
use serde_json::json;

use super::{connection::BrokerOption, output};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: BrokerOption,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Count the messages of a queue that wait for an instance with a handler
    Count {
        /// Name of the queue in the broker, as `postrider status` shows it
        queue: String,
    },
    /// Delete them for good, whatever their types. Stored tasks end as lost
    Drop {
        /// Name of the queue in the broker
        queue: String,
        /// Confirm that all of them are meant
        #[arg(long, required = true)]
        all: bool,
    },
    /// Move them back to their queue
    Requeue {
        /// Name of the queue in the broker
        queue: String,
    },
}

pub(crate) async fn run(Arguments { broker, json, command }: Arguments) -> Result<String> {
    let transport = broker.connect().await?;
    let (Command::Count { queue } | Command::Drop { queue, .. } | Command::Requeue { queue }) =
        &command;
    if transport.queue_info(queue).await?.is_none() {
        return Err(format!(
            "there is no queue '{}'; see `postrider status`",
            output::printable(queue)
        )
        .into());
    }
    let unhandled = Unhandled::of(&transport, queue);
    let (what, count) = match command {
        Command::Count { .. } => ("waiting", unhandled.count().await?),
        Command::Drop { .. } => ("dropped", unhandled.remove_all().await?),
        Command::Requeue { .. } => ("requeued", unhandled.requeue().await?),
    };
    transport.close(std::time::Duration::from_secs(5)).await?;
    if json { output::json(&json!({ what: count })) } else { Ok(format!("{count} {what}\n")) }
}
