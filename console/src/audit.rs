//! The log of changes.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use postrider_core::Escaped;
use postrider_patterns::operations::{ChangeLog, ChangeRecord, ChangedSubjects};
use tokio::time::timeout;

use crate::{app::App, page::Failure};

pub(crate) const MAX_ENTRIES: usize = 200;
/// A store that is down must not hold up a change of the broker.
const STORE_TIME: Duration = Duration::from_secs(1);
/// The time for the entries of all subjects, in a store that has just answered.
const SUBJECTS_TIME: Duration = Duration::from_secs(120);

/// Where a request comes from.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    /// That of the connection.
    pub(crate) address: String,
    /// What a proxy has added. Without one, the client can choose it.
    pub(crate) forwarded_for: Option<String>,
    pub(crate) user: Option<String>,
}

impl Client {
    pub(crate) fn describe(&self) -> String {
        let Self { address, forwarded_for, user } = self;
        let origin = forwarded_for
            .as_ref()
            .map_or_else(|| address.clone(), |it| format!("{it} via {address}"));
        format!("{} ({origin})", user.as_deref().unwrap_or("console"))
    }
}

/// Keeps the latest changes, also if there is no store or that is down.
#[derive(Default)]
pub(crate) struct AuditLog(Mutex<VecDeque<ChangeRecord>>);

impl AuditLog {
    /// Returns the latest first.
    pub(crate) fn entries(&self) -> Vec<ChangeRecord> {
        self.lock().iter().cloned().collect()
    }

    pub(crate) fn outcome(&self, id: &str) -> Option<String> {
        let found = self.lock().iter().find(|it| it.id.to_string() == id)?.outcome.clone();
        found.map(|(Ok(text) | Err(text))| text)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<ChangeRecord>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes a change to the store, if there is one. Returns whether it was written.
pub(crate) async fn store(app: &App, record: &ChangeRecord) -> bool {
    attempt(STORE_TIME, async { Ok(ChangeLog::new(&app.store()?).record(record).await?) }).await
}

async fn attempt(limit: Duration, storing: impl Future<Output = Result<(), Failure>>) -> bool {
    let silent = |_| Err(Failure::unavailable("the store does not answer"));
    let result = timeout(limit, storing).await.unwrap_or_else(silent);
    if let Err(failure) = &result
        && !failure.is_unconfigured()
    {
        tracing::warn!(error = %Escaped(failure), "change not recorded in the store");
    }
    result.is_ok()
}

/// Logs, keeps and stores a change that has ended.
pub(crate) async fn finish(
    app: &App,
    client: &Client,
    mut record: ChangeRecord,
    changed: &ChangedSubjects,
    outcome: Result<String, String>,
) {
    let Client { address: client, forwarded_for, user } = client;
    let request = Escaped(&record.what);
    match &outcome {
        Ok(text) => {
            tracing::info!(%client, forwarded_for, user, %request, outcome = %Escaped(text), "change made");
        }
        Err(text) => {
            tracing::warn!(%client, forwarded_for, user, %request, outcome = %Escaped(text), "change failed");
        }
    }
    record.outcome = Some(outcome);
    {
        let mut entries = app.audit().lock();
        entries.push_front(record.clone());
        entries.truncate(MAX_ENTRIES);
    }
    if store(app, &record).await {
        let storing = async { Ok(changed.record(&ChangeLog::new(&app.store()?), &record).await?) };
        attempt(SUBJECTS_TIME, storing).await;
    }
}
