use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::{Error, ErrorKind, Result};
use postrider_patterns::{
    Changes, Store,
    store::{
        Backlog, EventQuery, Item, ItemQuery, Lane, OutboxMessage, OutboxQuery, QueuedMessage,
        StoreFeature, StoredEvent, Tenant,
    },
};
use tokio::{sync::watch, task::yield_now};
use uuid::Uuid;

/// The connection of one process to a database, which must be polled.
#[derive(Debug)]
pub(super) struct Client {
    database: Arc<dyn Store>,
    is_cut: AtomicBool,
}

impl Client {
    pub(super) fn new(database: &Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self { database: Arc::clone(database), is_cut: AtomicBool::new(false) })
    }

    pub(super) fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    async fn database(&self) -> Result<&dyn Store> {
        // Lets other processes interleave.
        yield_now().await;
        if self.is_cut.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "connect", "connection refused"));
        }
        Ok(&*self.database)
    }
}

#[async_trait]
impl Store for Client {
    async fn commit(&self, changes: Changes) -> Result<()> {
        self.database().await?.commit(changes).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.database().await?.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.database().await?.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.database().await?.items(query).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.database().await?.count_items(kind).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.database().await?.claim(kind, owner, lease, max).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.database().await?.renew(kind, owner, lease).await
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.database().await?.messages(after, max).await
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.database.subscribe()
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.database.supports(feature)
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        self.database().await?.outbox(query).await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.database().await?.claim_in(kind, lanes, owner, lease, max).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.database().await?.lane(kind, key).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.database().await?.backlog(kind).await
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.database().await?.reassign(from, to).await
    }
}
