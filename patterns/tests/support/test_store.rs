use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use postrider_core::Result;
use postrider_patterns::{
    Changes, Store,
    store::{EventQuery, InMemoryStore, Item, ItemQuery, OutboxMessage, StoredEvent},
};
use tokio::sync::watch;
use uuid::Uuid;

/// A store that calls a function before and after each commit, and before each other operation.
///
/// As in a database, claims and renewals go on when their futures are dropped.
pub(crate) struct TestStore<F> {
    pub(crate) inner: Arc<InMemoryStore>,
    pub(crate) hook: F,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Point {
    BeforeCommit,
    AfterCommit,
    Read,
}

impl<F> fmt::Debug for TestStore<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TestStore")
    }
}

#[async_trait]
impl<F> Store for TestStore<F>
where
    F: Fn(Point) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
{
    async fn commit(&self, changes: Changes) -> Result<()> {
        (self.hook)(Point::BeforeCommit).await?;
        self.inner.commit(changes).await?;
        (self.hook)(Point::AfterCommit).await
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.inner.events(query).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.inner.count_items(kind).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        (self.hook)(Point::Read).await?;
        self.inner.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        (self.hook)(Point::Read).await?;
        self.inner.items(query).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let (hook, inner, kind) = ((self.hook)(Point::Read), self.inner.clone(), kind.to_owned());
        let claim = async move {
            hook.await?;
            inner.claim(&kind, owner, lease, max).await
        };
        tokio::spawn(claim).await.unwrap()
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        let (hook, inner, kind) = ((self.hook)(Point::Read), self.inner.clone(), kind.to_owned());
        let renewal = async move {
            hook.await?;
            inner.renew(&kind, owner, lease).await
        };
        tokio::spawn(renewal).await.unwrap()
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.inner.messages(after, max).await
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.inner.subscribe()
    }
}
