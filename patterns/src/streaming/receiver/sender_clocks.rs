//! Recognises offers that have expired on their way.
//!
//! The time to live of a message begins in its queue. After an outage, the queue receives all offers that have waited in the
//! broker, and each would cost a queue and a round trip. They are judged by the clock of their own sender, because that of the
//! receiver may differ by any amount.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::Message;
use tokio::time::Instant;

const MAX_SENDERS: usize = 1_024;

/// Timestamps of AMQP 0.9.1 have whole seconds.
const RESOLUTION: Duration = Duration::from_secs(1);

/// How long the time of a sender is used, because its clock may be set back.
const MAX_AGE: Duration = Duration::from_secs(2);

/// A recent time of each sender, by its reply queue, and when it was received.
#[derive(Debug, Default)]
pub(super) struct SenderClocks(Mutex<HashMap<String, (DateTime<Utc>, Instant)>>);

impl SenderClocks {
    fn times(&self) -> MutexGuard<'_, HashMap<String, (DateTime<Utc>, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, sender: &str, time: DateTime<Utc>, now: Instant) {
        let mut times = self.times();
        if times.len() >= MAX_SENDERS {
            times.clear();
        }
        times.insert(sender.to_owned(), (time, now));
    }

    pub(super) fn has_expired(&self, sender: &str, offer: &Message, now: Instant) -> bool {
        let (Some(sent), Some(ttl)) = (offer.timestamp, offer.ttl) else { return false };
        let recent = self.times().get(sender).copied().filter(|(_, at)| now < *at + MAX_AGE);
        let age = recent.and_then(|(time, _)| (time - sent).to_std().ok());
        age.is_some_and(|age| age >= ttl.saturating_add(RESOLUTION))
    }
}
