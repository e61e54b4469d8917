//! Repairs the stored tasks that a query selects.

use std::{collections::BTreeMap, slice};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde_json::Value;

use super::selection::{self, NO_LONGER_SELECTED, PAGE, RepairOptions, RepairReport, Step};
use crate::{
    message::MessageId,
    work_queue::{CancelOutcome, ChangeOutcome, StoredStatus, TaskQuery, Tasks},
};

/// What to do with each task of a [`TaskSelection`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum TaskRepair {
    /// [`Tasks::run_now`]
    RunNow,
    /// [`Tasks::reschedule`]
    Reschedule(DateTime<Utc>),
    /// [`Tasks::replace_json`]
    Replace(Value),
    /// [`Tasks::cancel`]
    Cancel,
}

/// The tasks that a query has selected at one time. [`Tasks::select`] returns it.
#[derive(Debug, Clone)]
pub struct TaskSelection {
    tasks: Tasks,
    query: TaskQuery,
    /// With the times of their submission, because an ID can be used again.
    members: Vec<(MessageId, DateTime<Utc>)>,
}

impl Tasks {
    /// Counts the tasks of all pages of a query, so that they can be [repaired](TaskSelection::repair). Without a status, it
    /// selects only unfinished tasks. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`list`](Self::list), and [`Invalid`](postrider_core::ErrorKind::Invalid) for more than a million tasks.
    pub async fn select(&self, query: &TaskQuery) -> Result<TaskSelection> {
        let query = TaskQuery { newest_first: false, max: PAGE, ..query.clone() };
        let unfinished = [StoredStatus::Queued, StoredStatus::Retrying, StoredStatus::Running];
        let mut members = BTreeMap::new();
        for status in query.status.as_ref().map_or(&unfinished[..], slice::from_ref) {
            let mut next = Some(query.clone().with_status(*status));
            while let Some(query) = next {
                let page = self.list(&query).await?;
                members
                    .extend(page.tasks.into_iter().map(|it| (it.id.to_string(), it.submitted_at)));
                selection::check_size(members.len())?;
                next = page.next.map(|id| query.with_after(id));
            }
        }
        let members = members.into_iter().map(|(id, time)| (id.into(), time)).collect();
        Ok(TaskSelection { tasks: self.clone(), query, members })
    }
}

impl TaskSelection {
    /// The IDs of the tasks, in order.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &str> {
        self.members.iter().map(|(id, _)| id.as_str())
    }

    /// Keeps only the first `count` tasks.
    #[must_use]
    pub fn first(mut self, count: usize) -> Self {
        self.members.truncate(count);
        self
    }

    /// Repairs each task that the query still selects. Tasks that have joined it since are not changed.
    ///
    /// Not cancellation safe. To end it early, use [`RepairOptions::stop`].
    ///
    /// # Errors
    ///
    /// [`Invalid`](postrider_core::ErrorKind::Invalid) if the rate is 0. An error of the store is in the report.
    pub async fn repair(
        &self,
        repair: &TaskRepair,
        options: &RepairOptions,
    ) -> Result<RepairReport> {
        let ids: Vec<_> = self.ids().collect();
        selection::apply(self.tasks.store(), &ids, options, |index| self.repair_one(index, repair))
            .await
    }

    async fn repair_one(&self, index: usize, repair: &TaskRepair) -> Result<Step> {
        let (tasks, (id, submitted_at)) = (&self.tasks, &self.members[index]);
        let task = tasks.get(id).await?;
        if !task.is_some_and(|it| it.submitted_at == *submitted_at && self.query.selects(&it)) {
            return Ok(Step::Skipped(NO_LONGER_SELECTED.to_owned()));
        }
        let outcome = match repair {
            TaskRepair::RunNow => tasks.run_now(id).await?,
            TaskRepair::Reschedule(time) => tasks.reschedule(id, *time).await?,
            TaskRepair::Replace(payload) => tasks.replace_json(id, payload).await?,
            TaskRepair::Cancel => match tasks.cancel(id).await? {
                CancelOutcome::TooLate(status) => ChangeOutcome::TooLate(status),
                CancelOutcome::Requested => {
                    return Ok(Step::Done("the handler is asked to stop".to_owned()));
                }
                CancelOutcome::Cancelled => ChangeOutcome::Changed,
            },
        };
        Ok(match outcome {
            ChangeOutcome::Changed => Step::Done("changed".to_owned()),
            ChangeOutcome::AlreadyDue => Step::Skipped("it is due already".to_owned()),
            ChangeOutcome::TooLate(status) => Step::Skipped(format!("too late: it is {status}")),
        })
    }
}
