use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Wake,
    thread::{self, ThreadId},
};

use postrider_core::sync::lock;
use tokio::sync::Notify;

/// The waker of a saga function. It distinguishes wake-ups within a turn from those by other tasks and threads.
#[derive(Default)]
pub(crate) struct SagaWaker {
    /// The thread that runs the current turn.
    turn_thread: Mutex<Option<ThreadId>>,
    is_woken: AtomicBool,
    has_foreign_wait: AtomicBool,
    foreign_wait: Notify,
}

impl SagaWaker {
    /// Starts a turn on this thread, until the guard is dropped.
    pub(crate) fn start_turn(&self) -> impl Drop {
        self.set_turn_thread(Some(thread::current().id()));
        TurnGuard(self)
    }

    fn set_turn_thread(&self, thread: Option<ThreadId>) {
        *lock(&self.turn_thread) = thread;
    }

    /// Whether the current thread runs a turn of this saga.
    pub(super) fn is_in_turn(&self) -> bool {
        let thread = *lock(&self.turn_thread);
        thread == Some(thread::current().id())
    }

    /// Returns whether the function was woken within its turn since the last call.
    pub(crate) fn take_woken(&self) -> bool {
        self.is_woken.swap(false, Relaxed)
    }

    /// Whether another task or thread has woken the function.
    pub(crate) fn has_foreign_wait(&self) -> bool {
        self.has_foreign_wait.load(Relaxed)
    }

    /// Waits until another task or thread wakes the function. Cancellation safe.
    pub(crate) async fn foreign_wait(&self) {
        self.foreign_wait.notified().await;
    }
}

impl Wake for SagaWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_in_turn() {
            self.is_woken.store(true, Relaxed);
        } else {
            self.has_foreign_wait.store(true, Relaxed);
            self.foreign_wait.notify_one();
        }
    }
}

/// Passes wake-ups on. Its reference count shows whether a future has kept it.
pub(crate) struct Relay(pub(crate) Arc<SagaWaker>);

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.0.wake_by_ref();
    }
}

struct TurnGuard<'a>(&'a SagaWaker);

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        self.0.set_turn_thread(None);
    }
}
