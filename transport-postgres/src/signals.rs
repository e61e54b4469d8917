//! Wakes the subscriptions of a session, and collects the queues to announce to other sessions.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::Notify;

use crate::lock::lock;

/// The news for one subscription.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    pub(crate) changed: Notify,
    pub(crate) has_messages: AtomicBool,
    pub(crate) is_deleted: AtomicBool,
}

#[derive(Debug, Default)]
pub(crate) struct Signals {
    by_queue: Mutex<HashMap<i64, Vec<Weak<Signal>>>>,
    unannounced: Mutex<BTreeSet<i64>>,
    pub(crate) published: Notify,
}

impl Signals {
    pub(crate) fn watch(&self, queue: i64) -> Arc<Signal> {
        let signal = Arc::new(Signal { has_messages: true.into(), ..Signal::default() });
        lock(&self.by_queue).entry(queue).or_default().push(Arc::downgrade(&signal));
        signal
    }

    /// The queues with subscriptions.
    pub(crate) fn watched(&self) -> Vec<i64> {
        let mut by_queue = lock(&self.by_queue);
        by_queue.retain(|_, signals| {
            signals.retain(|signal| signal.strong_count() > 0);
            !signals.is_empty()
        });
        by_queue.keys().copied().collect()
    }

    /// `news` is the ID of a queue with messages, or the negative of that of a deleted one.
    pub(crate) fn raise(&self, news: i64) {
        let mut by_queue = lock(&self.by_queue);
        let Some(signals) = by_queue.get_mut(&news.saturating_abs()) else { return };
        // The first one to be woken gets a single message.
        signals.rotate_left(1);
        for signal in signals.iter().filter_map(Weak::upgrade) {
            let flag = if news < 0 { &signal.is_deleted } else { &signal.has_messages };
            flag.store(true, Ordering::Release);
            signal.changed.notify_one();
        }
    }

    pub(crate) fn note_published(&self, queue: i64) {
        self.raise(queue);
        lock(&self.unannounced).insert(queue);
        self.published.notify_one();
    }

    pub(crate) fn take_unannounced(&self) -> Vec<i64> {
        mem::take(&mut *lock(&self.unannounced)).into_iter().collect()
    }
}
