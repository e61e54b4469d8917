//! Reads the retained value without removing it from its queue.
//!
//! The value is stored in a queue, because not every broker has streams. A new value pushes the old one out, unless a
//! policy makes the queue reject messages when it is full. Then the old one is [taken out](take_all) first.

use std::{sync::Arc, time::Duration};

use postrider_core::{ConsumerOptions, Delivery, Envelope, Error, ErrorKind, Result, Transport};
use tokio::time::timeout;

use super::{Rejection, wire::Version};

/// Time without a delivery before the message count is read. The count alone is not reliable, because a message that
/// another reader has just returned is briefly missing.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A queue has several values only under a policy, and rarely more than two.
const MAX_VALUES: u16 = 16;

/// No more values are expected after this time.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// What a queue retains.
#[derive(Debug)]
pub(super) enum Peeked {
    Message(Arc<Envelope>),
    /// Its headers cannot be trusted, so it has no version. The next published value replaces it.
    Malformed(Rejection),
    Empty,
    Missing,
    /// Other readers may hold a value.
    Held,
    /// The user lacks the permission to read the queue.
    Refused,
    /// With the cause.
    Unavailable(String),
}

impl Peeked {
    pub(super) const fn envelope(&self) -> Option<&Arc<Envelope>> {
        match self {
            Self::Message(envelope) => Some(envelope),
            _ => None,
        }
    }

    pub(super) fn version(&self) -> Option<Version> {
        Version::of(&self.envelope()?.message)
    }

    pub(super) const fn is_known(&self) -> bool {
        matches!(self, Self::Message(_) | Self::Malformed(_) | Self::Empty | Self::Missing)
    }
}

/// Returns the retained message.
///
/// Cancellation safe: if the future is dropped, the value returns to the queue.
pub(super) async fn peek(transport: &Arc<dyn Transport>, retained_queue: &str) -> Result<Peeked> {
    let info = transport.queue_info(retained_queue).await;
    if info.is_ok_and(|info| info.is_some_and(|info| info.ready > 1)) {
        remove_outdated(transport, retained_queue).await?;
    }
    let deadline = transport.env().deadline(READ_TIMEOUT);
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut consumer = match transport.consumer(retained_queue, options).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Peeked::Missing),
        opened => opened?,
    };
    loop {
        match timeout(DELIVERY_TIMEOUT, consumer.recv()).await {
            Ok(Some(delivery)) => {
                let delivery = delivery?;
                let envelope = Arc::clone(delivery.envelope());
                let malformed = delivery.info().malformed.clone();
                // Closed first. Otherwise, the released message would be delivered to this consumer again.
                drop(consumer);
                delivery.release();
                if let Some(reason) = malformed {
                    let version = Version::of(&envelope.message).map_or(0, |it| it.version);
                    let reason = format!("the message is malformed: {reason}");
                    return Ok(Peeked::Malformed(Rejection { version, reason }));
                }
                return Ok(Peeked::Message(envelope));
            }
            Ok(None) => {
                return Err(Error::new(ErrorKind::Closed, "config", "the transport was closed"));
            }
            Err(_elapsed) => {
                let info = transport.queue_info(retained_queue).await?;
                let is_held_by_others =
                    info.is_some_and(|info| info.ready > 0 || info.consumers > 1);
                if !is_held_by_others {
                    return Ok(Peeked::Empty);
                }
                if transport.env().now() >= deadline {
                    return Ok(Peeked::Held);
                }
            }
        }
    }
}

/// Takes the values of a queue, which then do not count toward its length. They return unless they are acknowledged.
pub(super) async fn take_all(transport: &Arc<dyn Transport>, queue: &str) -> Result<Vec<Delivery>> {
    let options = ConsumerOptions::default().with_prefetch(MAX_VALUES);
    let mut consumer = match transport.consumer(queue, options).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut values = Vec::new();
    while let Ok(Some(delivery)) = timeout(QUIET_TIME, consumer.recv()).await {
        values.push(delivery?);
    }
    Ok(values)
}

/// Leaves only the highest version.
async fn remove_outdated(transport: &Arc<dyn Transport>, queue: &str) -> Result<()> {
    let mut values = take_all(transport, queue).await?;
    values.sort_by_key(|value| Version::of(value.message()));
    let latest = values.pop();
    values.into_iter().for_each(Delivery::ack);
    latest.into_iter().for_each(Delivery::release);
    Ok(())
}
