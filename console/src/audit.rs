//! The log of changes.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use chrono::{DateTime, Utc};
use postrider_core::Escaped;

pub(crate) const MAX_ENTRIES: usize = 200;

/// Where a request comes from.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    /// That of the connection.
    pub(crate) address: String,
    /// What a proxy has added. Without one, the client can choose it.
    pub(crate) forwarded_for: Option<String>,
    pub(crate) user: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) id: u64,
    pub(crate) at: DateTime<Utc>,
    pub(crate) client: Client,
    /// The path and the query, which name the change and its subject.
    pub(crate) request: String,
    pub(crate) succeeded: bool,
    pub(crate) outcome: String,
}

/// Writes changes to `tracing`, and keeps the latest ones.
#[derive(Default)]
pub(crate) struct AuditLog(Mutex<VecDeque<Entry>>);

impl AuditLog {
    pub(crate) fn record(&self, entry: Entry) {
        let (Client { address: client, forwarded_for, user }, request) =
            (&entry.client, Escaped(&entry.request));
        let outcome = Escaped(&entry.outcome);
        if entry.succeeded {
            tracing::info!(%client, forwarded_for, user, %request, %outcome, "change made");
        } else {
            tracing::warn!(%client, forwarded_for, user, %request, %outcome, "change failed");
        }
        let mut entries = self.lock();
        entries.push_front(entry);
        entries.truncate(MAX_ENTRIES);
    }

    /// Returns the latest first.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.lock().iter().cloned().collect()
    }

    pub(crate) fn outcome(&self, id: u64) -> Option<String> {
        self.lock().iter().find(|entry| entry.id == id).map(|entry| entry.outcome.clone())
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
