//! Wakes the subscriptions of a session, and collects the queues to announce to other sessions.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use postrider_core::sync::lock;
use tokio::sync::Notify;

/// The news for one subscription.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    consumer: i64,
    pub(crate) changed: Notify,
    pub(crate) has_messages: AtomicBool,
    pub(crate) is_deleted: AtomicBool,
}

/// The queues with new messages.
#[derive(Debug, Default)]
pub(crate) struct Unannounced {
    pub(crate) to_others: BTreeSet<i64>,
    /// The subscriptions of this session have not been woken either.
    pub(crate) to_all: BTreeSet<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Signals {
    by_queue: Mutex<BTreeMap<i64, Vec<Weak<Signal>>>>,
    unannounced: Mutex<Unannounced>,
    pub(crate) published: Notify,
}

impl Signals {
    pub(crate) fn watch(&self, queue: i64, consumer: i64) -> Arc<Signal> {
        let signal = Arc::new(Signal { consumer, has_messages: true.into(), ..Signal::default() });
        lock(&self.by_queue).entry(queue).or_default().push(Arc::downgrade(&signal));
        signal
    }

    /// The queues with subscriptions, in ascending order.
    pub(crate) fn watched(&self) -> Vec<i64> {
        let mut by_queue = lock(&self.by_queue);
        by_queue.retain(|_, signals| {
            signals.retain(|signal| signal.strong_count() > 0);
            !signals.is_empty()
        });
        by_queue.keys().copied().collect()
    }

    /// Handles a notification. The function `wake` describes its payload.
    pub(crate) fn receive(&self, payload: &str) {
        let (news, chosen) = payload.split_once(':').unwrap_or((payload, ""));
        if let (Ok(news), false) = (news.parse(), news.starts_with('+')) {
            let chosen: Vec<i64> = chosen.split(',').flat_map(str::parse).collect();
            self.raise_for(news, |consumer| chosen.is_empty() || chosen.contains(&consumer));
        }
    }

    /// `news` is the ID of a queue with messages, or the negative of that of a deleted one.
    pub(crate) fn raise(&self, news: i64) {
        self.raise_for(news, |_| true);
    }

    fn raise_for(&self, news: i64, is_chosen: impl Fn(i64) -> bool) {
        let mut by_queue = lock(&self.by_queue);
        let Some(signals) = by_queue.get_mut(&news.saturating_abs()) else { return };
        // The first one to be woken gets a single message.
        signals.rotate_left(1);
        for signal in signals.iter().filter_map(Weak::upgrade).filter(|it| is_chosen(it.consumer)) {
            let flag = if news < 0 { &signal.is_deleted } else { &signal.has_messages };
            flag.store(true, Ordering::Release);
            signal.changed.notify_one();
        }
    }

    /// If the server `can_choose` among three or more subscriptions, that is worth waiting for its notification.
    pub(crate) fn note_published(&self, queue: i64, can_choose: bool) {
        if can_choose && lock(&self.by_queue).get(&queue).is_some_and(|signals| signals.len() > 2) {
            lock(&self.unannounced).to_all.insert(queue);
        } else {
            self.raise(queue);
            lock(&self.unannounced).to_others.insert(queue);
        }
        self.published.notify_one();
    }

    pub(crate) fn take_unannounced(&self) -> Unannounced {
        mem::take(&mut *lock(&self.unannounced))
    }
}
