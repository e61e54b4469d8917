//! A store that leaves work half done, as a killed instance does.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider::{
    Changes, Result, Store,
    store::{Backlog, EventQuery, Item, ItemQuery, Lane, OutboxMessage, StoreFeature, StoredEvent},
};
use tokio::sync::watch;
use uuid::Uuid;

pub(super) const MAIL: &str = "postrider.saga_mail";

/// Hides the outbox, and the mail of sagas.
#[derive(Debug)]
pub(super) struct Stalled {
    pub(super) store: Arc<dyn Store>,
    /// Mail with this text is delivered. The other mail is then claimed, and stays leased.
    pub(super) exception: Option<&'static str>,
}

#[async_trait::async_trait]
impl Store for Stalled {
    async fn messages(&self, _: u64, _: usize) -> Result<Vec<OutboxMessage>> {
        Ok(Vec::new())
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        if kind != MAIL {
            return self.store.claim(kind, owner, lease, max).await;
        }
        let Some(text) = self.exception else { return Ok(Vec::new()) };
        let mut mail = self.store.claim(kind, owner, lease, max).await?;
        mail.retain(|item| String::from_utf8_lossy(&item.data).contains(text));
        Ok(mail)
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.store.claim_in(kind, lanes, owner, lease, max).await
    }

    async fn commit(&self, changes: Changes) -> Result<()> {
        self.store.commit(changes).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.store.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.store.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.store.items(query).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.store.count_items(kind).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.store.renew(kind, owner, lease).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.store.lane(kind, key).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.store.backlog(kind).await
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.store.subscribe()
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.store.clock()
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.store.supports(feature)
    }
}
