//! A store that leaves work half done, as a killed instance does.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider::{
    Changes, Error, ErrorKind, Result, Store,
    store::{Backlog, EventQuery, Item, ItemQuery, Lane, OutboxMessage, StoreFeature, StoredEvent},
};
use tokio::sync::watch;
use uuid::Uuid;

pub(crate) const MAIL: &str = "postrider.saga_mail";

/// Hides the mail of sagas from their instance, and refuses to delete rows of views.
#[derive(Debug)]
pub(crate) struct Stalled(Arc<dyn Store>);

impl Stalled {
    pub(crate) fn around(store: &Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(Self(Arc::clone(store)))
    }
}

#[async_trait::async_trait]
impl Store for Stalled {
    async fn commit(&self, changes: Changes) -> Result<()> {
        if changes.items.iter().any(|it| it.kind.starts_with("view/") && it.data.is_none()) {
            return Err(Error::new(ErrorKind::Unavailable, "commit", "the store has stalled"));
        }
        self.0.commit(changes).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        if kind == MAIL { Ok(Vec::new()) } else { self.0.claim(kind, owner, lease, max).await }
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.0.claim_in(kind, lanes, owner, lease, max).await
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.0.messages(after, max).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.0.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.0.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.0.items(query).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.0.count_items(kind).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.0.renew(kind, owner, lease).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.0.lane(kind, key).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.0.backlog(kind).await
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.0.clock()
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.0.supports(feature)
    }
}
