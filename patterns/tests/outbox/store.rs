use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use postrider_core::{Error, ErrorKind, Result};
use postrider_patterns::store::{OutboxQuery, QueuedMessage, Store};
use postrider_patterns::store::{Subscribers, Topics, WakeUps};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};

/// A store that can be unreachable, and has transactions of different durations.
#[derive(Debug)]
pub(crate) struct RemoteStore {
    store: Mutex<Arc<dyn Store>>,
    is_reachable: AtomicBool,
    is_writable: AtomicBool,
    messages_read: AtomicU64,
    /// The ID of a message in a transaction that takes longer than later ones.
    uncommitted: AtomicU64,
    /// The ID of a message that cannot be decoded.
    damaged: AtomicU64,
    has_wake_ups: bool,
}

impl RemoteStore {
    /// Creates a store that does not notify of commits, as if they came from another process.
    pub(crate) fn new(store: &Arc<dyn Store>) -> Arc<HookedStore<Self>> {
        Self::with(store, false)
    }

    pub(crate) fn with_notifications(store: &Arc<dyn Store>) -> Arc<HookedStore<Self>> {
        Self::with(store, true)
    }

    fn with(store: &Arc<dyn Store>, has_wake_ups: bool) -> Arc<HookedStore<Self>> {
        HookedStore::new(
            store,
            Self {
                store: Mutex::new(Arc::clone(store)),
                is_writable: AtomicBool::new(true),
                messages_read: AtomicU64::new(0),
                is_reachable: AtomicBool::new(true),
                uncommitted: AtomicU64::new(0),
                damaged: AtomicU64::new(0),
                has_wake_ups,
            },
        )
    }

    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        self.is_reachable.store(is_reachable, Ordering::Relaxed);
    }

    pub(crate) fn set_uncommitted(&self, id: u64) {
        self.uncommitted.store(id, Ordering::Relaxed);
    }

    pub(crate) fn set_damaged(&self, id: u64) {
        self.damaged.store(id, Ordering::Relaxed);
    }

    pub(crate) fn set_writable(&self, is_writable: bool) {
        self.is_writable.store(is_writable, Ordering::Relaxed);
    }

    /// Fails over to another database.
    pub(crate) fn replace(&self, store: &Arc<dyn Store>) {
        *self.store.lock().unwrap() = Arc::clone(store);
    }

    pub(crate) fn messages_read(&self) -> u64 {
        self.messages_read.load(Ordering::Relaxed)
    }
}

impl Hooks for RemoteStore {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        if call.method == "commit" && !self.is_writable.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "commit", "the database is read-only"));
        }
        if !self.is_reachable.load(Ordering::Relaxed) {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "connect",
                "no connection to the database",
            ));
        }
        Ok(())
    }

    fn replacement(&self) -> Option<Arc<dyn Store>> {
        Some(Arc::clone(&self.store.lock().unwrap()))
    }

    async fn outbox(
        &self,
        store: Arc<dyn Store>,
        query: &OutboxQuery,
    ) -> Result<Vec<QueuedMessage>> {
        let mut messages = store.outbox(query).await?;
        messages.retain(|queued| queued.message.id != self.uncommitted.load(Ordering::Relaxed));
        let damaged = self.damaged.load(Ordering::Relaxed);
        for queued in messages.iter_mut().filter(|queued| queued.message.id == damaged) {
            queued.message.data = Bytes::from_static(&[0xc1]);
        }
        self.messages_read.fetch_add(messages.len() as u64, Ordering::Relaxed);
        Ok(messages)
    }

    fn subscribe(&self, store: &dyn Store, topics: Topics) -> WakeUps {
        if self.has_wake_ups {
            store.subscribe(topics)
        } else {
            Subscribers::default().subscribe(topics)
        }
    }
}
