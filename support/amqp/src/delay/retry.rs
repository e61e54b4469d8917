//! Delayed retries, which return to their queue as copies.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{
    Address, Capabilities, Delay, Envelope, Error, ErrorKind, Headers, MAX_DELAY, Queue, Result,
    Verdict,
};
use tokio::time::sleep;

use super::headers::{Counts, add_death};
use crate::{Client, Delivered, Version};

/// How long a message whose copy cannot be published is held in memory.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(30);

/// What to publish for a failed message.
#[derive(Debug)]
pub(crate) enum Retry {
    /// A copy with a delay.
    Copy(Envelope),
    /// A copy for the dead-letter exchange, because of the delivery limit.
    DeadLetter(Envelope),
    /// Nothing: the delivery limit is reached, and there is no dead-letter exchange.
    Drop,
}

/// `queue` is the declaration of the message's queue, if known.
#[must_use]
pub(crate) fn retry(
    queue: Option<&Queue>,
    delivered: &Delivered,
    delay: Duration,
    now: DateTime<Utc>,
    capabilities: &Capabilities,
) -> Retry {
    let Delivered { envelope, info } = delivered;
    let failures = info.failures.saturating_add(1);
    let limit = queue.filter(|queue| queue.delivery_limit.is_some_and(|limit| failures > limit));
    let Some(queue) = limit else {
        let counts = Counts { attempts: info.attempt, failures };
        let counters = counts.to_headers(info.first_failed.or(Some(now)));
        return Retry::Copy(delayed_copy(delivered, counters, delay, capabilities));
    };
    let Some(dead_letter) = &queue.dead_letter else { return Retry::Drop };
    let mut message = envelope.message.republished(&Headers::new(), capabilities);
    message.ttl = None;
    let original = &original_address(envelope);
    add_death(&mut message.headers, &info.queue, original, now);
    let key = dead_letter.routing_key.as_deref().unwrap_or(original.routing_key());
    let address = Address::exchange(dead_letter.exchange.clone(), key.to_owned());
    Retry::DeadLetter(Envelope::new(address, message))
}

/// A received message may itself be a copy.
fn original_address(Envelope { message, address, .. }: &Envelope) -> Address {
    message.original_address(address).unwrap_or_else(|| address.clone())
}

pub(super) fn delayed_copy(
    Delivered { envelope, info }: &Delivered,
    counters: Headers,
    delay: Duration,
    capabilities: &Capabilities,
) -> Envelope {
    let original = original_address(envelope);
    let mut copy =
        envelope.message.republished_to_queue(&info.queue, &original, counters, capabilities);
    // The time to live could end the delay early.
    copy.message.ttl = None;
    copy.after(delay.min(MAX_DELAY))
}

/// Publishes a copy of a failed message with a delay, or dead-letters it at the delivery limit of
/// its queue.
///
/// The caller then acknowledges the original message, which may be duplicated. After an error, this waits for up to 30
/// seconds, so that the message does not fail again immediately.
///
/// # Errors
///
/// If the copy is not stored. The caller returns the original message to its queue.
pub async fn retry_later(
    client: &Arc<Client>,
    delivered: &Delivered,
    delay: Duration,
) -> Result<()> {
    let retried = publish_copy(client, delivered, delay).await;
    if retried.is_err() {
        sleep(delay.min(MAX_HOLD)).await;
    }
    retried
}

/// Returns the retry delay of the queue of a failed delivery. It is zero if the queue has none, or
/// if the broker applies it.
#[must_use]
pub fn queue_retry_delay(client: &Client, version: Version, delivered: &Delivered) -> Duration {
    if version.delays_retries() {
        return Duration::ZERO;
    }
    let delay = client.record().queue(&delivered.info.queue).and_then(|queue| queue.retry_delay);
    delay.map_or(Duration::ZERO, |it| it.after(delivered.info.failures.saturating_add(1)))
}

async fn publish_copy(client: &Arc<Client>, delivered: &Delivered, delay: Duration) -> Result<()> {
    if client.capabilities().delayed_retry == Delay::None {
        let why = "this broker cannot delay retries";
        return Err(Error::new(ErrorKind::Unsupported, "settle", why));
    }
    let sender = client.delay_queues().sender(client)?;
    let queue = client.record().queue(&delivered.info.queue).cloned();
    let now = client.env().timestamp();
    match retry(queue.as_ref(), delivered, delay, now, client.capabilities()) {
        Retry::Drop => Ok(()),
        Retry::DeadLetter(letter) => match sender.send(letter).await?.await {
            // As the broker, drops dead letters that are routed to no queue.
            Verdict::Accepted | Verdict::Unroutable => Ok(()),
            verdict => verdict.into_result(),
        },
        Retry::Copy(copy) => store_copy(client, copy).await,
    }
}

pub(super) async fn store_copy(client: &Arc<Client>, mut copy: Envelope) -> Result<()> {
    client.readdress(&mut copy);
    let queues = client.delay_queues();
    let copy = queues.route(client, copy, client.call("settle")).await?;
    queues.sender(client)?.send(copy).await?.await.into_result()
}

#[cfg(test)]
mod tests {
    use postrider_core::DeliveryInfo;

    use super::*;

    #[test]
    fn copies_reach_only_their_queue_and_fit_into_a_delay_queue() {
        let message = postrider_core::Message::new("x").with_header("CC", "audit");
        let envelope = Arc::new(Envelope::new(Address::queue("orders"), message));
        let delivered = Delivered { envelope, info: DeliveryInfo::first("orders".into()) };
        let capabilities = Capabilities::minimal();
        let copy = retry(None, &delivered, Duration::MAX, DateTime::UNIX_EPOCH, &capabilities);
        let Retry::Copy(copy) = copy else { panic!("{copy:?}") };
        assert_eq!(copy.message.headers.get("CC"), None);
        assert_eq!(copy.delay, MAX_DELAY);
    }
}
