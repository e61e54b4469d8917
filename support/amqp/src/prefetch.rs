//! Raises the prefetch of a consumer while its handlers are fast, and takes that back when messages wait for them.

use std::time::Duration;

use postrider_core::{
    Queue, QueueKind,
    window::{self, HORIZON, MAX_BYTES, MAX_WAIT},
};
use tokio::time::Instant;

use crate::{Client, ConsumerState, Subscription};

/// A consumer also goes idle at the start of a partition, when a request would block its channel.
const MAX_IDLE: Duration = Duration::from_secs(60);

const PAUSE_AFTER_UNDO: Duration = Duration::from_secs(5);

/// RabbitMQ is no faster with more.
const MAX_SIZE: u16 = 1_000;

/// The prefetch of one [`Subscription`]. It stays as it is without
/// [`max_prefetch`](postrider_core::ConsumerOptions::max_prefetch).
#[derive(Debug)]
#[non_exhaustive]
pub struct Prefetch {
    size: u16,
    min: u16,
    max: u16,
    acks: usize,
    counted_since: Instant,
    last_busy: Instant,
    /// Set while messages of a larger prefetch may still arrive.
    returns_until: Option<Instant>,
}

/// The record of a queue with unknown arguments has no delivery limit.
fn allows_growth(queue: &Queue) -> bool {
    queue.kind == QueueKind::Quorum && window::allows_growth(queue)
}

impl Prefetch {
    /// Starts with the prefetch of the consumer's options.
    #[must_use]
    pub fn new(consumer: &ConsumerState, client: &Client) -> Self {
        let options = consumer.options();
        // Over AMQP 0.9.1, a change needs a second consumer for a moment.
        let may_grow = client.capabilities().uncounted_release
            && !consumer.has_fixed_prefetch()
            && !options.exclusive
            && options.name.is_none()
            && options.timeout.is_none()
            && client.record().queue(consumer.queue()).is_some_and(allows_growth);
        let max = options.max_prefetch.filter(|_| may_grow).unwrap_or(0);
        Self::between(options.prefetch, max, client.env().now())
    }

    fn between(min: u16, max: u16, now: Instant) -> Self {
        let max = max.min(MAX_SIZE).max(min);
        Self {
            size: min,
            min,
            max,
            acks: 0,
            counted_since: now,
            last_busy: now,
            returns_until: None,
        }
    }

    /// The number of deliveries that may be unsettled now.
    #[must_use]
    pub const fn size(&self) -> u16 {
        self.size
    }

    /// The number of acknowledgements that are sent without waiting for more.
    #[must_use]
    pub fn ack_batch(&self) -> usize {
        usize::from(self.size / 4).max(1)
    }

    /// Counts acknowledgements that were sent.
    pub const fn count_acks(&mut self, count: usize) {
        self.acks = self.acks.saturating_add(count);
    }

    /// When to call [`adapt`](Self::adapt) at the latest.
    #[must_use]
    pub fn next_check(&self) -> Option<Instant> {
        (self.size > self.min || self.returns_until.is_some())
            .then(|| self.counted_since + 2 * HORIZON)
    }

    /// Returns whether the broker must get a new [`size`](Self::size).
    pub fn adapt(&mut self, consumer: &ConsumerState, subscription: &Subscription) -> bool {
        if self.min == self.max {
            return false;
        }
        let now = subscription.client().env().now();
        let Some(waited) = consumer.longest_wait(subscription, now) else {
            (self.max, self.min, self.returns_until) = (self.size, self.size, None);
            return false;
        };
        let before = self.size;
        self.resize(now, waited, subscription.mean_body_bytes());
        subscription.set_ack_batch(self.ack_batch());
        self.size != before
    }

    /// Returns to `size`, because the broker cannot get the new one now. The next change comes after 5 seconds at the earliest.
    pub fn undo(&mut self, size: u16, subscription: &Subscription) {
        (self.size, self.returns_until) = (size, None);
        self.counted_since = subscription.client().env().deadline(PAUSE_AFTER_UNDO);
        subscription.set_ack_batch(self.ack_batch());
    }

    fn resize(&mut self, now: Instant, waited: Duration, body_bytes: usize) {
        if now < self.counted_since {
            self.acks = 0;
            return;
        }
        let (size, is_over) = (usize::from(self.size), now >= self.counted_since + HORIZON);
        self.returns_until.take_if(|until| now >= *until);
        if self.acks >= size / 4 {
            self.last_busy = now;
        }
        let is_hoarding = waited >= MAX_WAIT
            || size * body_bytes > 2 * MAX_BYTES
            || now >= self.last_busy + MAX_IDLE;
        if is_hoarding && self.size > self.min {
            (self.size, self.returns_until) = (self.min, Some(now + 2 * MAX_WAIT));
        } else if !is_over && self.acks >= 2 * size && 2 * size * body_bytes <= MAX_BYTES {
            (self.size, self.returns_until) = (self.size.saturating_mul(2).min(self.max), None);
        } else if !is_over {
            return;
        }
        (self.acks, self.counted_since) = (0, now);
    }

    /// Returns the tags of unread deliveries that exceed a lowered prefetch. The caller returns them to their queue.
    #[must_use]
    pub fn take_surplus(&self, consumer: &ConsumerState, subscription: &Subscription) -> Vec<u64> {
        self.returns_until
            .map_or_else(Vec::new, |_| consumer.take_unread(subscription, self.size.into()))
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;

    #[test]
    fn follows_the_handlers_within_its_limits() {
        let mut now = Env::system().now();
        let mut prefetch = Prefetch::between(48, 150, now);
        for (case, acks, millis, waited, body_bytes, size) in [
            ("slow", 96, 200, 0, 256, 48),
            ("fast", 96, 50, 0, 256, 96),
            ("at the maximum", 192, 50, 0, 256, 150),
            ("a pause", 0, 5_000, 0, 256, 150),
            ("messages wait", 0, 500, 500, 256, 48),
            ("large", 96, 1, 0, 100_000, 48),
            ("small again", 0, 1, 0, 256, 96),
            ("large again", 0, 1, 0, 100_000, 48),
            ("fast again", 96, 1, 0, 256, 96),
            ("idle", 0, 60_000, 0, 256, 48),
            ("at rest", 0, 1_000, 0, 256, 48),
        ] {
            now += Duration::from_millis(millis);
            prefetch.count_acks(acks);
            prefetch.resize(now, Duration::from_millis(waited), body_bytes);
            assert_eq!(prefetch.size(), size, "{case}");
        }
        assert_eq!(prefetch.next_check(), None);
    }
}
