//! The store of a client, which checks the client's tenant and broker at its first use, and again while it writes.

use std::{
    any::Any,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Result, Transport, recording::DatabaseId, sync::lock};
use tokio::{sync::watch, time::Instant};
use uuid::Uuid;

use super::{Applicant, OWN_DATABASE, Use};

use crate::store::{
    Backlog, Changes, EventQuery, Item, ItemQuery, ItemSearch, Lane, OutboxMessage, OutboxQuery,
    Outlook, OutlookQuery, QueuedMessage, SagaGroup, Store, StoreFeature, StoredEvent, Tenant,
};

/// How long a program can still write after an operator has replaced its tenant or broker. It is shorter than the interval of presences,
/// so that each of those renews the check.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// For the crate `postrider`.
#[derive(Debug)]
pub struct GuardedStore {
    inner: Arc<dyn Store>,
    /// An error for a broker that no store admits.
    applicant: Result<Applicant>,
    /// The highest [`Use`] that was checked completely, or zero.
    admitted: AtomicU8,
    checked_at: Mutex<Option<Instant>>,
}

impl GuardedStore {
    /// Returns the store itself if it needs no check. `is_own_database` is whether the broker is in the database of the store.
    pub fn around(
        store: &Arc<dyn Store>,
        transport: &Arc<dyn Transport>,
        is_own_database: bool,
    ) -> Arc<dyn Store> {
        if store.guard().is_some_and(|it| it.is_for(transport)) {
            return Arc::clone(store);
        }
        let inner = Arc::clone(store.guard().map_or(store, Self::inner));
        let Some(mut applicant) = Applicant::new(&inner, transport).transpose() else {
            return inner;
        };
        if let Some(applicant) = applicant.as_mut().ok().filter(|_| is_own_database) {
            OWN_DATABASE.clone_into(&mut applicant.address);
        }
        Arc::new(Self {
            inner,
            applicant,
            admitted: AtomicU8::new(0),
            checked_at: Mutex::default(),
        })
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

    pub(in crate::store) const fn inner(&self) -> &Arc<dyn Store> {
        &self.inner
    }

    pub(super) fn is_for(&self, transport: &Arc<dyn Transport>) -> bool {
        self.applicant.as_ref().is_ok_and(|it| {
            it.tenant == Tenant::of(transport)
                && it.transport.messaging_system() == transport.messaging_system()
                && it.transport.url() == transport.url()
        })
    }

    pub(super) async fn check(&self, usage: Use) -> Result<()> {
        let applicant = self.applicant.as_ref().map_err(Clone::clone)?;
        let is_admitted = self.admitted.load(Relaxed) >= usage as u8;
        let is_due = usage == Use::Write && self.take_turn(applicant.transport.env().now());
        if is_admitted && !is_due {
            return Ok(());
        }
        // Boxed, because this future is part of that of each operation.
        match Box::pin(applicant.check(usage)).await {
            Ok(true) => _ = self.admitted.fetch_max(usage as u8, Relaxed),
            Err(error) if !is_admitted || error.kind() == ErrorKind::Mismatch => {
                self.admitted.store(0, Relaxed);
                return Err(error);
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns true once in each interval.
    fn take_turn(&self, now: Instant) -> bool {
        let mut last = lock(&self.checked_at);
        let is_due = last.is_none_or(|last| now >= last + RECHECK_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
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

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.check(Use::Read).await?;
        self.inner.messages(after, max).await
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

    async fn search(&self, search: &ItemSearch) -> Result<Option<Vec<Item>>> {
        self.check(Use::Read).await?;
        self.inner.search(search).await
    }

    async fn count_sagas(&self, kind: &str, group: SagaGroup) -> Result<Vec<Backlog>> {
        self.check(Use::Read).await?;
        self.inner.count_sagas(kind, group).await
    }

    async fn commit(&self, changes: Changes) -> Result<()> {
        self.check(Use::Write).await?;
        self.inner.commit(changes).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.check(Use::Write).await?;
        self.inner.claim(kind, owner, lease, max).await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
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

    fn subscribe(&self) -> watch::Receiver<()> {
        self.inner.subscribe()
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

    fn supports(&self, feature: StoreFeature) -> bool {
        self.inner.supports(feature)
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
