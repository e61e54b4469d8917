use std::{
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind, Result};
use postrider_patterns::{
    Store,
    store::{Subscribers, Topics, WakeUps},
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use tokio::time::sleep;

use crate::support::database::Status;

/// The connection of one instance to a store. Requests and responses take a millisecond each, and notifications are lost.
pub(super) type Link = HookedStore<Wire>;

#[derive(Debug)]
pub(super) struct Wire {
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

pub(super) fn connect(store: &Arc<dyn Store>, env: &Env) -> Arc<Link> {
    let state = Mutex::new(LinkState { status: Status::Up, unknown: 0.0, operations: 0 });
    HookedStore::new(store, Wire { env: env.clone(), state })
}

impl Wire {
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
}

impl Hooks for Wire {
    async fn before(&self, _: Call<'_>) -> Result<()> {
        self.state().operations += 1;
        self.travel(ErrorKind::Unavailable).await
    }

    async fn after(&self, call: Call<'_>, _: usize) -> Result<()> {
        self.travel(ErrorKind::Unknown).await?;
        if call.changes.is_some() && self.env.random_unit() < self.state().unknown {
            return Err(Error::new(ErrorKind::Unknown, "commit", "no response"));
        }
        Ok(())
    }

    fn subscribe(&self, _: &dyn Store, topics: Topics) -> WakeUps {
        Subscribers::default().subscribe(topics)
    }
}
