//! Notifies a saga of the end of a task that is one of its steps.
//!
//! The ID marks such a task. The commit that finishes its record also has the notice.

use chrono::DateTime;
use postrider_core::Result;
use uuid::Uuid;

use super::{StoredStatus, Tasks, records::Versioned, step_runs::StepRuns};
use crate::{
    background::repeat_on_conflict,
    error::{EarlierRuns, codes},
    idempotency::Ending,
    store::{Aftermath, ItemChange, Store, kinds::SAGA_MAIL},
};

const PREFIX: &str = "postrider.saga.";
const NOTICE: &str = "notice/";

pub(crate) fn id(run: Uuid, step: usize) -> String {
    format!("{PREFIX}{}.{step}", run.simple())
}

pub(crate) fn is_step(id: &str) -> bool {
    id.starts_with(PREFIX) && id.len() < 100
}

/// Returns `None` for other tasks.
pub(super) fn notice(id: &str) -> Option<ItemChange> {
    is_step(id).then(|| {
        ItemChange::put(SAGA_MAIL, format!("{NOTICE}{id}"), "").due_at(DateTime::UNIX_EPOCH)
    })
}

/// Returns the ID of the task, if this is the key of a notice.
pub(crate) fn of_notice(key: &str) -> Option<&str> {
    key.strip_prefix(NOTICE)
}

/// Returns the beginning of the keys of all notices for a run.
pub(crate) fn notice_prefix(run: Uuid) -> String {
    format!("{NOTICE}{PREFIX}{}.", run.simple())
}

/// Returns the key of the letter with which a saga waits for the task.
pub(crate) fn watch_key(id: &str) -> String {
    format!("task/{id}")
}

/// Whether a saga has yet to read the end of the task, or waits for its redrive.
pub(super) async fn is_awaited(store: &dyn Store, id: &str) -> Result<bool> {
    Ok(is_step(id) && store.item(SAGA_MAIL, &watch_key(id)).await?.is_some())
}

impl Tasks {
    /// Commits its [withdrawal](Self::withdrawal).
    pub(crate) async fn withdraw(&self, id: &str) -> Result<()> {
        repeat_on_conflict(|| async {
            let changes = self.withdrawal(id).await?;
            if changes.is_empty() { Ok(()) } else { self.records().store.commit(changes).await }
        })
        .await
    }

    /// Returns what a task has left for its undo. `is_first` is whether the saga has submitted it only once.
    pub(crate) async fn aftermath(
        &self,
        id: &str,
        is_first: bool,
        ending: Ending,
    ) -> Result<Aftermath> {
        let Some(Versioned { record, .. }) = self.records().read(id).await? else {
            return Ok(Aftermath::Unknown);
        };
        let lost = [codes::MESSAGE_LOST, codes::TASK_NOT_STORED];
        if record.error.as_ref().is_some_and(|error| lost.contains(&error.code())) {
            return Ok(Aftermath::Unknown);
        }
        match record.status {
            StoredStatus::Done => Ok(Aftermath::Done),
            _ if record.started_at.is_none() && is_first => Ok(Aftermath::Nothing),
            _ => {
                let store = &*self.records().store;
                let handler = record.step.map(|runs| runs.handler).unwrap_or_default();
                // A redrive may have run it since its result.
                let ending = ending.after(record.step.map_or(EarlierRuns::Failed, StepRuns::all));
                Aftermath::of_failure(store, id, &[handler], ending).await
            }
        }
    }
}
