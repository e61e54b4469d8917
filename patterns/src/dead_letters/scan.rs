use std::{collections::BTreeMap, time::Duration};

use postrider_core::{Consumer, ConsumerOptions, Delivery, Error, ErrorKind, Result};
use tokio::time::{Instant, sleep, timeout};

use super::DeadLetters;

/// After this silence, the queue is checked: another reader may hold the rest.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const MAX_SILENCE: Duration = Duration::from_secs(30);

/// How long a stopped consumer may receive messages.
const CONSUMER_STOP_TIME: Duration = Duration::from_millis(50);

const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Reads the dead letters that are in the queue at the start.
///
/// Unsettled ones are released in order at the end. The consumer would receive them again.
pub(super) struct Scan<'a> {
    dead_letters: &'a DeadLetters,
    consumer: Option<Consumer>,
    held: BTreeMap<u64, Delivery>,
    window: usize,
    seen: u64,
    unseen: u64,
}

pub(super) struct Letter {
    number: u64,
    pub(super) delivery: Delivery,
}

impl<'a> Scan<'a> {
    pub(super) async fn start(dead_letters: &'a DeadLetters, window: u16) -> Result<Self> {
        let unseen = dead_letters.count().await?;
        let window = u16::try_from(unseen).unwrap_or(u16::MAX).min(window);
        let consumer = if window == 0 {
            None
        } else {
            dead_letters.refuse_negative_limit().await?;
            let options = ConsumerOptions::default().with_prefetch(window);
            Some(dead_letters.transport.consumer(&dead_letters.queue, options).await?)
        };
        let (held, window) = (BTreeMap::new(), window.into());
        Ok(Self { dead_letters, consumer, held, window, seen: 0, unseen })
    }

    /// Returns `None` at the end, or if another reader holds the rest or the window is full.
    pub(super) async fn next(&mut self) -> Result<Option<Letter>> {
        let Some(consumer) = &mut self.consumer else { return Ok(None) };
        let deadline = self.dead_letters.transport.env().deadline(MAX_SILENCE);
        let mut was_empty = false;
        while self.unseen > 0 && self.held.len() < self.window {
            match timeout(CHECK_INTERVAL, consumer.recv()).await {
                Ok(Some(delivery)) => {
                    let delivery = delivery?;
                    if let Some(number) = find_earlier_delivery(&self.held, &delivery) {
                        self.held.insert(number, delivery);
                        continue;
                    }
                    self.unseen -= 1;
                    self.seen += 1;
                    return Ok(Some(Letter { number: self.seen, delivery }));
                }
                Ok(None) => {
                    let why = "the transport was closed";
                    return Err(Error::new(ErrorKind::Closed, "dead letters", why));
                }
                // The rest may be on its way at the first check.
                Err(_elapsed) if was_empty => break,
                Err(_elapsed) => was_empty = !self.dead_letters.has_more(deadline).await?,
            }
        }
        Ok(None)
    }

    pub(super) fn keep(&mut self, letter: Letter) {
        self.held.insert(letter.number, letter.delivery);
    }

    pub(super) fn room(&self) -> usize {
        self.window - self.held.len()
    }

    /// Waits until a following scan finds the released dead letters. Returns the number of unread ones.
    pub(super) async fn finish(mut self) -> u64 {
        let expected = self.unseen + self.held.len() as u64;
        drop(self.consumer.take());
        if self.seen > self.held.len() as u64 {
            // Over AMQP 1.0, RabbitMQ may deliver released messages to a stopped consumer with
            // credit.
            sleep(CONSUMER_STOP_TIME).await;
        }
        self.release();
        let deadline = self.dead_letters.now() + CHECK_INTERVAL;
        while matches!(self.dead_letters.count().await, Ok(ready) if ready < expected)
            && self.dead_letters.now() < deadline
        {
            sleep(RELEASE_CHECK_INTERVAL).await;
        }
        self.unseen
    }

    fn release(&mut self) {
        drop(self.consumer.take());
        for delivery in std::mem::take(&mut self.held).into_values() {
            delivery.release();
        }
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

/// After a lost connection, held messages are redelivered.
fn find_earlier_delivery(held: &BTreeMap<u64, Delivery>, delivery: &Delivery) -> Option<u64> {
    if !delivery.info().redelivered || delivery.message().message_id.is_none() {
        return None;
    }
    let is_same = |earlier: &Delivery| {
        earlier.info().attempt < delivery.info().attempt && earlier.message() == delivery.message()
    };
    held.iter().find(|(_, earlier)| is_same(earlier)).map(|(number, _)| *number)
}

impl DeadLetters {
    async fn has_more(&self, deadline: Instant) -> Result<bool> {
        let is_late = self.now() >= deadline;
        match self.count().await {
            Ok(count) if is_late && count > 0 => {
                let why =
                    "the queue has dead letters, but delivers none; another consumer may hold them";
                Err(Error::new(ErrorKind::TimedOut, "dead letters", why)
                    .with_context("queue", self.queue.clone()))
            }
            Ok(count) => Ok(count > 0),
            Err(error) if error.is_retryable() && !is_late => Ok(true),
            Err(error) => Err(error),
        }
    }
}
