//! The command `purge`.

use std::time::Duration;

use clap::Args;
use postrider::{Transport, operations::Proposal};

use super::{connection::BrokerOption, consent::Consent};
use crate::Result;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: BrokerOption,
    /// Name of the queue, as `postrider status` shows it
    queue: String,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(Arguments { broker, queue, consent }: Arguments) -> Result<String> {
    let transport = broker.connect().await?;
    let purged = purge(&*transport, &queue, consent).await;
    let _late = transport.close(CLOSE_TIMEOUT).await;
    purged
}

async fn purge(transport: &dyn Transport, queue: &str, consent: Consent) -> Result<String> {
    let missing = || format!("there is no queue '{queue}'; see `postrider status`");
    let count = async || Result::Ok(transport.queue_info(queue).await?.ok_or_else(missing)?.ready);
    count().await?;
    // No broker deletes only some of the messages.
    let propose = async || {
        let waiting = count().await?;
        let question =
            format!("purge: {waiting} messages wait in '{queue}'. They are deleted for good");
        Ok((question, Proposal::listing([queue]).of(waiting)))
    };
    consent.confirm_unchanged(propose).await?;
    let deleted = transport.purge(queue).await?;
    let info = transport.queue_info(queue).await.ok().flatten();
    let delayed = info.and_then(|it| it.delayed).map_or("Any".to_owned(), |it| it.to_string());
    Ok(format!(
        "{deleted} deleted. {delayed} delayed messages stay, and so do parked ones and those that consumers hold\n"
    ))
}
