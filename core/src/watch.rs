//! The watch channel of Tokio, with receivers that wake in the order in which they began to wait.
//!
//! Tokio wakes them in a random order, so that a simulation would not repeat. Use this one if several tasks can wait.

use std::sync::Arc;

use tokio::sync::{
    Notify,
    watch::{self, Ref, error::RecvError},
};

/// As [`watch::channel`].
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// As [`watch::Sender`].
#[derive(Debug, Default)]
pub struct Sender<T> {
    // Dropped first, so that the receivers find the channel closed.
    inner: watch::Sender<T>,
    wake: WakeOnDrop,
}

#[derive(Debug, Clone, Default)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    /// As [`watch::Sender::new`].
    pub fn new(value: T) -> Self {
        Self { inner: watch::Sender::new(value), wake: WakeOnDrop::default() }
    }

    /// As [`watch::Sender::subscribe`].
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { inner: self.inner.subscribe(), changed: Arc::clone(&self.wake.0) }
    }

    /// As [`watch::Sender::borrow`].
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    /// As [`watch::Sender::receiver_count`].
    #[must_use]
    pub fn receiver_count(&self) -> usize {
        self.inner.receiver_count()
    }

    /// As [`watch::Sender::closed`].
    pub async fn closed(&self) {
        self.inner.closed().await;
    }

    /// As [`watch::Sender::send_replace`].
    pub fn send_replace(&self, value: T) -> T {
        let previous = self.inner.send_replace(value);
        self.wake.0.notify_waiters();
        previous
    }

    /// As [`watch::Sender::send_modify`].
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.inner.send_modify(modify);
        self.wake.0.notify_waiters();
    }

    /// As [`watch::Sender::send_if_modified`].
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.inner.send_if_modified(modify);
        if is_modified {
            self.wake.0.notify_waiters();
        }
        is_modified
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), wake: self.wake.clone() }
    }
}

/// As [`watch::Receiver`].
#[derive(Debug)]
pub struct Receiver<T> {
    inner: watch::Receiver<T>,
    changed: Arc<Notify>,
}

impl<T> Receiver<T> {
    /// As [`watch::Receiver::borrow`].
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    /// As [`watch::Receiver::borrow_and_update`].
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.inner.borrow_and_update()
    }

    /// As [`watch::Receiver::mark_changed`].
    pub fn mark_changed(&mut self) {
        self.inner.mark_changed();
    }

    /// As [`watch::Receiver::has_changed`].
    ///
    /// # Errors
    ///
    /// If all senders are dropped.
    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.inner.has_changed()
    }

    /// As [`watch::Receiver::changed`].
    ///
    /// # Errors
    ///
    /// If all senders are dropped, and the last value was seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.until(|inner| inner.has_changed().unwrap_or(true)).await;
        self.inner.changed().await
    }

    /// As [`watch::Receiver::wait_for`], but `condition` can see a value twice.
    ///
    /// # Errors
    ///
    /// If all senders are dropped, and the last value does not meet the condition.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, RecvError> {
        self.until(|inner| inner.has_changed().is_err() || condition(&inner.borrow())).await;
        self.inner.wait_for(condition).await
    }

    async fn until(&self, mut is_ready: impl FnMut(&watch::Receiver<T>) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_ready(&self.inner) {
                return;
            }
            changed.await;
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), changed: Arc::clone(&self.changed) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn wakes_receivers_in_order_at_a_change_and_at_the_end() {
        for is_dropped in [false, true] {
            let (sender, mut tasks) = (Sender::new(0), JoinSet::new());
            for number in 0..32 {
                let mut receiver = sender.subscribe();
                tasks
                    .spawn(async move { (number, receiver.wait_for(|it| *it == 1).await.is_ok()) });
            }
            yield_now().await;
            if !is_dropped {
                sender.send_replace(1);
            }
            drop(sender);
            let expected: Vec<_> = (0..32).map(|number| (number, !is_dropped)).collect();
            assert_eq!(tasks.join_all().await, expected);
        }
    }
}
