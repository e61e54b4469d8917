use std::sync::Arc;

use postrider_core::watch;

/// A queue that is paused because a dead letter cannot be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PausedQueue {
    pub(crate) queue: Arc<str>,
    pub(crate) dead_letter_queue: String,
    pub(crate) reason: String,
}

/// The paused queues of a consume loop, with one entry for each dead letter that waits to be
/// stored.
#[derive(Debug, Clone, Default)]
pub(crate) struct PausedQueues(Arc<watch::Sender<Vec<Arc<PausedQueue>>>>);

impl PausedQueues {
    /// Pauses a queue until the guard is dropped.
    pub(crate) fn pause(&self, paused: PausedQueue) -> PauseGuard {
        let paused = Arc::new(paused);
        self.0.send_modify(|all| all.push(Arc::clone(&paused)));
        PauseGuard { all: self.clone(), paused }
    }

    pub(crate) fn first(&self) -> Option<Arc<PausedQueue>> {
        self.0.borrow().first().cloned()
    }

    /// Waits until no queue is paused. Cancellation safe.
    pub(crate) async fn all_resumed(&self) {
        self.wait_until(Vec::is_empty).await;
    }

    /// Waits until `queue` is not paused. Cancellation safe.
    pub(crate) async fn resumed(&self, queue: &str) {
        self.wait_until(|all| all.iter().all(|paused| &*paused.queue != queue)).await;
    }

    async fn wait_until(&self, condition: impl Fn(&Vec<Arc<PausedQueue>>) -> bool) {
        if !condition(&self.0.borrow()) {
            let mut receiver = self.0.subscribe();
            // This cannot fail, because `self` has a sender.
            let _paused = receiver.wait_for(condition).await;
        }
    }
}

#[derive(Debug)]
pub(crate) struct PauseGuard {
    all: PausedQueues,
    paused: Arc<PausedQueue>,
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        self.all.0.send_modify(|all| all.retain(|paused| !Arc::ptr_eq(paused, &self.paused)));
    }
}
