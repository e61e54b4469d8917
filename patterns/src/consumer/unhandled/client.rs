//! Counts, drops and returns the messages that wait for a handler, for operators.

use std::{sync::Arc, time::Duration};

use postrider_core::{
    ConsumerOptions, Error, ErrorKind, Headers, PublisherExt, PublisherOptions, QueueInfo, Result,
    Transport,
};
use tokio::time::timeout;

use super::removal::Removal;
use crate::message::unhandled_queue;

/// After this silence, other consumers have the remaining messages.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// The tasks or events of a queue that [wait for an instance with a handler](crate::Worker::wait_for_handler). In a shell, use
/// `postrider unhandled`.
///
/// They are in the queue `{queue}.postrider.unhandled`, which the first of them creates. A few at a time visit the consumers
/// of their usual queue, and only [`remove_all`](Self::remove_all) sees those. All methods return the errors of the transport.
///
/// # Example: give up the tasks of a release that was rolled back
///
/// ```
/// use std::sync::Arc;
/// use postrider::{Result, Transport, consumer::Unhandled};
///
/// async fn give_up(transport: &Arc<dyn Transport>) -> Result<u64> {
///     Unhandled::of(transport, "resize").remove_all().await
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Unhandled {
    transport: Arc<dyn Transport>,
    queue: String,
    room: String,
}

impl Unhandled {
    /// `queue` is the name of the worker's or subscription's queue in the broker, with any prefix.
    #[must_use]
    pub fn of(transport: &Arc<dyn Transport>, queue: impl Into<String>) -> Self {
        let queue = queue.into();
        Self { transport: Arc::clone(transport), room: unhandled_queue(&queue), queue }
    }

    /// Returns their number. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`Unhandled`].
    pub async fn count(&self) -> Result<u64> {
        Ok(self.info().await?.map_or(0, |it| it.ready))
    }

    /// Returns the counts of the queue in which they wait. For the command line.
    #[doc(hidden)]
    pub async fn info(&self) -> Result<Option<QueueInfo>> {
        self.transport.queue_info(&self.room).await
    }

    /// Deletes them for good, and returns their number. Stored tasks then end as lost. Not cancellation safe, but idempotent.
    ///
    /// It waits up to 30 seconds for those that visit their usual queue.
    ///
    /// # Errors
    ///
    /// See [`Unhandled`], and [`ErrorKind::TimedOut`] if some may be left, because that queue is too busy or too long. The context
    /// `removed` is the number of deleted messages.
    pub async fn remove_all(&self) -> Result<u64> {
        let (removed, doubt) = self.remove_all_or_explain().await?;
        let Some(reason) = doubt else { return Ok(removed) };
        let error = Error::new(
            ErrorKind::TimedOut,
            "remove",
            format!("messages without a handler may be left: {reason}"),
        );
        Err(error
            .with_context("queue", self.queue.clone())
            .with_context("removed", removed.to_string()))
    }

    /// As [`remove_all`](Self::remove_all), but returns why some may be left instead of an error. For the command line.
    #[doc(hidden)]
    pub async fn remove_all_or_explain(&self) -> Result<(u64, Option<&'static str>)> {
        Removal::new(&*self.transport, &self.queue, &self.room).run().await
    }

    /// Moves them to their usual queue, for consumers that do not know the other one, and returns their number. If it is
    /// cancelled or fails, one message may be in both queues.
    ///
    /// # Errors
    ///
    /// See [`Unhandled`].
    pub async fn requeue(&self) -> Result<u64> {
        let Self { transport, queue, room } = self;
        let waiting = self.count().await?;
        if waiting == 0 {
            return Ok(0);
        }
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let mut consumer = transport.consumer(room, ConsumerOptions::default()).await?;
        let mut moved = 0;
        while moved < waiting
            && let Ok(Some(delivery)) = timeout(QUIET_TIME, consumer.recv()).await
        {
            let (delivery, broker) = (delivery?, transport.capabilities());
            let message = delivery.message();
            publisher
                .publish(message.republished_to_queue(
                    queue,
                    delivery.address(),
                    Headers::new(),
                    broker,
                ))
                .await?;
            delivery.ack();
            moved += 1;
        }
        Ok(moved)
    }
}
