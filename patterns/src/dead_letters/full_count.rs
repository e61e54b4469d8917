//! Counts dead letters so that none is overlooked.

use std::time::Duration;

use postrider_core::{ConsumerOptions, Result};
use tokio::time::timeout;

use super::DeadLetters;

/// RabbitMQ reports no messages and no consumers for a quorum queue that does not respond within 250 ms, for example
/// because it is taking back the dead letters of a search.
const SLOW_RESPONSE: Duration = Duration::from_millis(240);

const DELIVERY_TIME: Duration = Duration::from_millis(100);

impl DeadLetters {
    /// Returns the number of dead letters, or `None` while another reader may hold some.
    pub(crate) async fn full_count(&self) -> Result<Option<u64>> {
        let start = self.now();
        let info = self.info().await?;
        if info.unsettled.map_or(info.consumers > 0, |held| held > 0) {
            return Ok(None);
        }
        let is_doubtful =
            info.ready == 0 && info.unsettled.is_none() && self.now() >= start + SLOW_RESPONSE;
        Ok((!is_doubtful || self.is_empty().await?).then_some(info.ready))
    }

    /// Whether the broker reports the dead letters that readers hold, and not only their consumers.
    pub(crate) async fn counts_held(&self) -> bool {
        self.info().await.is_ok_and(|info| info.unsettled.is_some())
    }

    /// Only a true count includes the consumer that this starts.
    async fn is_empty(&self) -> Result<bool> {
        self.refuse_negative_limit().await?;
        let options = ConsumerOptions::default().with_prefetch(1);
        let mut consumer = self.transport.consumer(&self.queue, options).await?;
        let info = self.info().await?;
        let Ok(received) = timeout(DELIVERY_TIME, consumer.recv()).await else {
            return Ok((info.ready, info.consumers) == (0, 1));
        };
        drop(consumer);
        if let Some(delivery) = received {
            delivery?.release();
        }
        Ok(false)
    }
}
