use std::{
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::store::{Subscribers, Topics, WakeUps};
use postrider_patterns::{
    Changes, Store,
    store::{InMemoryStore, Item},
};
use postrider_testkit::hooks::{Call, Claim, HookedStore, Hooks};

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
    Claim(Claim),
}

#[derive(Debug)]
struct State {
    store: Arc<dyn Store>,
    commits: Vec<Commit>,
    status: Status,
    operations: usize,
    last_disk_full: Option<DateTime<Utc>>,
}

impl Database {
    /// Returns the database, and the same one as a store.
    pub(crate) fn new(env: &Env) -> (Arc<HookedStore<Self>>, Arc<dyn Store>) {
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
        let state = State {
            store: Arc::clone(&store),
            commits: Vec::new(),
            status: Status::Up,
            operations: 0,
            last_disk_full: None,
        };
        let database =
            HookedStore::new(&store, Self { env: env.clone(), state: Mutex::new(state) });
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
                Commit::Claim(claim) => drop(claim.on(&standby).await.unwrap()),
            }
        }
        let mut state = self.state();
        (state.store, state.commits) = (Arc::new(standby), kept);
    }
}

impl Hooks for Database {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        let status = self.state().status;
        if status == Status::ReadOnly && call.method == "commit" {
            return Err(Error::new(ErrorKind::Unavailable, "commit", "the database is read-only"));
        }
        self.state().operations += 1;
        match status {
            Status::Up | Status::ReadOnly => Ok(()),
            Status::Down => {
                Err(Error::new(ErrorKind::Unavailable, "connect", "connection refused"))
            }
            Status::Refusing(kind, why) => Err(Error::new(kind, "connect", why)),
            Status::Silent => pending().await,
        }
    }

    fn replacement(&self) -> Option<Arc<dyn Store>> {
        Some(Arc::clone(&self.state().store))
    }

    async fn commit(&self, store: Arc<dyn Store>, changes: Changes) -> Result<()> {
        store.commit(changes.clone()).await?;
        self.state().commits.push(Commit::Changes(changes));
        Ok(())
    }

    async fn claim(&self, store: Arc<dyn Store>, claim: Claim) -> Result<Vec<Item>> {
        let claimed = claim.on(&*store).await?;
        if !claimed.is_empty() {
            self.state().commits.push(Commit::Claim(claim));
        }
        Ok(claimed)
    }

    fn last_disk_full(&self, _: &dyn Store) -> Option<DateTime<Utc>> {
        self.state().last_disk_full
    }

    fn subscribe(&self, _: &dyn Store, topics: Topics) -> WakeUps {
        Subscribers::default().subscribe(topics)
    }
}
