//! A store that calls hooks around each operation of another one, to delay, fail or count them.

use std::{any::Any, fmt, ops::Deref, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use postrider_patterns::{
    Changes, Store,
    store::{
        Backlog, EventQuery, Indexed, Item, ItemQuery, ItemSearch, Lane, OutboxQuery, Outlook,
        OutlookQuery, POLL_INTERVAL, QueuedMessage, StoredEvent, Tenant, Topics, WakeUps,
    },
};
use uuid::Uuid;

/// An operation of a store.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Call<'a> {
    /// The name of the method.
    pub method: &'static str,
    /// The kind of the items, or else empty.
    pub kind: &'a str,
    pub is_write: bool,
    /// Set for a commit.
    pub changes: Option<&'a Changes>,
}

impl<'a> Call<'a> {
    const fn read(method: &'static str, kind: &'a str) -> Self {
        Self { method, kind, is_write: false, changes: None }
    }

    const fn write(method: &'static str, kind: &'a str) -> Self {
        Self { is_write: true, ..Self::read(method, kind) }
    }
}

/// The arguments of [`Store::claim_in`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Claim {
    pub kind: String,
    pub lanes: Option<Vec<Lane>>,
    pub owner: Uuid,
    pub lease: Duration,
    pub max: usize,
}

impl Claim {
    pub async fn on(&self, store: &dyn Store) -> Result<Vec<Item>> {
        store.claim_in(&self.kind, self.lanes.as_deref(), self.owner, self.lease, self.max).await
    }
}

/// What a [`HookedStore`] adds to its store. A hook that has the name of an operation replaces it, between `before` and `after`.
pub trait Hooks: fmt::Debug + Send + Sync + 'static {
    /// An error prevents the operation.
    fn before(&self, _call: Call<'_>) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Follows an operation that has succeeded, and has read this many `rows`. An error replaces its result.
    fn after(&self, _call: Call<'_>, _rows: usize) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns a value that lives while the store does an operation.
    fn during(&self) -> impl Send {}

    /// Lets the patterns claim items of this kind although none is due.
    fn seems_due(&self, _kind: &str) -> bool {
        false
    }

    /// Returns the database that has taken over, as after a failover.
    fn replacement(&self) -> Option<Arc<dyn Store>> {
        None
    }

    fn commit(
        &self,
        store: Arc<dyn Store>,
        changes: Changes,
    ) -> impl Future<Output = Result<()>> + Send {
        async move { store.commit(changes).await }
    }

    fn events(
        &self,
        store: Arc<dyn Store>,
        query: &EventQuery,
    ) -> impl Future<Output = Result<Vec<StoredEvent>>> + Send {
        async move { store.events(query).await }
    }

    fn claim(
        &self,
        store: Arc<dyn Store>,
        claim: Claim,
    ) -> impl Future<Output = Result<Vec<Item>>> + Send {
        async move { claim.on(&*store).await }
    }

    fn renew(
        &self,
        store: Arc<dyn Store>,
        kind: &str,
        owner: Uuid,
        lease: Duration,
    ) -> impl Future<Output = Result<()>> + Send {
        async move { store.renew(kind, owner, lease).await }
    }

    fn outbox(
        &self,
        store: Arc<dyn Store>,
        query: &OutboxQuery,
    ) -> impl Future<Output = Result<Vec<QueuedMessage>>> + Send {
        async move { store.outbox(query).await }
    }

    fn last_disk_full(&self, store: &dyn Store) -> Option<DateTime<Utc>> {
        store.last_disk_full()
    }

    fn subscribe(&self, store: &dyn Store, topics: Topics) -> WakeUps {
        store.subscribe(topics)
    }

    fn clock(&self, store: &dyn Store) -> Option<DateTime<Utc>> {
        store.clock()
    }
}

/// Patterns poll it as they poll a database, also if its store is in memory. It dereferences to its hooks.
#[derive(Debug)]
pub struct HookedStore<H> {
    inner: Arc<dyn Store>,
    hooks: H,
}

impl<H: Hooks> HookedStore<H> {
    pub fn new(store: &Arc<dyn Store>, hooks: H) -> Arc<Self> {
        Arc::new(Self { inner: Arc::clone(store), hooks })
    }

    fn store(&self) -> Arc<dyn Store> {
        self.hooks.replacement().unwrap_or_else(|| Arc::clone(&self.inner))
    }

    async fn call<T>(
        &self,
        call: Call<'_>,
        operation: impl Future<Output = Result<T>>,
        rows: fn(&T) -> usize,
    ) -> Result<T> {
        self.hooks.before(call).await?;
        let during = self.hooks.during();
        let output = operation.await?;
        drop(during);
        self.hooks.after(call, rows(&output)).await?;
        Ok(output)
    }
}

impl<H> Deref for HookedStore<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.hooks
    }
}

#[async_trait]
impl<H: Hooks> Store for HookedStore<H> {
    async fn commit(&self, changes: Changes) -> Result<()> {
        let call = Call { changes: Some(&changes), ..Call::write("commit", "") };
        self.call(call, self.hooks.commit(self.store(), changes.clone()), |()| 0).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.call(Call::read("events", ""), self.hooks.events(self.store(), query), Vec::len).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.call(Call::read("journal", ""), self.store().journal(name, from, max), Vec::len).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.call(Call::read("items", &query.kind), self.store().items(query), Vec::len).await
    }

    async fn item(&self, kind: &str, key: &str) -> Result<Option<Item>> {
        self.call(Call::read("item", kind), self.store().item(kind, key), |it| it.iter().len())
            .await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.call(Call::read("count_items", kind), self.store().count_items(kind), |count| {
            *count as usize
        })
        .await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: Option<&[Lane]>,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let call = Call::write(if lanes.is_some() { "claim_in" } else { "claim" }, kind);
        let claim =
            Claim { kind: kind.to_owned(), lanes: lanes.map(<[Lane]>::to_vec), owner, lease, max };
        self.call(call, self.hooks.claim(self.store(), claim), Vec::len).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.call(
            Call::write("renew", kind),
            self.hooks.renew(self.store(), kind, owner, lease),
            |()| 0,
        )
        .await
    }

    async fn outbox(&self, query: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        self.call(Call::read("outbox", ""), self.hooks.outbox(self.store(), query), Vec::len).await
    }

    async fn outlook(&self, queries: &[OutlookQuery]) -> Result<Vec<Outlook>> {
        let outlook = async {
            let mut answers = self.store().outlook(queries).await?;
            for (query, answer) in queries.iter().zip(&mut answers) {
                answer.is_due |= self.hooks.seems_due(&query.kind);
            }
            Ok(answers)
        };
        self.call(Call::read("outlook", ""), outlook, |_| 0).await
    }

    async fn lane(&self, kind: &str, key: &str) -> Result<Lane> {
        self.call(Call::read("lane", kind), self.store().lane(kind, key), |_| 1).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.call(Call::read("backlog", kind), self.store().backlog(kind), |it| total(it)).await
    }

    async fn backlog_up_to(&self, kind: &str, max: u64) -> Result<Vec<Backlog>> {
        self.call(Call::read("backlog", kind), self.store().backlog_up_to(kind, max), |it| {
            total(it)
        })
        .await
    }

    async fn search(&self, search: &ItemSearch) -> Result<Vec<Indexed>> {
        self.call(Call::read("search", &search.kind), self.store().search(search), Vec::len).await
    }

    async fn count_range(&self, search: &ItemSearch) -> Result<Vec<Backlog>> {
        let call = Call::read("count_range", &search.kind);
        self.call(call, self.store().count_range(search), |it| total(it)).await
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.call(Call::write("reassign", ""), self.store().reassign(from, to), |_| 0).await
    }

    fn subscribe(&self, topics: Topics) -> WakeUps {
        self.hooks.subscribe(&*self.inner, topics)
    }

    fn clock(&self) -> Option<DateTime<Utc>> {
        self.hooks.clock(&*self.inner)
    }

    fn env(&self) -> Env {
        self.inner.env()
    }

    fn timestamp(&self) -> DateTime<Utc> {
        self.inner.timestamp()
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        self.hooks.last_disk_full(&*self.inner)
    }

    fn refusal_timeout(&self) -> Option<Duration> {
        self.inner.refusal_timeout()
    }

    fn obstacle(&self) -> Option<String> {
        self.inner.obstacle()
    }

    fn stalled_for(&self, recovery: Duration) -> Duration {
        self.inner.stalled_for(recovery)
    }

    fn poll_interval(&self, _kind: &str) -> Duration {
        POLL_INTERVAL
    }

    fn backend(&self) -> Option<&dyn Any> {
        self.inner.backend()
    }
}

fn total(lanes: &[Backlog]) -> usize {
    lanes.iter().map(|it| it.count as usize).sum()
}
