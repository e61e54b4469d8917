//! What all readers of one queue share: their turns, and the redrive that is running.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicU64, Ordering},
};

use chrono::{DateTime, Utc};
use tokio_util::sync::CancellationToken;

#[derive(Default)]
pub(super) struct Activity {
    /// Held by each search and repair, which could hide dead letters from each other.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// The number of repairs so far. Each outdates all searches.
    pub(super) repairs: AtomicU64,
    redrives: Mutex<Redrives>,
}

#[derive(Default)]
pub(super) struct Redrives {
    pub(super) running: Weak<Redrive>,
    /// When and how the last one has ended.
    pub(super) last: Option<(DateTime<Utc>, String)>,
}

pub(super) struct Redrive {
    pub(super) total: u64,
    pub(super) stop: CancellationToken,
    taken: AtomicU64,
}

impl Activity {
    pub(super) fn redrives(&self) -> MutexGuard<'_, Redrives> {
        self.redrives.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` while another one runs. It runs until it is dropped.
    pub(super) fn begin(&self, total: u64, stop: CancellationToken) -> Option<Arc<Redrive>> {
        let mut redrives = self.redrives();
        (redrives.running.strong_count() == 0).then(|| {
            let redrive = Arc::new(Redrive { total, stop, taken: AtomicU64::new(0) });
            redrives.running = Arc::downgrade(&redrive);
            redrive
        })
    }
}

impl Redrive {
    /// Counts a selected dead letter. Returns false if it must stay.
    pub(super) fn take(&self) -> bool {
        let goes_on = !self.stop.is_cancelled();
        self.taken.fetch_add(goes_on.into(), Ordering::Relaxed);
        goes_on
    }

    pub(super) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }
}
