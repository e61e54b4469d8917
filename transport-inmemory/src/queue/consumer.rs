use std::{collections::VecDeque, sync::Arc, task::Waker};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Envelope};
use tokio::time::Instant;

use super::{ack_counter::AckCounter, consumer_timeout::ConsumerTimeout, ready::Entry};

#[derive(Debug)]
pub(crate) struct Delivered {
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) attempt: u32,
    pub(crate) failures: u32,
    pub(crate) first_failed: Option<DateTime<Utc>>,
    /// Set if it [needs](needs_arrival) one.
    pub(crate) arrival: Option<Instant>,
}

/// Plain messages save the time to read the clock. Headers may ask for the arrival, as those of a unique task do.
fn needs_arrival(entry: &Entry) -> bool {
    entry.expires.is_some() || !entry.envelope.message.headers.is_empty()
}

/// A consumer with its credit and unsettled messages.
///
/// Messages are assigned up to the prefetch, whether or not the stream reads them. Tags number them
/// from 0.
#[derive(Debug)]
pub(crate) struct QueueConsumer {
    pub(crate) id: u64,
    pub(crate) exclusive: bool,
    /// Gets no more messages, and is removed when all deliveries are settled.
    cancelled: bool,
    prefetch: usize,
    /// Messages by tag, starting at `first_tag`; `None` if settled.
    unsettled: VecDeque<Option<Entry>>,
    /// When the messages were assigned that need an arrival, and that the stream has not taken.
    arrivals: VecDeque<Instant>,
    first_tag: u64,
    /// The next tag for the stream.
    next_taken: u64,
    outstanding: usize,
    waker: Option<Waker>,
    acks: Arc<AckCounter>,
    pub(super) timeout: Option<ConsumerTimeout>,
}

impl QueueConsumer {
    pub(crate) fn new(
        id: u64,
        prefetch: u16,
        exclusive: bool,
        timeout: Option<ConsumerTimeout>,
    ) -> Self {
        Self {
            id,
            exclusive,
            cancelled: false,
            prefetch: usize::from(prefetch),
            unsettled: VecDeque::new(),
            arrivals: VecDeque::new(),
            first_tag: 0,
            next_taken: 0,
            outstanding: 0,
            waker: None,
            acks: AckCounter::new(),
            timeout,
        }
    }

    pub(crate) const fn acks(&self) -> &Arc<AckCounter> {
        &self.acks
    }

    pub(crate) fn cancel(&mut self) {
        self.cancelled = true;
        self.acks.close();
    }

    pub(crate) fn collect_acks(&mut self, mut on_acked: impl FnMut(Entry)) {
        let acked = self.acks.acked();
        while self.first_tag < acked {
            if let Some(Some(entry)) = self.unsettled.pop_front() {
                self.outstanding -= 1;
                on_acked(entry);
            }
            self.first_tag += 1;
        }
        self.next_taken = self.next_taken.max(self.first_tag);
    }

    /// Requests a refill after a quarter of the prefetch. Returns `false` if that is acknowledged already.
    pub(crate) fn request_refill(&self) -> bool {
        self.acks.request_refill(self.first_tag + (self.prefetch as u64 / 4).max(1))
    }

    pub(crate) const fn has_credit(&self) -> bool {
        !self.cancelled && self.outstanding < self.prefetch
    }

    pub(crate) const fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns the waker of a waiting stream.
    pub(crate) fn assign(&mut self, entry: Entry, env: &Env) -> Option<Waker> {
        if let Some(timeout) = &mut self.timeout {
            timeout.start(self.first_tag + self.unsettled.len() as u64, env.now());
        }
        self.arrivals.extend(needs_arrival(&entry).then(|| env.now()));
        self.unsettled.push_back(Some(entry));
        self.outstanding += 1;
        self.waker.take()
    }

    /// When the oldest unsettled message exceeds the consumer timeout.
    pub(crate) fn deadline(&mut self) -> Option<Instant> {
        self.timeout.as_mut()?.next_deadline(|tag| {
            let index = tag.checked_sub(self.first_tag);
            index.is_some_and(|index| matches!(self.unsettled.get(index as usize), Some(Some(_))))
        })
    }

    /// Copies messages to the stream, or stores its waker if there are none.
    pub(crate) fn take(&mut self, max: usize, into: &mut VecDeque<Delivered>, waker: &Waker) {
        let from = (self.next_taken - self.first_tag) as usize;
        let entries = self.unsettled.range(from..).take(max).flatten();
        into.extend(entries.map(|entry| Delivered {
            envelope: entry.envelope.clone(),
            attempt: entry.attempts,
            failures: entry.failures,
            first_failed: entry.first_failed,
            arrival: needs_arrival(entry).then(|| self.arrivals.pop_front()).flatten(),
        }));
        self.next_taken += into.len() as u64;
        if into.is_empty() && !self.waker.as_ref().is_some_and(|stored| stored.will_wake(waker)) {
            self.waker = Some(waker.clone());
        }
    }

    /// Returns `None` if the message is already settled.
    pub(crate) fn settle(&mut self, tag: u64) -> Option<Entry> {
        let index = usize::try_from(tag.checked_sub(self.first_tag)?).ok()?;
        let entry = self.unsettled.get_mut(index)?.take()?;
        self.outstanding -= 1;
        while let Some(None) = self.unsettled.front() {
            self.unsettled.pop_front();
            self.first_tag += 1;
        }
        self.acks.advance(self.first_tag);
        self.next_taken = self.next_taken.max(self.first_tag);
        Some(entry)
    }

    pub(crate) fn take_unsettled(&mut self, tag: u64) -> Vec<Entry> {
        let from = (tag.saturating_sub(self.first_tag) as usize).min(self.unsettled.len());
        let entries: Vec<_> = self.unsettled.drain(from..).flatten().collect();
        self.outstanding -= entries.len();
        entries
    }

    pub(crate) const fn take_waker(&mut self) -> Option<Waker> {
        self.waker.take()
    }

    pub(crate) const fn is_cancelled(&self) -> bool {
        self.cancelled
    }

    pub(crate) fn unsettled_from(&self, tag: u64) -> usize {
        let from = (tag.saturating_sub(self.first_tag) as usize).min(self.unsettled.len());
        self.unsettled.range(from..).flatten().count()
    }
}
