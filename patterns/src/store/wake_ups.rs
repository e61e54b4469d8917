//! Wakes the work that waits for a commit. A wake-up carries no data, so a lost one only delays that work until the next poll.

use std::{
    ops::{BitOr, BitOrAssign},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, sync::lock};
use tokio::{sync::Notify, time::Instant};

use super::{Changes, event::category_of, kinds};

// Processes exchange the numbers of the topics, so add new kinds at the end.
/// The due items of each of these kinds have a topic of their own.
const WORK: [&str; 6] = [
    kinds::OUTBOX,
    kinds::SAGA,
    kinds::SAGA_MAIL,
    kinds::LINE_CHECK,
    kinds::TASK_MERGE,
    kinds::LIMIT_LINE,
];
const OTHER_WORK: usize = 9;
/// A caller can wait for changes of the items of these kinds.
const AWAITED: [&str; 7] = [
    kinds::TASK,
    kinds::SAGA,
    kinds::FINISHED_SAGA,
    kinds::SAGA_RECEIPT,
    kinds::PROJECTION,
    kinds::PROJECTION_DEFINITION,
    kinds::LAST_REBUILD,
];
const FIRST_AWAITED: usize = 10;
/// The categories of events share the topics from this one on.
const FIRST_CATEGORY: usize = 20;

/// A set of things that commits may have changed. It can name more than has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Topics(u64);

impl Topics {
    /// Everything, as after a gap in the wake-ups.
    pub const ALL: Self = Self(u64::MAX);
    /// New messages, and due items of any kind.
    pub const WORK: Self = Self((1 << FIRST_AWAITED) - 1);
    /// An owned item that a client has changed.
    pub(crate) const OWNED: Self = Self(1 << (FIRST_CATEGORY - 1));
    /// New events of any category.
    pub const EVENTS: Self = Self(u64::MAX << FIRST_CATEGORY);

    /// Returns the topics of a commit at the time `now`.
    #[must_use]
    pub fn of(changes: &Changes, now: DateTime<Utc>) -> Self {
        let mut topics = Self::default();
        if !changes.messages.is_empty() {
            topics |= Self::work(kinds::OUTBOX);
        }
        for event in &changes.events {
            topics |= Self::events(category_of(&event.stream));
        }
        for item in &changes.items {
            topics |= Self::items(&item.kind);
            if item.wakes_owner {
                topics |= Self::OWNED;
            }
            if item.owner.is_none() && item.due.is_some_and(|due| due <= now) {
                topics |= Self::work(&item.kind);
            }
        }
        topics
    }

    /// Items of this kind that are due and have no owner, or messages if it is `outbox`.
    #[must_use]
    pub fn work(kind: &str) -> Self {
        Self(1 << WORK.iter().position(|known| *known == kind).unwrap_or(OTHER_WORK))
    }

    /// Any change of an item. It is empty for the kinds that nothing awaits.
    pub(crate) fn items(kind: &str) -> Self {
        let place = AWAITED.iter().position(|known| *known == kind);
        Self(place.map_or(0, |place| 1 << (FIRST_AWAITED + place)))
    }

    pub(crate) fn events(category: &str) -> Self {
        let add = |hash: u32, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        let hash = category.bytes().fold(0, add) as usize;
        Self(1 << (FIRST_CATEGORY + hash % (64 - FIRST_CATEGORY)))
    }

    /// Returns the form in which a store sends the topics to other processes: a bit for each.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// The reverse of [`to_bits`](Self::to_bits).
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) const fn meets(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for Topics {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for Topics {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

/// The sending side of [`WakeUps`], for implementations of a store.
#[derive(Debug, Default)]
pub struct Subscribers(Mutex<Vec<Weak<Inbox>>>);

#[derive(Debug)]
struct Inbox {
    wanted: Topics,
    pending: AtomicU64,
    arrived: Notify,
}

impl Subscribers {
    /// Returns a receiver of the later wake-ups about these topics.
    pub fn subscribe(&self, topics: Topics) -> WakeUps {
        let inbox = Arc::new(Inbox { wanted: topics, pending: 0.into(), arrived: Notify::new() });
        let mut inboxes = lock(&self.0);
        inboxes.retain(|inbox| inbox.strong_count() > 0);
        inboxes.push(Arc::downgrade(&inbox));
        WakeUps(inbox)
    }

    /// Wakes the subscribers of any of these topics.
    pub fn wake(&self, topics: Topics) {
        if topics.is_empty() {
            return;
        }
        for inbox in lock(&self.0).iter().filter_map(Weak::upgrade) {
            let news = topics.0 & inbox.wanted.0;
            if news != 0 && inbox.pending.fetch_or(news, SeqCst) == 0 {
                inbox.arrived.notify_one();
            }
        }
    }
}

/// Receives the wake-ups of a [`Store`](super::Store). Those that arrive between two calls are merged.
#[derive(Debug)]
pub struct WakeUps(Arc<Inbox>);

impl WakeUps {
    /// Waits for a wake-up, and returns its topics. It never returns after the store is dropped. Cancellation safe.
    pub async fn next(&mut self) -> Topics {
        loop {
            match self.take() {
                Topics(0) => self.0.arrived.notified().await,
                topics => return topics,
            }
        }
    }

    /// Returns the topics that have arrived since the last call, without waiting.
    pub fn take(&mut self) -> Topics {
        Topics(self.0.pending.swap(0, SeqCst))
    }
}

/// Lets a few actions follow each other at once, and spaces them out under a steady load.
#[derive(Debug, Default)]
pub struct Pace {
    busy_until: Option<Instant>,
}

impl Pace {
    /// The time between two wake-ups that a busy process sends.
    pub const WAKE_UPS: Duration = Duration::from_millis(25);
    const BURST: u32 = 10;

    /// Counts an action, and returns how long it should wait so that actions are `interval` apart in the long run.
    pub fn delay(&mut self, interval: Duration) -> Duration {
        let now = Env::system().now();
        let credit = interval * Self::BURST;
        let start = self.busy_until.unwrap_or(now).clamp(now, now + credit + interval);
        self.busy_until = Some(start + interval);
        (start - now).saturating_sub(credit)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_at_once_and_a_steady_load_is_spaced_out() {
        let mut pace = Pace::default();
        for _ in 0..2 {
            let mut delays = Vec::new();
            for _ in 0..14 {
                let delay = pace.delay(Pace::WAKE_UPS);
                delays.push(delay.as_millis());
                sleep(delay).await;
            }
            assert_eq!(delays, [[0; 11].as_slice(), &[25; 3]].concat());
            sleep(Duration::from_secs(1)).await;
        }
    }
}
