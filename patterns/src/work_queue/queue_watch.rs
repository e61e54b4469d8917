//! Finds out when a queue is empty. A task that arrives later was submitted later, whatever the clock of its submitter says.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{Transport, sync::lock};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::DropGuard;

use crate::background;

const LOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// For this time, a queue that had tasks is not asked again.
const BACKLOG_TIME: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct QueueWatch {
    transport: Arc<dyn Transport>,
    next_look: Mutex<Instant>,
    backlog: Arc<Mutex<Backlog>>,
    watching: Mutex<Option<DropGuard>>,
}

#[derive(Debug, Default)]
struct Backlog {
    /// When a task has last succeeded during the current one.
    last_success: Option<Instant>,
    /// When the previous one has ended.
    end: Option<Instant>,
}

impl QueueWatch {
    pub(super) fn new(transport: &Arc<dyn Transport>) -> Self {
        let (next_look, (backlog, watching)) =
            (Mutex::new(transport.env().now()), Default::default());
        Self { transport: Arc::clone(transport), next_look, backlog, watching }
    }

    /// Call it when a unique task has succeeded. Returns whether the queue is known to be empty, and otherwise watches for that.
    pub(super) async fn note_success(&self, queue: &Arc<str>) -> bool {
        let env = self.transport.env();
        if env.now() >= *lock(&self.next_look) {
            if is_empty(&*self.transport, queue).await == Some(true) {
                return true;
            }
            *lock(&self.next_look) = env.deadline(BACKLOG_TIME);
        }
        if lock(&self.backlog).last_success.replace(env.now()).is_none() {
            let watching =
                watch(Arc::clone(&self.transport), Arc::clone(queue), Arc::clone(&self.backlog));
            *lock(&self.watching) = Some(background::spawn(watching));
        }
        false
    }

    /// Returns when the last watched backlog has ended.
    pub(super) fn backlog_end(&self) -> Option<Instant> {
        lock(&self.backlog).end
    }
}

async fn is_empty(transport: &dyn Transport, queue: &str) -> Option<bool> {
    let info = timeout(LOOK_TIMEOUT, transport.queue_info(queue)).await;
    Some(info.ok()?.ok()??.ready == 0)
}

async fn watch(transport: Arc<dyn Transport>, queue: Arc<str>, backlog: Arc<Mutex<Backlog>>) {
    let env = transport.env();
    loop {
        // Longer after a quiet time, because a queue can be paused for days.
        let quiet = lock(&backlog).last_success.map_or(Duration::ZERO, |time| env.now() - time);
        sleep(BACKLOG_TIME.max(quiet / 10)).await;
        if is_empty(&*transport, &queue).await == Some(true) {
            *lock(&backlog) = Backlog { last_success: None, end: Some(env.now()) };
            return;
        }
    }
}
