use std::{
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::{
    Changes, Store,
    store::{Backlog, EventQuery, Item, ItemQuery, Lane, OutboxMessage, StoreFeature, StoredEvent},
};
use tokio::{sync::watch, time::sleep};
use uuid::Uuid;

use crate::support::database::Status;

/// The connection of one instance to a store. Requests and responses take a millisecond each, and notifications are lost.
#[derive(Debug)]
pub(super) struct Link {
    store: Arc<dyn Store>,
    env: Env,
    state: Mutex<LinkState>,
}

#[derive(Debug)]
pub(super) struct LinkState {
    pub(super) status: Status,
    /// The share of successful commits that end as `Unknown`.
    pub(super) unknown: f64,
    pub(super) operations: usize,
}

impl Link {
    pub(super) fn new(store: &Arc<dyn Store>, env: &Env) -> Arc<Self> {
        let state = Mutex::new(LinkState { status: Status::Up, unknown: 0.0, operations: 0 });
        Arc::new(Self { store: Arc::clone(store), env: env.clone(), state })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap()
    }

    async fn travel(&self, failure: ErrorKind) -> Result<()> {
        sleep(Duration::from_millis(1)).await;
        let status = self.state().status;
        match status {
            Status::Up => Ok(()),
            Status::Down | Status::Refusing(..) | Status::ReadOnly => {
                Err(Error::new(failure, "query", "connection lost"))
            }
            Status::Silent => pending().await,
        }
    }

    async fn call<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.state().operations += 1;
        self.travel(ErrorKind::Unavailable).await?;
        let result = operation.await;
        self.travel(ErrorKind::Unknown).await.and(result)
    }
}

#[async_trait]
impl Store for Link {
    async fn commit(&self, changes: Changes) -> Result<()> {
        self.call(self.store.commit(changes)).await?;
        if self.env.random_unit() < self.state().unknown {
            return Err(Error::new(ErrorKind::Unknown, "commit", "no response"));
        }
        Ok(())
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.call(self.store.events(query)).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.call(self.store.journal(name, from, max)).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.call(self.store.items(query)).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.call(self.store.count_items(kind)).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.call(self.store.claim(kind, owner, lease, max)).await
    }

    async fn claim_in(
        &self,
        kind: &str,
        lanes: &[Lane],
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        self.call(self.store.claim_in(kind, lanes, owner, lease, max)).await
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.call(self.store.renew(kind, owner, lease)).await
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.call(self.store.messages(after, max)).await
    }

    async fn backlog(&self, kind: &str) -> Result<Vec<Backlog>> {
        self.call(self.store.backlog(kind)).await
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        watch::channel(()).1
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.store.supports(feature)
    }
}
