//! A store that is polled, as a database is, and counts what it returns.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use postrider_patterns::Store;
use postrider_testkit::hooks::{Call, HookedStore, Hooks};

#[derive(Debug)]
pub(crate) struct Server {
    has_clock: bool,
    work: AtomicUsize,
}

impl Server {
    pub(crate) fn with_clock(inner: &Arc<dyn Store>) -> Arc<HookedStore<Self>> {
        HookedStore::new(inner, Self { has_clock: true, work: AtomicUsize::new(0) })
    }

    pub(crate) fn without_clock(inner: &Arc<dyn Store>) -> Arc<HookedStore<Self>> {
        HookedStore::new(inner, Self { has_clock: false, work: AtomicUsize::new(0) })
    }

    /// Returns the number of operations and of the items that they have read, since the last call.
    pub(crate) fn take_work(&self) -> usize {
        self.work.swap(0, Ordering::Relaxed)
    }
}

impl Hooks for Server {
    async fn after(&self, _: Call<'_>, rows: usize) -> Result<()> {
        self.work.fetch_add(1 + rows, Ordering::Relaxed);
        Ok(())
    }

    fn clock(&self, store: &dyn Store) -> Option<DateTime<Utc>> {
        self.has_clock.then(|| store.timestamp())
    }
}
