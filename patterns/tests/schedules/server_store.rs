//! A store that is polled, as a database is, and counts what it returns.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::Result;
use postrider_patterns::{
    Changes, Store,
    store::{
        Backlog, EventQuery, Item, ItemQuery, Lane, OutboxMessage, OutboxQuery, QueuedMessage,
        StoreFeature, StoredEvent,
    },
};
use tokio::sync::watch;
use uuid::Uuid;

#[derive(Debug)]
pub(crate) struct ServerStore {
    inner: Arc<dyn Store>,
    has_clock: bool,
    work: AtomicUsize,
}

impl ServerStore {
    pub(crate) fn new(inner: &Arc<dyn Store>) -> Self {
        Self { has_clock: true, ..Self::without_clock(inner) }
    }

    pub(crate) fn without_clock(inner: &Arc<dyn Store>) -> Self {
        Self { inner: Arc::clone(inner), has_clock: false, work: AtomicUsize::new(0) }
    }

    /// Returns the number of operations and of the items that they have read, since the last call.
    pub(crate) fn take_work(&self) -> usize {
        self.work.swap(0, Ordering::Relaxed)
    }

    fn count<T>(&self, result: Result<T>, items: impl Fn(&T) -> usize) -> Result<T> {
        self.work.fetch_add(1 + result.as_ref().map_or(0, items), Ordering::Relaxed);
        result
    }
}

#[async_trait]
impl Store for ServerStore {
    async fn commit(&self, changes: Changes) -> Result<()> {
        self.count(self.inner.commit(changes).await, |()| 0)
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.inner.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.inner.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.count(self.inner.items(query).await, Vec::len)
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.count(self.inner.count_items(kind).await, |count| *count as usize)
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.count(self.inner.claim(kind, owner, lease, max).await, Vec::len)
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.count(self.inner.claim_in(kind, lanes, owner, lease, max).await, Vec::len)
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.inner.renew(kind, owner, lease).await
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.inner.messages(after, max).await
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        self.inner.outbox(query).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.inner.lane(kind, key).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.count(self.inner.backlog(kind).await, |lanes| {
            lanes.iter().map(|it| it.count as usize).sum()
        })
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.inner.subscribe()
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.has_clock.then(|| self.inner.timestamp())
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.inner.supports(feature)
    }
}
