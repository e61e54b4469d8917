//! Changes parts of a schedule that was set at run time, and keeps the rest. For the command line; it is not a stable API.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result};
use serde_json::value::RawValue;

use super::{
    Schedules,
    record::Record,
    run_time::{Stored, StoredTask},
};
use crate::{
    error::PublishError,
    store::kinds::RUN_TIME_SCHEDULE,
    work_queue::{SubmitOptions, WorkQueue},
};

/// The parts of a schedule to change. `None` keeps a part.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ScheduleEdit<'a> {
    /// Its interval.
    pub every: Option<Duration>,
    /// Its cron expression.
    pub cron: Option<String>,
    /// The time zone of that.
    pub time_zone: Option<String>,
    /// The queue of its task, without a prefix.
    pub queue: Option<&'a str>,
    /// The type of its task. With another queue, the default is the name of that.
    pub task_type: Option<&'a str>,
    /// The whole payload of its task.
    pub payload: Option<&'a RawValue>,
    /// Whether its task must be stored from now on.
    pub stores: bool,
}

/// A schedule with an edit that is not saved yet.
#[derive(Debug)]
#[non_exhaustive]
pub struct EditedSchedule {
    /// Whether the task differs from the stored one.
    pub replaces_task: bool,
    /// What the new task lacks, as clauses without a full stop.
    pub warnings: Vec<String>,
    name: String,
    old: Stored,
    new: Stored,
}

impl Schedules {
    /// Applies an edit without saving it. Returns `None` unless this schedule was set at run time.
    #[doc(hidden)]
    pub async fn edited(
        &self,
        queue: &WorkQueue,
        name: &str,
        edit: &ScheduleEdit<'_>,
    ) -> Result<Option<EditedSchedule>> {
        let Some((RUN_TIME_SCHEDULE, item)) = self.find(name).await? else { return Ok(None) };
        let Some(old) = Record::decode(Some(&item))?.stored else { return Ok(None) };
        let (task, warnings) =
            edited_task(&old.task, queue, edit).map_err(|it| it.with_context("schedule", name))?;
        let mut new = Stored { task, ..old.clone() };
        if edit.every.is_some() || edit.cron.is_some() {
            (new.interval, new.cron) = (edit.every, edit.cron.clone());
        }
        // An interval has no time zone.
        let kept_zone = new.time_zone.take().filter(|_| new.cron.is_some());
        new.time_zone = edit.time_zone.clone().or(kept_zone);
        let (replaces_task, name) = (new.task != old.task, name.to_owned());
        Ok(Some(EditedSchedule { replaces_task, warnings, name, old, new }))
    }

    /// Saves an edit, unless the schedule was changed since.
    #[doc(hidden)]
    pub async fn save_edited(&self, edited: &EditedSchedule) -> Result<()> {
        self.save(&edited.name, &edited.new, Some(&edited.old)).await
    }
}

fn edited_task(
    old: &StoredTask,
    work_queue: &WorkQueue,
    edit: &ScheduleEdit<'_>,
) -> Result<(StoredTask, Vec<String>)> {
    let queue = edit.queue.unwrap_or(&old.queue);
    let usual_type = if queue == old.queue { &old.task_type } else { queue };
    let (task_type, is_stored) =
        (edit.task_type.unwrap_or(usual_type), old.is_stored || edit.stores);
    let is_same = (queue, task_type, is_stored) == (&*old.queue, &*old.task_type, old.is_stored);
    match edit.payload {
        None if is_same => Ok((old.clone(), Vec::new())),
        None => {
            let why = "another queue, type or storage makes a new task; give its payload too";
            Err(Error::new(ErrorKind::Invalid, "set", why))
        }
        Some(payload) if is_same => {
            let (task, dropped) = old.with_payload(payload.get())?;
            let warning = format!("the new payload drops {}", dropped.join(", "));
            Ok((task, Vec::from_iter((!dropped.is_empty()).then_some(warning))))
        }
        Some(payload) => {
            let options = SubmitOptions::default();
            let options = if is_stored { options.stored() } else { options };
            let template = work_queue
                .named_template((queue, task_type), &payload, &options)
                .map_err(PublishError::flatten)?;
            let warning = format!(
                "the payload and the options of the task '{}', such as its priority, are not kept",
                old.task_type
            );
            Ok((StoredTask::new(queue, &template, &options)?, vec![warning]))
        }
    }
}
