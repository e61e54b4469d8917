//! Declares the queues of the file on another broker, and publishes their messages in order.

use std::time::Duration;

use indicatif::ProgressBar;
use postrider::{
    Transport,
    core::{Capabilities, Delay, Envelope, Headers, Publisher, PublisherOptions, Topology},
    operations::explain,
    transport_sqlite::snapshot::{Cursor, Snapshot, Waiting},
};

use super::progress::Progress;
use crate::Result;

/// After a failure, at most one batch is published again.
const BATCH: usize = 500;
const BATCH_BYTES: usize = 8 << 20;

/// Returns the lines to print.
pub(super) async fn copy(
    file: &Snapshot,
    topology: &Topology,
    transport: &dyn Transport,
    progress: &Progress,
    bar: &ProgressBar,
) -> Result<String> {
    declare_missing(transport, topology.clone()).await.map_err(|error| explain(&error))?;
    let counts = topology
        .queues
        .iter()
        .map(|it| file.count(&it.name))
        .collect::<postrider::Result<Vec<_>>>()?;
    bar.set_length(counts.iter().sum());
    let (publisher, mut output) =
        (transport.publisher(PublisherOptions::default()).await?, String::new());
    for (queue, count) in topology.queues.iter().zip(counts).filter(|(_, count)| *count > 0) {
        let copying =
            copy_queue(file, &queue.name, (&*publisher, transport.capabilities()), progress, bar);
        copying.await.map_err(|error| format!("queue '{}': {error}", queue.name))?;
        output += &format!(
            "queue '{}' has its {count} message{}\n",
            queue.name,
            if count == 1 { "" } else { "s" }
        );
    }
    bar.finish_and_clear();
    transport.close(Duration::from_secs(10)).await?;
    Ok(output)
}

/// An operator may have created some queues with other arguments.
async fn declare_missing(
    transport: &dyn Transport,
    mut topology: Topology,
) -> postrider::Result<()> {
    for queue in std::mem::take(&mut topology.queues) {
        if transport.queue_info(&queue.name).await?.is_none() {
            topology.queues.push(queue);
        }
    }
    transport.declare(&topology).await
}

async fn copy_queue(
    file: &Snapshot,
    queue: &str,
    (publisher, capabilities): (&dyn Publisher, &Capabilities),
    progress: &Progress,
    bar: &ProgressBar,
) -> Result<()> {
    let (mut cursor, mut copied) = (Cursor::new(queue), progress.copied(queue).await?);
    for _ in 0..copied {
        file.next(&mut cursor)?;
    }
    bar.inc(copied);
    loop {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH
            && bytes < BATCH_BYTES
            && let Some(waiting) = file.next(&mut cursor)?
        {
            bytes += waiting.envelope.message.body.len();
            batch.push(adapt(waiting, queue, capabilities));
        }
        if batch.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for confirm in publisher.send_batch(batch).await.map_err(|error| explain(&error))? {
            result = result.and(confirm.await.into_result());
            copied += u64::from(result.is_ok());
            bar.inc(result.is_ok().into());
        }
        progress.set_copied(queue, copied).await?;
        result.map_err(|error| explain(&error))?;
    }
}

fn adapt(
    Waiting { envelope, is_dead, .. }: Waiting,
    queue: &str,
    capabilities: &Capabilities,
) -> Envelope {
    let Envelope { address, message, delay, .. } = envelope;
    let original = message.original_address(&address).unwrap_or(address);
    let mut copy = match is_dead {
        true => Envelope::new(original, message.republished(&Headers::new(), capabilities)),
        false => message
            .republished_to_queue(queue, &original, Headers::new(), capabilities)
            .after(delay),
    };
    if capabilities.priority_levels == 0 {
        copy.message.priority = None;
    }
    // It would end the delay. A task has its expiry in a header too.
    if !delay.is_zero() && capabilities.delayed_publish == Delay::Queues {
        copy.message.ttl = None;
    }
    copy
}
