//! Reads waiting messages without removing them, because a count cannot show that they are copies.

use std::time::Duration;

use postrider::{
    Transport,
    core::{ConsumerOptions, Delivery, Message},
};
use tokio::time::{sleep, timeout};

use super::digest;
use crate::Result;

/// An inspection holds all its messages at once.
pub(super) const MAX_INSPECTED: u16 = 10_000;

const TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

/// Is the same for a message and its copy on any broker.
pub(super) fn fingerprint(message: &Message) -> u64 {
    let id = message.message_id.as_deref().unwrap_or_default();
    digest(blake3::Hasher::new().update(id.as_bytes()).update(&[0]).update(&message.body)) as u64
}

/// Returns the fingerprints of the first `count` messages of a queue without consumers. Some may have expired.
pub(super) async fn inspect(
    transport: &dyn Transport,
    queue: &str,
    count: u16,
) -> Result<Vec<u64>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let options = ConsumerOptions::default().with_prefetch(count);
    let mut consumer = transport.consumer(queue, options).await?;
    let mut held = Vec::new();
    while held.len() < count.into()
        && let Ok(Some(Ok(delivery))) = timeout(TIMEOUT, consumer.recv()).await
    {
        held.push(delivery);
    }
    // Otherwise it would receive them again.
    drop(consumer);
    let fingerprints: Vec<_> = held.iter().map(|it| fingerprint(it.message())).collect();
    held.into_iter().for_each(Delivery::release);

    let deadline = transport.env().deadline(TIMEOUT);
    while let Some(info) = transport.queue_info(queue).await?
        && transport.env().now() < deadline
        && (info.consumers > 0
            || info.unsettled > Some(0)
            || info.ready < fingerprints.len() as u64)
    {
        sleep(PAUSE).await;
    }
    Ok(fingerprints)
}
