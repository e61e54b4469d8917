//! Finds the lines that stand still.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{ErrorKind, Result};

use super::{HOLDING, Head};
use crate::{
    consumer::brief,
    error::HandlerError,
    store::{
        ItemQuery, Store, decode,
        kinds::{LINE_CHECK, LINE_HEAD, LINED_COMMAND},
    },
    work_queue::stored::{StoredStatus, record::Record, records::Records},
};

/// Longer than a restart.
const MAX_UNATTENDED: TimeDelta = TimeDelta::minutes(1);

/// A command that has failed without an answer, or has held up its entity for more than a minute.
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
            let holds = |record: &Record| !record.status.is_finished() || record.holds_line();
            held.extend(record.filter(holds).map(|mut record| Self {
                task: head.task,
                queue: record.queue,
                command_type: record.task_type,
                status: record.status,
                error: record.error.or_else(|| record.failures.pop().map(|failure| failure.error)),
            }));
        }
        Ok(held)
    }

    pub(crate) fn describe(&self) -> String {
        let Self { task, command_type, status, error, .. } = self;
        let cause = error.as_ref().map(|error| format!(": {}", brief(error))).unwrap_or_default();
        if *status == StoredStatus::Failed {
            return format!(
                "the kept command '{command_type}' (task {task}) holds up its entity until you redrive or cancel it, because it has \
                 failed{cause}"
            );
        }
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
