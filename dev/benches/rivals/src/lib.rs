//! What a *twin* adds to a bare client, so that its tasks have the guarantees of Postrider's.
//!
//! A task has an ID, a type and a time. A worker decodes each task on its own, and runs several handlers at once. It renews the
//! leases of its tasks, retries a failure or a panic later, and sets aside a task that it cannot handle.

use std::{
    collections::HashMap,
    hash::Hash,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use uuid::Uuid;

/// The type of all tasks.
pub const TYPE: &str = "job";

/// As in Postrider.
const CONCURRENCY: usize = 16;
const MAX_ATTEMPTS: i64 = 5;

/// The headers of a task.
#[derive(Serialize, Deserialize)]
pub struct Properties {
    pub id: Uuid,
    pub r#type: String,
    pub time: DateTime<Utc>,
}

impl Properties {
    pub fn of_new_task() -> Self {
        Self { id: Uuid::now_v7(), r#type: TYPE.to_owned(), time: Utc::now() }
    }
}

/// How a worker settles a task.
pub enum Verdict {
    Done,
    Retry(Duration),
    Dead,
}

/// A worker whose tasks have leases with keys `K` and contents `L`.
pub struct Worker<K, L> {
    places: Arc<Semaphore>,
    leases: Mutex<HashMap<K, L>>,
}

impl<K: Hash + Eq + Send + 'static, L: Send + 'static> Worker<K, L> {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { places: Arc::new(Semaphore::new(CONCURRENCY)), leases: Mutex::default() })
    }

    /// The tasks that are received and not settled.
    pub fn leases(&self) -> MutexGuard<'_, HashMap<K, L>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a free place, and starts the handler of a task there. `handle` returns `None` if it cannot decode the task.
    pub async fn start<F: Future<Output = ()> + Send>(
        self: &Arc<Self>,
        key: K,
        attempt: i64,
        handle: impl FnOnce() -> Option<()> + Send + 'static,
        settle: impl FnOnce(K, L, Verdict) -> F + Send + 'static,
    ) {
        let place = Arc::clone(&self.places).acquire_owned().await;
        let worker = Arc::clone(self);
        tokio::spawn(async move {
            let verdict = match catch_unwind(AssertUnwindSafe(handle)) {
                Ok(Some(())) => Verdict::Done,
                Err(_) if attempt < MAX_ATTEMPTS => {
                    Verdict::Retry(Duration::from_secs(1 << attempt))
                }
                _ => Verdict::Dead,
            };
            drop(place);
            let lease = worker.leases().remove(&key);
            if let Some(lease) = lease {
                settle(key, lease, verdict).await;
            }
        });
    }
}
