//! The command `topology remove`.

use std::time::Duration;

use clap::Args;
use postrider::{
    core::{Queue, QueueInfo, Topology, Transport},
    operations::Proposal,
};

use super::{connection::BrokerOption, consent::Consent, output::printable};
use crate::Result;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: BrokerOption,
    /// Name of the queue, as `postrider status` shows it. Its dead-letter queue stays
    queue: String,
    /// Also remove a queue that has or may have messages, and drop them
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(
    Arguments { broker, queue, discard, consent }: Arguments,
) -> Result<String> {
    let transport = broker.connect().await?;
    let removed = remove(&*transport, queue, discard, consent).await;
    let _late = transport.close(TIMEOUT).await;
    removed
}

async fn remove(
    transport: &dyn Transport,
    queue: String,
    discard: bool,
    consent: Consent,
) -> Result<String> {
    let name = printable(&queue);
    let inspect = async || {
        let info = transport.queue_info(&queue).await?;
        match objection(info.as_ref(), discard) {
            Some(why) => Result::Err(format!("the queue '{name}' {why}").into()),
            None => Ok(info),
        }
    };
    let propose = async || {
        let (waiting, delayed) = inspect().await?.map_or((0, None), |it| (it.ready, it.delayed));
        let question = format!(
            "remove: the queue '{name}' is deleted with its bindings, {waiting} waiting messages and {} delayed ones",
            delayed.map_or("any".to_owned(), |it| it.to_string())
        );
        Ok((question, Proposal::listing([&queue]).of((waiting, delayed))))
    };
    consent.confirm_unchanged(propose).await?;
    let info = inspect().await?;
    transport.remove(&Topology::new().queue(Queue::durable(queue))).await?;
    Ok(match info {
        Some(info) => format!("{name} removed; waiting messages dropped: {}\n", info.ready),
        None => format!(
            "{name} does not exist; any bindings and delayed messages that it has left are removed\n"
        ),
    })
}

fn objection(info: Option<&QueueInfo>, discard: bool) -> Option<String> {
    let why = match info {
        Some(it) if it.consumers > 0 || it.unsettled > Some(0) => return Some("is in use; stop its service first".to_owned()),
        _ if discard => return None,
        // On NATS, the bindings of a queue outlive its stream.
        None => "does not exist. If its stream was deleted, it may have left bindings and delayed messages".to_owned(),
        Some(it) => match it.ready + it.delayed.unwrap_or(0) {
            0 if it.delayed.is_some() => return None,
            0 => "is empty, but may have delayed messages, which this broker does not count".to_owned(),
            messages => format!("has messages: {messages}"),
        },
    };
    Some(format!("{why}; add --discard to drop them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_no_message_unless_it_is_asked_to() {
        let refuses = |ready, delayed, consumers| {
            let mut info = QueueInfo::new(ready, consumers);
            info.delayed = delayed;
            [false, true].map(|discard| objection(Some(&info), discard).is_some())
        };
        assert_eq!(refuses(0, Some(0), 0), [false, false]);
        for (ready, delayed) in [(1, Some(0)), (0, Some(1)), (0, None)] {
            assert_eq!(refuses(ready, delayed, 0), [true, false]);
        }
        assert_eq!(refuses(0, Some(0), 1), [true, true]);
    }
}
