//! Repairs the stored tasks that a query selects.

use std::{collections::BTreeMap, slice};

use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use postrider_core::Result;
use serde_json::Value;

use super::{
    TaskRepairPreview,
    selection::{self, CONCURRENCY, NO_LONGER_SELECTED, PAGE, RepairOptions, RepairReport, Step},
};
use crate::{
    message::MessageId,
    work_queue::{
        CancelOutcome, ChangeOutcome, PayloadEdit, StoredStatus, TaskInfo, TaskQuery, Tasks,
    },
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
    /// [`Tasks::edit`]. It skips the tasks that were changed since they were counted.
    Edit(PayloadEdit),
    /// [`Tasks::cancel`]
    Cancel,
}

impl TaskRepair {
    /// Adds the status that this repair selects by default. [`RunNow`](Self::RunNow) selects retrying tasks, unless the query
    /// has a status or a due time, because a queued task can be planned for next week.
    #[must_use]
    pub fn narrow(&self, query: TaskQuery) -> TaskQuery {
        let is_chosen =
            query.status.is_some() || query.due_before.is_some() || query.due_after.is_some();
        if *self == Self::RunNow && !is_chosen {
            query.with_status(StoredStatus::Retrying)
        } else {
            query
        }
    }
}

/// The tasks that a query has selected at one time. [`Tasks::select`] returns it.
#[derive(Debug, Clone)]
pub struct TaskSelection {
    tasks: Tasks,
    query: TaskQuery,
    members: Vec<Member>,
}

/// A task as it was when it was counted.
#[derive(Debug, Clone)]
struct Member {
    id: MessageId,
    /// Distinguishes it from a later task with the same ID.
    submitted_at: DateTime<Utc>,
    revision: u64,
    is_waiting: bool,
    next_run_at: Option<DateTime<Utc>>,
    earliest_run_at: Option<DateTime<Utc>>,
}

impl Member {
    fn of(task: TaskInfo) -> Self {
        Self {
            is_waiting: is_waiting(&task),
            submitted_at: task.submitted_at,
            revision: task.revision,
            next_run_at: task.next_run_at,
            earliest_run_at: task.earliest_run_at,
            id: task.id,
        }
    }
}

const fn is_waiting(task: &TaskInfo) -> bool {
    matches!(task.status, StoredStatus::Queued | StoredStatus::Retrying)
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
                    .extend(page.tasks.into_iter().map(|it| (it.id.to_string(), Member::of(it))));
                selection::check_size(members.len())?;
                next = page.next.map(|id| query.with_after(id));
            }
        }
        let members = members.into_values().collect();
        Ok(TaskSelection { tasks: self.clone(), query, members })
    }
}

impl TaskSelection {
    /// The IDs of the tasks, in order.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &str> {
        self.members.iter().map(|member| member.id.as_str())
    }

    /// Keeps only the first `count` tasks.
    #[must_use]
    pub fn first(mut self, count: usize) -> Self {
        self.members.truncate(count);
        self
    }

    /// Counts what a repair would do that may not be meant: run tasks earlier, or drop fields of their payloads. It changes
    /// nothing, and reads the tasks again only for a new payload. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn preview(&self, repair: &TaskRepair) -> Result<TaskRepairPreview> {
        let now = self.tasks.store().timestamp();
        match repair {
            TaskRepair::RunNow => Ok(self.preview_time(now)),
            TaskRepair::Reschedule(time) => Ok(self.preview_time(now.max(*time))),
            TaskRepair::Replace(payload) => {
                self.preview_payload(&PayloadEdit::replace(&payload.to_string())?).await
            }
            TaskRepair::Edit(edit) => self.preview_payload(edit).await,
            TaskRepair::Cancel => Ok(TaskRepairPreview::default()),
        }
    }

    fn preview_time(&self, time: DateTime<Utc>) -> TaskRepairPreview {
        let mut preview = TaskRepairPreview::default();
        for member in self.members.iter().filter(|member| member.is_waiting) {
            let can_move = member.earliest_run_at.is_some_and(|earliest| earliest <= time);
            match member.next_run_at {
                None => preview.unknown_next_run += 1,
                Some(planned) if can_move && time < planned => preview.add_earlier(planned),
                Some(_) => {}
            }
        }
        preview
    }

    async fn preview_payload(&self, edit: &PayloadEdit) -> Result<TaskRepairPreview> {
        let mut preview = TaskRepairPreview::default();
        for members in self.members.chunks(CONCURRENCY) {
            let reads: Vec<_> = members.iter().map(|member| self.current(member)).collect();
            for task in try_join_all(reads).await?.into_iter().flatten() {
                if is_waiting(&task) || (task.is_lost() && task.has_copy) {
                    preview.add_comparison(task.dropped_by(edit));
                }
            }
        }
        Ok(preview)
    }

    /// Returns the task if the query still selects it.
    async fn current(&self, member: &Member) -> Result<Option<TaskInfo>> {
        let task = self.tasks.get(&member.id).await?;
        Ok(task.filter(|task| task.submitted_at == member.submitted_at && self.query.selects(task)))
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
        let tasks = &self.tasks;
        let id = &self.members[index].id;
        if self.current(&self.members[index]).await?.is_none() {
            return Ok(Step::Skipped(NO_LONGER_SELECTED.to_owned()));
        }
        let outcome = match repair {
            TaskRepair::RunNow => tasks.run_now(id).await?,
            TaskRepair::Reschedule(time) => tasks.reschedule(id, *time).await?,
            TaskRepair::Replace(payload) => tasks.replace_json(id, payload).await?,
            TaskRepair::Edit(edit) => tasks.edit(id, self.members[index].revision, edit).await?,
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
