use std::time::Duration;

use clap::{Args, Subcommand};
use postrider::{Transport, consumer::Unhandled, operations::Proposal};
use serde_json::json;

use super::{connection::BrokerOption, consent::Consent, output};
use crate::Result;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const UNCOUNTED: &str = "this broker does not report the messages that a busy instance holds; stop the instances and \
                         repeat this";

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
        /// All of them. No others can be selected
        #[arg(long, required = true)]
        all: bool,
        #[command(flatten)]
        consent: Consent,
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
    let (what, count, left) = match &command {
        Command::Count { .. } => ("waiting", unhandled.count().await?, None),
        Command::Drop { consent, .. } => {
            let propose = async || {
                let waiting = unhandled.count().await?;
                let question = format!(
                    "drop: {waiting} messages of '{queue}' wait for a handler. They are deleted for good, with any that \
                     an instance is just examining"
                );
                Ok((question, Proposal::listing([queue]).of(waiting)))
            };
            consent.confirm_unchanged(propose).await?;
            let (count, doubt) = unhandled.remove_all_or_explain().await?;
            let info = transport.queue_info(queue).await?;
            // An instance creates the room before it takes a message from there.
            let may_hold = info.is_some_and(|it| it.consumers > 0 && it.unsettled.is_none())
                && unhandled.info().await?.is_some();
            let doubt = doubt.or_else(|| may_hold.then_some(UNCOUNTED));
            ("dropped", count, doubt.map(|why| format!("some may be left: {why}")))
        }
        Command::Requeue { .. } => {
            let count = unhandled.requeue().await?;
            ("requeued", count, left_in_room(&*transport, &unhandled).await?)
        }
    };
    transport.close(CLOSE_TIMEOUT).await?;
    let text =
        if json { output::json(&json!({ what: count }))? } else { format!("{count} {what}\n") };
    let Some(left) = left else { return Ok(text) };
    crate::print(&text)?;
    Err(left.into())
}

async fn left_in_room(transport: &dyn Transport, unhandled: &Unhandled) -> Result<Option<String>> {
    // Until then, the broker counts this command's own consumer and deliveries.
    if let Some(flush) = transport.flush_pending(CLOSE_TIMEOUT) {
        flush.await?;
    }
    let Some(room) = unhandled.info().await? else { return Ok(None) };
    let advice = "stop the instances that lack the handler, and repeat this";
    Ok(match room.ready + room.unsettled.unwrap_or(0) {
        0 if room.unsettled.is_some() || room.consumers == 0 => None,
        0 => Some(format!("some may be left, because an instance is reading them; {advice}")),
        left => Some(format!("{left} are left, or wait again; {advice}")),
    })
}
