//! Reads a dead-letter queue by consuming it, in bounded memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use postrider_core::{Consumer, ConsumerOptions, Delivery, Error, ErrorKind, HeldDelivery, Result};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Coverage, DeadLetters, DeadMessage, Fingerprint,
    scan::{Extent, Handle, Letter},
};

/// After this silence, the queue is checked: another reader may hold the rest.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const MAX_SILENCE: Duration = Duration::from_secs(30);

/// How long a stopped consumer may receive messages.
pub(super) const CONSUMER_STOP_TIME: Duration = Duration::from_millis(50);

const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Each needs a few hundred bytes here, and more in the broker.
const MAX_HELD: usize = 500_000;

/// The sizes of the messages are unknown at first.
const FIRST_PREFETCH: u16 = 128;

/// The size of the messages that a later consumer may prefetch. A full queue then needs a few dozen consumers.
const PREFETCH_BYTES: u64 = 32 * 1024 * 1024;

/// An estimate for the headers of a decoded dead letter.
const HEADER_BYTES: u64 = 2 * 1024;

/// A scan that holds the dead letters that it has read.
///
/// Unsettled ones are released in order at the end. The consumer would receive them again. A consumer ends at its
/// prefetch, so a scan of the whole queue continues with further ones.
pub(super) struct Consuming<'a> {
    dead_letters: &'a DeadLetters,
    consumer: Option<Consumer>,
    /// The number of consumers so far.
    turn: u32,
    prefetch: u16,
    /// The deliveries of the current consumer in `held`.
    used: usize,
    is_whole_queue: bool,
    held: BTreeMap<u64, Held>,
    /// The keys of `held`, for dead letters with a message ID.
    numbers: BTreeSet<(Fingerprint, u64)>,
    coverage: Coverage,
    read_bytes: u64,
}

struct Held {
    delivery: HeldDelivery,
    attempt: u32,
    turn: u32,
}

impl<'a> Consuming<'a> {
    pub(super) async fn start(
        dead_letters: &'a DeadLetters,
        extent: Extent,
        coverage: Coverage,
    ) -> Result<Self> {
        let mut scan = Self {
            dead_letters,
            consumer: None,
            turn: 0,
            prefetch: 0,
            used: 0,
            is_whole_queue: extent == Extent::WholeQueue,
            held: BTreeMap::new(),
            numbers: BTreeSet::new(),
            coverage,
            read_bytes: 0,
        };
        let prefetch = match extent {
            Extent::Window(window) => window,
            Extent::WholeQueue => dead_letters.window.min(FIRST_PREFETCH),
        };
        scan.consume(prefetch).await?;
        Ok(scan)
    }

    async fn consume(&mut self, prefetch: u16) -> Result<()> {
        let prefetch = u16::try_from(self.coverage.unread).unwrap_or(u16::MAX).min(prefetch);
        if prefetch == 0 {
            return Ok(());
        }
        let DeadLetters { transport, queue, .. } = self.dead_letters;
        self.dead_letters.refuse_negative_limit().await?;
        let options = ConsumerOptions::default().with_prefetch(prefetch);
        self.consumer = Some(transport.consumer(queue, options).await?);
        (self.turn, self.prefetch, self.used) = (self.turn + 1, prefetch, 0);
        Ok(())
    }

    fn next_prefetch(&self) -> u16 {
        let fitting = PREFETCH_BYTES * self.coverage.read / self.read_bytes.max(1);
        u16::try_from(fitting).unwrap_or(u16::MAX).clamp(1, self.prefetch.saturating_mul(8))
    }

    /// Returns `None` at the end, or if another reader holds the rest or the window is full.
    pub(super) async fn next(&mut self) -> Result<Option<Letter>> {
        let mut deadline = self.dead_letters.transport.env().deadline(MAX_SILENCE);
        let mut was_empty = false;
        while self.coverage.unread > 0 && self.held.len() < MAX_HELD {
            if self.room() == 0 {
                if !self.is_whole_queue {
                    break;
                }
                self.consume(self.next_prefetch()).await?;
            }
            let Some(consumer) = &mut self.consumer else { break };
            match timeout(CHECK_INTERVAL, consumer.recv()).await {
                Ok(Some(delivery)) => match self.accept(delivery?) {
                    Some(letter) => return Ok(Some(letter)),
                    None => deadline = self.dead_letters.transport.env().deadline(MAX_SILENCE),
                },
                Ok(None) => {
                    let why = "the transport was closed";
                    return Err(Error::new(ErrorKind::Closed, "dead letters", why));
                }
                // The rest may be on its way at the first check.
                Err(_elapsed) if was_empty => {
                    self.coverage.has_other_reader = true;
                    break;
                }
                Err(_elapsed) => was_empty = !self.dead_letters.has_more(deadline).await?,
            }
        }
        Ok(None)
    }

    /// Returns `None` for a dead letter that is held already. After a lost connection, those are redelivered.
    fn accept(&mut self, delivery: Delivery) -> Option<Letter> {
        let dead = DeadMessage::new(Arc::clone(delivery.envelope()));
        if delivery.info().redelivered {
            let (fingerprint, attempt) = (dead.fingerprint(), delivery.info().attempt);
            let mut equal = self.numbers.range((fingerprint, 0)..=(fingerprint, u64::MAX));
            let is_earlier = |number| self.held.get(number).is_some_and(|it| it.attempt < attempt);
            if let Some(&(_, number)) = equal.find(|(_, number)| is_earlier(number)) {
                self.keep(number, &dead, delivery);
                return None;
            }
        }
        self.read_bytes += dead.message().body.len() as u64 + HEADER_BYTES;
        self.coverage.advance(&self.dead_letters.progress);
        let malformed = delivery.info().malformed.clone();
        Some(Letter { dead, malformed, handle: Handle::Delivery(self.coverage.read, delivery) })
    }

    pub(super) fn keep(&mut self, number: u64, dead: &DeadMessage, delivery: Delivery) {
        if dead.message().message_id.is_some() {
            self.numbers.insert((dead.fingerprint(), number));
        }
        let (attempt, turn) = (delivery.info().attempt, self.turn);
        let earlier = self.held.insert(number, Held { delivery: delivery.hold(), attempt, turn });
        self.used += usize::from(earlier.is_none_or(|earlier| earlier.turn != turn));
    }

    pub(super) fn room(&self) -> usize {
        usize::from(self.prefetch).saturating_sub(self.used)
    }

    /// Waits until a following scan finds the released dead letters.
    pub(super) async fn finish(mut self) -> Coverage {
        drop(self.consumer.take());
        if self.coverage.read > self.held.len() as u64 {
            // Over AMQP 1.0, RabbitMQ may deliver released messages to a stopped consumer with
            // credit.
            sleep(CONSUMER_STOP_TIME).await;
        }
        let mut expected = self.coverage.unread;
        // The releases of different consumers could overtake each other.
        for turn in 1..=self.turn {
            let (own, later): (BTreeMap<_, _>, _) =
                std::mem::take(&mut self.held).into_iter().partition(|(_, held)| held.turn == turn);
            self.held = later;
            let patience = CHECK_INTERVAL + Duration::from_millis(own.len() as u64);
            for held in own.into_values() {
                held.delivery.release();
                expected += 1;
            }
            self.dead_letters.wait_for_count(expected, patience).await;
        }
        self.coverage
    }
}

impl Drop for Consuming<'_> {
    fn drop(&mut self) {
        drop(self.consumer.take());
        for held in std::mem::take(&mut self.held).into_values() {
            held.delivery.release();
        }
    }
}

impl DeadLetters {
    /// Gives up if the count does not rise for `patience`: another reader may have taken the dead letters.
    async fn wait_for_count(&self, expected: u64, patience: Duration) {
        let (mut highest, mut deadline) = (0, self.now() + patience);
        while let Ok(ready) = self.count().await
            && ready < expected
        {
            if ready > highest {
                (highest, deadline) = (ready, self.now() + patience);
            } else if self.now() >= deadline {
                return;
            }
            sleep(RELEASE_CHECK_INTERVAL).await;
        }
    }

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
