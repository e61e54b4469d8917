//! Reads the retained value without removing it from its queue.
//!
//! The value is stored in a queue, because not every broker has streams.

use std::{sync::Arc, time::Duration};

use postrider_core::{ConsumerOptions, Envelope, Error, ErrorKind, Escaped, Result, Transport};
use tokio::time::timeout;

/// Time without a delivery before the message count is read. The count alone is not reliable, because a message that
/// another reader has just returned is briefly missing.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the retained value, or `None` if there is none or other readers hold it.
///
/// Cancellation safe: if the future is dropped, the value returns to the queue.
pub(super) async fn peek(
    transport: &Arc<dyn Transport>,
    retained_queue: &str,
) -> Result<Option<Arc<Envelope>>> {
    let deadline = transport.env().deadline(READ_TIMEOUT);
    let options = ConsumerOptions::default().with_prefetch(1);
    let mut consumer = match transport.consumer(retained_queue, options).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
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
                    // The next published value replaces it.
                    tracing::warn!(
                        queue = retained_queue, reason = %Escaped(&reason),
                        "malformed configuration value ignored"
                    );
                    return Ok(None);
                }
                return Ok(Some(envelope));
            }
            Ok(None) => {
                return Err(Error::new(ErrorKind::Closed, "config", "the transport was closed"));
            }
            Err(_elapsed) => {
                let info = transport.queue_info(retained_queue).await?;
                let is_held_by_others =
                    info.is_some_and(|info| info.ready > 0 || info.consumers > 1);
                if !is_held_by_others || transport.env().now() >= deadline {
                    return Ok(None);
                }
            }
        }
    }
}
