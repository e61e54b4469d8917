use std::{
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::{
    Changes, Store,
    store::{
        EventQuery, InMemoryStore, Item, ItemQuery, OutboxMessage, StoreFeature, StoredEvent,
        Tenant,
    },
};
use tokio::sync::watch;
use uuid::Uuid;

/// A store that can be down, and can lose its last commits as in a failover to a lagging standby.
#[derive(Debug)]
pub(crate) struct Database {
    env: Env,
    state: Mutex<State>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Status {
    Up,
    /// Operations fail.
    Down,
    /// Operations fail with this error, as after a refused login.
    Refusing(ErrorKind, &'static str),
    /// Commits fail.
    ReadOnly,
    /// Operations never end.
    Silent,
}

#[derive(Debug, Clone)]
enum Commit {
    Changes(Changes),
    Claim { kind: String, owner: Uuid, lease: Duration, max: usize },
}

#[derive(Debug)]
struct State {
    store: Arc<InMemoryStore>,
    commits: Vec<Commit>,
    status: Status,
    operations: usize,
    last_disk_full: Option<DateTime<Utc>>,
}

impl Database {
    /// Returns the database, and the same one as a store.
    pub(crate) fn new(env: &Env) -> (Arc<Self>, Arc<dyn Store>) {
        let store = Arc::new(InMemoryStore::new(env.clone()));
        let state = State {
            store,
            commits: Vec::new(),
            status: Status::Up,
            operations: 0,
            last_disk_full: None,
        };
        let database = Arc::new(Self { env: env.clone(), state: Mutex::new(state) });
        (Arc::clone(&database), database)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn set(&self, status: Status) {
        self.state().status = status;
    }

    /// Reports that a large change has just failed.
    pub(crate) fn run_out_of_space(&self) {
        self.state().last_disk_full = Some(self.env.timestamp());
    }

    pub(crate) fn operations(&self) -> usize {
        self.state().operations
    }

    pub(crate) fn commits(&self) -> usize {
        self.state().commits.len()
    }

    /// Keeps only the first `commits`. The leases of their claims begin again.
    pub(crate) async fn roll_back(&self, commits: usize) {
        let (standby, kept) =
            (InMemoryStore::new(self.env.clone()), self.state().commits[..commits].to_vec());
        for commit in kept.clone() {
            match commit {
                Commit::Changes(changes) => standby.commit(changes).await.unwrap(),
                Commit::Claim { kind, owner, lease, max } => {
                    standby.claim(&kind, owner, lease, max).await.unwrap();
                }
            }
        }
        let mut state = self.state();
        (state.store, state.commits) = (Arc::new(standby), kept);
    }

    async fn store(&self) -> Result<Arc<InMemoryStore>> {
        self.state().operations += 1;
        let status = self.state().status;
        match status {
            Status::Up | Status::ReadOnly => Ok(Arc::clone(&self.state().store)),
            Status::Down => {
                Err(Error::new(ErrorKind::Unavailable, "connect", "connection refused"))
            }
            Status::Refusing(kind, why) => Err(Error::new(kind, "connect", why)),
            Status::Silent => pending().await,
        }
    }
}

#[async_trait]
impl Store for Database {
    async fn commit(&self, changes: Changes) -> Result<()> {
        if self.state().status == Status::ReadOnly {
            return Err(Error::new(ErrorKind::Unavailable, "commit", "the database is read-only"));
        }
        self.store().await?.commit(changes.clone()).await?;
        self.state().commits.push(Commit::Changes(changes));
        Ok(())
    }

    async fn events(&self, query: &EventQuery) -> Result<Vec<StoredEvent>> {
        self.store().await?.events(query).await
    }

    async fn journal(&self, name: &str, from: u64, max: usize) -> Result<Vec<Bytes>> {
        self.store().await?.journal(name, from, max).await
    }

    async fn items(&self, query: &ItemQuery) -> Result<Vec<Item>> {
        self.store().await?.items(query).await
    }

    async fn count_items(&self, kind: &str) -> Result<u64> {
        self.store().await?.count_items(kind).await
    }

    async fn claim(
        &self,
        kind: &str,
        owner: Uuid,
        lease: Duration,
        max: usize,
    ) -> Result<Vec<Item>> {
        let claimed = self.store().await?.claim(kind, owner, lease, max).await?;
        if !claimed.is_empty() {
            self.state().commits.push(Commit::Claim { kind: kind.to_owned(), owner, lease, max });
        }
        Ok(claimed)
    }

    async fn renew(&self, kind: &str, owner: Uuid, lease: Duration) -> Result<()> {
        self.store().await?.renew(kind, owner, lease).await
    }

    async fn messages(&self, after: u64, max: usize) -> Result<Vec<OutboxMessage>> {
        self.store().await?.messages(after, max).await
    }

    fn last_disk_full(&self) -> Option<DateTime<Utc>> {
        self.state().last_disk_full
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        watch::Sender::default().subscribe()
    }

    fn supports(&self, feature: StoreFeature) -> bool {
        self.state().store.supports(feature)
    }

    async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        self.store().await?.reassign(from, to).await
    }
}
