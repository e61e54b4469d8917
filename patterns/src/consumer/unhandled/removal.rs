//! Deletes all messages that wait for a handler, including the scouts, which a purge of the room misses.

use std::time::Duration;

use postrider_core::{
    Consumer, ConsumerOptions, Delivery, ErrorKind, QueueInfo, Result, Transport,
};
use tokio::time::{sleep, timeout};

use super::room;
use crate::message::headers::VISITS;

const LOOK_PAUSE: Duration = Duration::from_millis(100);
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A scout has made all its visits after this time. NATS can extend the delay before each one to 250 ms.
const TOUR_TIME: Duration = Duration::from_millis(400 * room::VISITS.unsigned_abs());

/// A scout that was between two visits is in its queue after this time.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);

/// After this silence, the remaining messages have expired, or another consumer has them.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// A search holds all messages that are no scouts.
const MAX_SEARCHED: u16 = 1_000;

const BUSY: &str = "a few at a time visit the instances, and their queue is too busy to return them; repeat this when it is idle";
const UNSEARCHED: &str = "a few may have been visiting an instance when it stopped, and their queue cannot be searched; \
                          repeat this when an instance has emptied it";

pub(super) struct Removal<'a> {
    transport: &'a dyn Transport,
    queue: &'a str,
    room: &'a str,
    removed: u64,
}

impl<'a> Removal<'a> {
    pub(super) const fn new(transport: &'a dyn Transport, queue: &'a str, room: &'a str) -> Self {
        Self { transport, queue, room, removed: 0 }
    }

    /// Returns the number of deleted messages, and why some may be left.
    pub(super) async fn run(mut self) -> Result<(u64, Option<&'static str>)> {
        self.removed = match self.transport.purge(self.room).await {
            // An instance creates the room before it sends a scout.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok((0, None)),
            purged => purged?,
        };
        let doubt = self.collect_scouts().await?;
        Ok((self.removed, doubt))
    }

    async fn info(&self, queue: &str) -> Result<QueueInfo> {
        Ok(self.transport.queue_info(queue).await?.unwrap_or(QueueInfo::new(0, 0)))
    }

    /// Consumes the room while it waits, so that no instance finds a scout there and sends it out again.
    async fn collect_scouts(&mut self) -> Result<Option<&'static str>> {
        let env = self.transport.env();
        let mut returned = self.transport.consumer(self.room, ConsumerOptions::default()).await?;
        let deadline = env.deadline(MAX_WAIT);
        // Scouts advance only while they need not wait behind other messages.
        let mut calm = Duration::ZERO;
        while env.now() < deadline {
            let start = env.now();
            let room = self.info(self.room).await?;
            let queue = self.info(self.queue).await?;
            let is_alone = room.consumers <= 1;
            if queue.consumers == 0 && is_alone {
                sleep(ARRIVAL_TIME).await;
                self.drain(&mut returned).await?;
                return self.search_queue().await;
            }
            let has_drained = self.drain(&mut returned).await?;
            if is_alone && queue.ready + queue.unsettled.unwrap_or(0) == 0 {
                calm += env.now() - start;
                let is_empty = [queue.unsettled, queue.delayed, room.unsettled] == [Some(0); 3];
                if (is_empty || calm >= TOUR_TIME) && !has_drained {
                    return Ok(None);
                }
            }
        }
        Ok(Some(BUSY))
    }

    /// Returns whether any message has arrived.
    async fn drain(&mut self, room: &mut Consumer) -> Result<bool> {
        let before = self.removed;
        let end = self.transport.env().deadline(QUIET_TIME);
        while self.transport.env().now() < end
            && let Ok(Some(delivery)) = timeout(LOOK_PAUSE, room.recv()).await
        {
            delivery?.ack();
            self.removed += 1;
        }
        Ok(self.removed > before)
    }

    /// Takes the scouts out of a queue without consumers. The other messages return, as after the stop of an instance.
    async fn search_queue(&mut self) -> Result<Option<&'static str>> {
        let ready = self.info(self.queue).await?.ready;
        if ready == 0 {
            return Ok(None);
        }
        if ready > MAX_SEARCHED.into() || !self.transport.capabilities().uncounted_release {
            return Ok(Some(UNSEARCHED));
        }
        let options = ConsumerOptions::default().with_prefetch(MAX_SEARCHED);
        // Declared first, so that it is dropped after the consumer, which would receive its messages again.
        let mut others = Others(Vec::new());
        let mut consumer = self.transport.consumer(self.queue, options).await?;
        for _ in 0..ready {
            let Ok(Some(delivery)) = timeout(QUIET_TIME, consumer.recv()).await else {
                return Ok(Some(UNSEARCHED));
            };
            let delivery = delivery?;
            if delivery.message().headers.get(VISITS).is_some() {
                delivery.ack();
                self.removed += 1;
            } else {
                others.0.push(delivery);
            }
        }
        Ok(None)
    }
}

/// Releases its messages when it is dropped. Abandoned ones would count a failure.
struct Others(Vec<Delivery>);

impl Drop for Others {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Delivery::release);
    }
}
