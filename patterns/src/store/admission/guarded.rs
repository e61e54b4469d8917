//! The store of a client, which checks the client's tenant and broker before each operation.

use std::{any::Any, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result, Transport, recording::DatabaseId};
use uuid::Uuid;

use super::{Applicant, Use};
use crate::store::{
    Backlog, Changes, EventQuery, Indexed, Item, ItemQuery, ItemSearch, Lane, OutboxQuery, Outlook,
    OutlookQuery, QueuedMessage, Store, StoredEvent, Tenant, Topics, WakeUps,
};

/// For the crate `postrider`.
#[derive(Debug)]
pub struct GuardedStore {
    inner: Arc<dyn Store>,
    /// An error for a broker that no store admits.
    applicant: Result<Arc<Applicant>>,
}

impl GuardedStore {
    /// Returns the store itself if it needs no check. `is_own_database` is whether the broker is in the database of the store.
    pub fn around(
        store: &Arc<dyn Store>,
        transport: &Arc<dyn Transport>,
        is_own_database: bool,
    ) -> Arc<dyn Store> {
        if store.guard().is_some_and(|guard| guard.applicant().is_ok_and(|it| it.is_for(transport)))
        {
            return Arc::clone(store);
        }
        let inner = Arc::clone(store.guard().map_or(store, Self::inner));
        match Applicant::new(&inner, transport, is_own_database).transpose() {
            Some(applicant) => Arc::new(Self { inner, applicant }),
            None => inner,
        }
    }

    /// Checks a store from [`around`](Self::around) now. Without `may_write`, it does not enter a first tenant or broker.
    ///
    /// # Errors
    ///
    /// The refusal, and the errors of the store.
    pub async fn check_now(store: &dyn Store, may_write: bool) -> Result<()> {
        let Some(guard) = store.guard() else { return Ok(()) };
        guard.check(if may_write { Use::Write } else { Use::Read }).await
    }

    /// Fails while such a message of the outbox must wait for an operator. Returns false if that is unknown.
    pub(crate) async fn check_message(store: &dyn Store, is_event: bool) -> Result<bool> {
        let Some(guard) = store.guard() else { return Ok(true) };
        guard.applicant()?.check_message(is_event).await
    }

    /// Whether [`check_message`](Self::check_message) would pass an event without asking the broker.
    pub(crate) fn passes_events_now(store: &dyn Store) -> bool {
        store.guard().is_none_or(|guard| guard.applicant().is_ok_and(|it| it.passes_events_now()))
    }

    /// Reads the outbox for a relay, and fails if another broker has taken the place of its own.
    pub(crate) async fn messages_to_publish(
        store: &dyn Store,
        query: &OutboxQuery,
    ) -> Result<Vec<QueuedMessage>> {
        let messages = store.outbox(query).await?;
        if let Some(guard) = store.guard().filter(|_| !messages.is_empty()) {
            Box::pin(guard.applicant()?.check_in_place()).await?;
        }
        Ok(messages)
    }

    pub(in crate::store) const fn inner(&self) -> &Arc<dyn Store> {
        &self.inner
    }

    pub(super) fn applicant(&self) -> Result<&Arc<Applicant>> {
        self.applicant.as_ref().map_err(Clone::clone)
    }

    async fn check(&self, usage: Use) -> Result<()> {
        self.applicant()?.check(usage).await
    }
}

#[async_trait]
impl Store for GuardedStore {
    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.check(Use::Read).await?;
        self.inner.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.check(Use::Read).await?;
        self.inner.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.check(Use::Read).await?;
        self.inner.items(query).await
    }

    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>> {
        self.check(Use::Read).await?;
        self.inner.item(kind, key).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.check(Use::Read).await?;
        self.inner.count_items(kind).await
    }

    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>> {
        self.check(Use::Read).await?;
        self.inner.outlook(queries).await
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        self.check(Use::Read).await?;
        self.inner.outbox(query).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.check(Use::Read).await?;
        self.inner.lane(kind, key).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.check(Use::Read).await?;
        self.inner.backlog(kind).await
    }

    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>> {
        self.check(Use::Read).await?;
        self.inner.backlog_up_to(kind, max).await
    }

    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>> {
        self.check(Use::Read).await?;
        self.inner.search(search).await
    }

    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>> {
        self.check(Use::Read).await?;
        self.inner.count_range(search).await
    }

    async fn commit(&self, changes: Changes) -> Result<()> {
        self.check(Use::Write).await?;
        self.inner.commit(changes).await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.check(Use::Write).await?;
        self.inner.claim_in(kind, lanes, owner, lease, max).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.check(Use::Write).await?;
        self.inner.renew(kind, owner, lease).await
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.check(Use::Write).await?;
        self.inner.reassign(from, to).await
    }

    fn subscribe(&self, topics: Topics) -> WakeUps {
        self.inner.subscribe(topics)
    }

    fn poll_interval(&self, kind: &str) -> Duration {
        self.inner.poll_interval(kind)
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.inner.clock()
    }

    fn env(&self) -> Env {
        self.inner.env()
    }

    fn timestamp(&self) -> DateTime<Utc> {
        self.inner.timestamp()
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        self.inner.last_disk_full()
    }

    fn obstacle(&self) -> Option<String> {
        self.inner.obstacle()
    }

    fn refusal_timeout(&self) -> Option<Duration> {
        self.inner.refusal_timeout()
    }

    fn stalled_for(&self, recovery: Duration) -> Duration {
        self.inner.stalled_for(recovery)
    }

    fn backend(&self) -> Option<&dyn Any> {
        self.inner.backend()
    }

    fn database_id(&self) -> Option<DatabaseId> {
        self.inner.database_id()
    }

    fn guard(&self) -> Option<&GuardedStore> {
        Some(self)
    }
}
