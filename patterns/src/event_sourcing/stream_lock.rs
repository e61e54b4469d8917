//! Lets the writers of an entity in one process take turns, because all but one of them would fail with a conflict.
//!
//! The lock only saves work. The version of the stream decides in any case.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use postrider_core::sync::lock;
use tokio::{sync::OwnedMutexGuard, time::timeout};

use crate::store::Store;

/// Writers go on without the lock if one turn takes this long. Otherwise each would add its own timeout during an outage, and
/// a future that is no longer polled would block the entity.
const MAX_TURN: Duration = Duration::from_secs(5);

/// The address of a store, and a stream.
type Key = (usize, String);

/// With the number of writers that hold or await each lock.
static STREAMS: Mutex<BTreeMap<Key, (Arc<Turns>, usize)>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Turns {
    current: Arc<tokio::sync::Mutex<()>>,
    begun: AtomicU64,
}

pub(super) struct StreamLock {
    key: Key,
    guard: Option<OwnedMutexGuard<()>>,
}

impl StreamLock {
    /// Writers get their turns in the order of their arrival. Cancellation safe.
    pub(super) async fn acquire(store: &Arc<dyn Store>, stream: String) -> Self {
        let mut own = Self { key: (crate::store::identity(store), stream), guard: None };
        let turns = {
            let mut streams = lock(&STREAMS);
            let (turns, writers) = streams.entry(own.key.clone()).or_default();
            *writers += 1;
            Arc::clone(turns)
        };
        // Without another writer, it needs no timer of the runtime.
        own.guard = Arc::clone(&turns.current).try_lock_owned().ok();
        if own.guard.is_some() {
            return own;
        }
        let mut locking = pin!(Arc::clone(&turns.current).lock_owned());
        loop {
            let begun = turns.begun.load(Ordering::Relaxed);
            own.guard = timeout(MAX_TURN, &mut locking).await.ok();
            if own.guard.is_some() {
                turns.begun.fetch_add(1, Ordering::Relaxed);
                return own;
            } else if turns.begun.load(Ordering::Relaxed) == begun {
                return own;
            }
        }
    }
}

impl Drop for StreamLock {
    fn drop(&mut self) {
        let mut streams = lock(&STREAMS);
        let Some((_, writers)) = streams.get_mut(&self.key) else { return };
        *writers -= 1;
        if *writers == 0 {
            streams.remove(&self.key);
        }
    }
}
