//! The record of who has changed what.
//!
//! | key | entry |
//! |---|---|
//! | `all/TIME/ID` | each command |
//! | `SUBJECT/TIME/ID` | the same, for each of its subjects |
//!
//! A subject is hashed, and a time is inverted, so that the newest entries come first.

use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    error::truncate,
    message::derived_id,
    store::{Changes, Duty, ItemChange, ItemQuery, Store, decode, encode, kinds::CHANGE},
};

const RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);
const MAX_TEXT_BYTES: usize = 2_000;
/// An entry names only the first of its subjects.
const MAX_NAMED_SUBJECTS: usize = 20;
const SWEEP_LEASE: Duration = Duration::from_secs(60);
const ALL: &str = "all/";

/// A change by an operator. Its texts are stored with at most 2,000 bytes each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangeRecord {
    /// Identifies the change.
    pub id: Uuid,
    /// When the change began.
    pub at: DateTime<Utc>,
    /// The operator, as the tool knows them. It is not verified.
    pub who: String,
    /// The command and its options, such as `sagas retry`.
    pub what: String,
    /// The reason that the operator has given.
    pub why: Option<String>,
    /// The IDs of the sagas, tasks or messages, or the names of the queues or services that the command has named.
    pub subjects: Vec<String>,
    /// The outcome as text, or the error. `None` while the change runs, and for good if its process was killed.
    pub outcome: Option<Result<String, String>>,
}

impl ChangeRecord {
    /// Describes a change that begins now.
    #[must_use]
    pub fn new(env: &Env, who: impl Into<String>, what: impl Into<String>) -> Self {
        Self {
            id: env.new_id(),
            at: env.timestamp(),
            who: who.into(),
            what: what.into(),
            why: None,
            subjects: Vec::new(),
            outcome: None,
        }
    }

    fn shortened(&self) -> Self {
        let short = |text: &String| truncate(text, MAX_TEXT_BYTES).into_owned();
        Self {
            who: short(&self.who),
            what: short(&self.what),
            why: self.why.as_ref().map(short),
            subjects: self.subjects.iter().take(MAX_NAMED_SUBJECTS).map(short).collect(),
            outcome: self.outcome.as_ref().map(|it| it.as_ref().map(short).map_err(short)),
            ..*self
        }
    }

    fn part(&self, subject: &str, outcome: String) -> Result<ItemChange> {
        let part =
            Self { subjects: vec![subject.to_owned()], outcome: Some(Ok(outcome)), ..self.clone() };
        part.entry(&prefix_of(subject))
    }

    fn entry(&self, prefix: &str) -> Result<ItemChange> {
        let key = format!("{prefix}{}/{}", inverted(self.at), self.id.simple());
        Ok(ItemChange::put(CHANGE, key, encode(&self.shortened())?).due_at(self.at + RETENTION))
    }
}

fn inverted(time: DateTime<Utc>) -> String {
    format!("{:019}", i64::MAX - time.timestamp_micros().max(0))
}

fn prefix_of(subject: &str) -> String {
    format!("{}/", derived_id([subject.as_bytes()]).simple())
}

/// The changes that operators have made in the last 90 days, for all tenants of a store.
///
/// The command line and the console write to it. The methods of the clients do not.
#[derive(Debug, Clone)]
pub struct ChangeLog {
    store: Arc<dyn Store>,
}

impl ChangeLog {
    /// Creates a client.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store) }
    }

    /// Stores a change, or replaces its earlier state. Call it before the change, and again with the outcome. Not cancellation
    /// safe, but idempotent.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn record(&self, change: &ChangeRecord) -> Result<()> {
        let mut prefixes: Vec<_> = change.subjects.iter().map(|it| prefix_of(it)).collect();
        prefixes.sort();
        prefixes.dedup();
        let mut changes = Changes::new().item(change.entry(ALL)?);
        for prefix in prefixes {
            changes = changes.item(change.entry(&prefix)?);
        }
        self.store.commit(changes).await?;
        // Services do the same, but only those with sagas or stored tasks.
        let _repeated_later = Duty::new(&self.store, CHANGE).sweep(SWEEP_LEASE).await;
        Ok(())
    }

    /// Stores what a change of a selection has done to one subject.
    pub(super) async fn record_part(
        &self,
        change: &ChangeRecord,
        subject: &str,
        outcome: String,
    ) -> Result<()> {
        self.store.commit(Changes::new().item(change.part(subject, outcome)?)).await
    }

    /// As [`record_part`](Self::record_part), for several subjects. Those that the change names have its own entry.
    pub(super) async fn record_parts(
        &self,
        change: &ChangeRecord,
        outcomes: &[(String, &str)],
    ) -> Result<()> {
        let mut changes = Changes::new();
        for (subject, outcome) in outcomes {
            if !change.subjects.contains(subject) {
                changes = changes.item(change.part(subject, (*outcome).to_owned())?);
            }
        }
        if changes.is_empty() { Ok(()) } else { self.store.commit(changes).await }
    }

    /// Returns the changes of the saga or task that has had this ID `since` then. `group` is `sagas` or `tasks`.
    #[doc(hidden)]
    pub async fn of_work(
        &self,
        group: &str,
        id: &str,
        since: DateTime<Utc>,
        max: usize,
    ) -> Result<Vec<ChangeRecord>> {
        let mut changes = self.latest(Some(id), None, max).await?;
        // A saga and a message can have the same ID.
        let is_of_group = |what: &str| {
            what.starts_with(group)
                || what.starts_with("restore")
                || (group == "tasks" && what.starts_with("dead-letters"))
        };
        changes.retain(|it| it.at >= since && is_of_group(it.what.trim_start_matches('/')));
        Ok(changes)
    }

    /// Returns the last `max` changes, the newest first: all of them, or those of one subject. With `before`, it returns those
    /// that began earlier. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn latest(
        &self,
        subject: Option<&str>,
        before: Option<DateTime<Utc>>,
        max: usize,
    ) -> Result<Vec<ChangeRecord>> {
        let prefix = subject.map_or_else(|| ALL.to_owned(), prefix_of);
        // `0` is the character after `/`.
        let after = before.map(|time| format!("{prefix}{}0", inverted(time))).unwrap_or_default();
        let items = self
            .store
            .items(&ItemQuery::new(CHANGE, max).with_prefix(prefix).with_after(after))
            .await?;
        let now = self.store.timestamp();
        let changes = items.iter().map(|item| decode::<ChangeRecord>(&item.data));
        changes.filter(|it| !it.as_ref().is_ok_and(|it| it.at + RETENTION <= now)).collect()
    }
}
