//! Dead letters that stay in their queue, because a dead-letter queue is missing or full.

use std::{mem, time::Duration};

use tokio::time::Instant;

use super::DeadMessage;

/// RabbitMQ's default for `dead_letter_worker_publisher_confirm_timeout`.
const RETRY_INTERVAL: Duration = Duration::from_secs(180);

#[derive(Debug, Default)]
pub(super) struct KeptDeadLetters {
    messages: Vec<DeadMessage>,
    bytes: usize,
    next_attempt: Option<Instant>,
}

impl KeptDeadLetters {
    pub(super) fn add(&mut self, dead: DeadMessage, now: Instant) {
        self.bytes += dead.entry.envelope.message.body.len();
        self.messages.push(dead);
        self.next_attempt.get_or_insert(now + RETRY_INTERVAL);
    }

    pub(super) const fn len(&self) -> usize {
        self.messages.len()
    }

    /// The size of the bodies.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn next_attempt(&self) -> Option<Instant> {
        self.next_attempt
    }

    pub(super) fn take(&mut self) -> Vec<DeadMessage> {
        mem::take(self).messages
    }
}
