//! Notifies a saga of the end of a task that is one of its steps.
//!
//! The ID marks such a task, because a worker of an earlier release would drop a field of the record. Such a worker sends no
//! notice either, so the saga also looks at its tasks from time to time.

use chrono::DateTime;
use uuid::Uuid;

use crate::store::{ItemChange, kinds::SAGA_MAIL};

const PREFIX: &str = "postrider.saga.";
const NOTICE: &str = "notice/";

pub(crate) fn id(run: Uuid, step: usize) -> String {
    format!("{PREFIX}{}.{step}", run.simple())
}

/// Returns `None` for other tasks.
pub(super) fn notice(id: &str) -> Option<ItemChange> {
    let is_step = id.starts_with(PREFIX) && id.len() < 100;
    is_step.then(|| {
        ItemChange::put(SAGA_MAIL, format!("{NOTICE}{id}"), "").due_at(DateTime::UNIX_EPOCH)
    })
}

/// Returns the ID of the task, if this is the key of a notice.
pub(crate) fn of_notice(key: &str) -> Option<&str> {
    key.strip_prefix(NOTICE)
}
