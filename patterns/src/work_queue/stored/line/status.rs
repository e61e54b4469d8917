//! Finds the lines that stand still.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{ErrorKind, Result};

use super::{HOLDING, Head, line_of, lined_envelope};
use crate::{
    consumer::brief,
    error::HandlerError,
    store::{
        ItemQuery, Store, decode,
        kinds::{LINE_CHECK, LINE_HEAD, LINED_COMMAND, TASK},
        visit_items,
    },
    work_queue::stored::{
        StoredStatus,
        dispatch::Submission,
        records::{Records, Versioned},
    },
};

/// Longer than a restart.
const MAX_UNATTENDED: TimeDelta = TimeDelta::minutes(1);

/// Keeps a line of the log readable.
const MAX_WAITING: usize = 100;

/// A command that has held up its entity for more than a minute.
#[derive(Debug, Clone)]
pub(crate) struct HeldLine {
    /// The ID of its task.
    pub(crate) task: String,
    pub(crate) queue: String,
    command_type: String,
    status: StoredStatus,
    error: Option<HandlerError>,
}

impl HeldLine {
    /// The number of lines that are problems of their own.
    pub(crate) const MAX_LISTED: usize = 10;

    /// Returns at most `max`, of all tenants.
    pub(crate) async fn read(store: &Arc<dyn Store>, max: usize) -> Result<Vec<Self>> {
        let records = Records { store: Arc::clone(store), env: None };
        let mut held = Vec::new();
        for item in store.items(&ItemQuery::new(LINE_HEAD, max).owned_by(HOLDING)).await? {
            // The relay reports a line that cannot be decoded.
            let Ok(head) = decode::<Head>(&item.data) else { continue };
            let record = match records.read(&head.task).await {
                Err(error) if error.kind() == ErrorKind::Invalid => continue,
                current => current?.map(|current| current.record),
            };
            held.extend(record.filter(|record| !record.status.is_finished()).map(|mut record| {
                Self {
                    task: head.task,
                    queue: record.queue,
                    command_type: record.task_type,
                    status: record.status,
                    error: record.failures.pop().map(|failure| failure.error),
                }
            }));
        }
        Ok(held)
    }

    pub(crate) fn describe(&self) -> String {
        let Self { task, command_type, status, error, .. } = self;
        let cause = error.as_ref().map(|error| format!(": {}", brief(error))).unwrap_or_default();
        format!(
            "the kept command '{command_type}' (task {task}) has held up its entity for more than a minute, and is {status}{cause}"
        )
    }
}

/// Returns since when no relay has looked at a line, if that is long and commands wait.
pub(crate) async fn unattended_since(store: &dyn Store) -> Result<Option<DateTime<Utc>>> {
    if store.items(&ItemQuery::new(LINED_COMMAND, 1)).await?.is_empty() {
        return Ok(None);
    }
    let checks = store.items(&ItemQuery::new(LINE_CHECK, 100).by_due_time()).await?;
    let times = checks
        .iter()
        .filter_map(|check| DateTime::from_timestamp(serde_json::from_slice(&check.data).ok()?, 0));
    Ok(times.min().filter(|since| store.timestamp() - *since > MAX_UNATTENDED))
}

/// Returns the tasks of the last commands that wait for an entity, the latest first, because a cancellation of the head would start
/// the next one. A running command does not count, because it may be the caller.
pub(crate) async fn waiting_commands(
    store: &dyn Store,
    entity_type: &str,
    entity_id: &str,
) -> Result<Vec<String>> {
    let (key, mut tasks) = (line_of(entity_type, entity_id).simple().to_string(), Vec::new());
    // In the order in which a command passes them.
    visit_items(store, ItemQuery::new(LINED_COMMAND, 0).with_prefix(format!("{key}/")), |item| {
        tasks.extend(lined_envelope(&item).map(|task| Submission(&task).id().to_owned()));
    })
    .await?;
    let head = store.item(LINE_HEAD, &key).await?.and_then(|it| decode::<Head>(&it.data).ok());
    let head = head.map(|head| head.task).filter(|task| !tasks.contains(task));
    let mut waiting = Vec::new();
    for task in tasks.into_iter().rev().chain(head) {
        let record = store.item(TASK, &task).await?.and_then(|it| Versioned::decode(&it).ok());
        let status = record.map(|it| it.record.status);
        if status.is_some_and(|it| !it.is_finished() && it != StoredStatus::Running) {
            waiting.push(task);
        }
        if waiting.len() == MAX_WAITING {
            break;
        }
    }
    Ok(waiting)
}
