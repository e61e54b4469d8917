use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use tokio::{sync::Notify, time::Instant};

use crate::queue::Queue;

#[derive(Debug)]
struct Tick {
    at: Instant,
    queue_number: u64,
    queue: Weak<Queue>,
}

impl PartialEq for Tick {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Tick {}

impl PartialOrd for Tick {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Tick {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.queue_number).cmp(&(other.at, other.queue_number))
    }
}

/// Scheduled ticks of all queues.
///
/// Each connection runs a task for them, so that the broker needs no runtime. Ticking a queue twice
/// is harmless.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    ticks: Mutex<BinaryHeap<Reverse<Tick>>>,
    earlier: Notify,
}

impl Timer {
    fn ticks(&self) -> MutexGuard<'_, BinaryHeap<Reverse<Tick>>> {
        self.ticks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn schedule(&self, at: Instant, queue: &Arc<Queue>) {
        let mut ticks = self.ticks();
        let is_first = ticks.peek().is_none_or(|Reverse(first)| at < first.at);
        ticks.push(Reverse(Tick { at, queue_number: queue.number, queue: Arc::downgrade(queue) }));
        drop(ticks);
        if is_first {
            self.earlier.notify_waiters();
        }
    }

    /// Waits until the next tick is due. Cancellation safe.
    pub(crate) async fn next_due(&self) {
        loop {
            let earlier = self.earlier.notified();
            let next = self.ticks().peek().map(|Reverse(first)| first.at);
            match next {
                None => earlier.await,
                Some(at) => {
                    tokio::select! {
                        biased;
                        () = tokio::time::sleep_until(at) => return,
                        () = earlier => {}
                    }
                }
            }
        }
    }

    pub(crate) fn take_due(&self, now: Instant) -> Vec<Weak<Queue>> {
        let mut ticks = self.ticks();
        let mut due = Vec::new();
        while ticks.peek().is_some_and(|Reverse(first)| first.at <= now) {
            due.extend(ticks.pop().map(|Reverse(tick)| tick.queue));
        }
        due
    }
}
