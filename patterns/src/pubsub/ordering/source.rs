//! Consumes all partitions of a subscription, out of reach of the broker's consumer timeout.
//!
//! At that timeout, RabbitMQ 4.3 returns only the overdue messages and activates the next consumer, so that the queue
//! overtakes the rest of the prefetch. A late acknowledgement even makes both consumers active. Clients can prevent
//! neither, so the subscription asks for the longest timeout, and limits its handlers itself.

use std::{sync::Arc, task::Poll, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{Consumer, ConsumerOptions, ErrorKind, Result, Transport};
use tokio::time::sleep;

use crate::consumer::{PauseSwitch, Settings};

/// The maximum of [`ConsumerOptions::timeout`].
const LONGEST_TIMEOUT: Duration = Duration::from_secs(49 * 24 * 3_600);

const REOPEN_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct PartitionSource {
    transport: Arc<dyn Transport>,
    queues: Vec<String>,
    options: ConsumerOptions,
}

impl PartitionSource {
    /// Starts to consume. Where the consumer timeout is lifted, it becomes the default handler timeout in `settings`.
    pub(crate) async fn open(
        transport: &Arc<dyn Transport>,
        queues: &[String],
        settings: &mut Settings,
    ) -> Result<(Self, Consumer)> {
        settings.options().check()?;
        let options = settings.options().with_timeout(LONGEST_TIMEOUT);
        let mut source =
            Self { transport: Arc::clone(transport), queues: queues.to_vec(), options };
        let consumer = match source.consume().await {
            // Earlier versions close the channel, which returns all of its messages in order.
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                source.options = settings.options();
                // They also count returned messages as failures, so a paused part must not prefetch.
                match PauseSwitch::current().is_paused() {
                    true => source.reopen(),
                    false => source.consume().await?,
                }
            }
            consumer => {
                // The broker's limit is unknown, and a guess would abort handlers that it allows.
                settings.handler_timeout = settings.handler_timeout.or(settings.consumer_timeout);
                consumer?
            }
        };
        Ok((source, consumer))
    }

    /// Returns a consumer that starts when it is first polled, and waits for an unavailable broker.
    pub(super) fn reopen(&self) -> Consumer {
        let source = self.clone();
        let opening = async move {
            loop {
                match source.consume().await {
                    Err(error) if error.is_retryable() => sleep(REOPEN_PAUSE).await,
                    consumer => return consumer,
                }
            }
        };
        Consumer::new(stream::once(opening).try_flatten())
    }

    /// Returns one consumer of all partitions. Each partition has the whole prefetch.
    async fn consume(&self) -> Result<Consumer> {
        let mut consumers = Vec::new();
        for queue in &self.queues {
            consumers.push(self.transport.consumer(queue, self.options.clone()).await?);
        }
        // Each poll covers all consumers, because a transport may grant credit only when it is polled. The stream
        // ends when one consumer ends.
        let mut next_consumer = 0;
        Ok(Consumer::new(stream::poll_fn(move |cx| {
            for _ in 0..consumers.len() {
                next_consumer = (next_consumer + 1) % consumers.len();
                if let Poll::Ready(delivery) = consumers[next_consumer].poll_next_unpin(cx) {
                    return Poll::Ready(delivery);
                }
            }
            Poll::Pending
        })))
    }
}
