//! What operators see of a schedule.

use std::fmt;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::store::Tenant;

/// The state of a schedule, as [`Schedules`](super::Schedules) returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// The tenant that owns the schedule.
    pub tenant: Tenant,
    /// The name. It ends with `@` and the name of its service if another service has a schedule of that name, too.
    pub name: String,
    /// The definition that is in force.
    pub definition: Definition,
    /// Whether it was [set at run time](super::Schedules::set), and not by the code of a program.
    pub is_set_at_run_time: bool,
    /// Whether it runs.
    pub state: ScheduleState,
    /// Whether an operator has paused it, also if no instance defines it.
    pub is_paused: bool,
    /// The number of running instances with this definition. One that has crashed counts for up to a minute. For a
    /// schedule that was set at run time, it is 1 if any instance runs those.
    pub instances: usize,
    /// Other definitions of running instances. One of them takes over when [`instances`](Self::instances) is 0.
    pub waiting_definitions: Vec<Definition>,
    /// The next tick. It is in the past while that tick is late. `None` if the schedule is paused or undefined, and for
    /// a second after it was resumed.
    pub next_run: Option<DateTime<Utc>>,
    /// Whether the next tick is more than 5 seconds late: its instances have crashed, their part `scheduler` is paused, or
    /// it waits for the previous run.
    pub is_late: bool,
    /// The latest run.
    pub last_run: Option<Run>,
    /// The latest ticks that did not run.
    pub last_skip: Option<Skip>,
    /// The ID of a [manual run](super::Schedules::run_now) that no instance has committed yet.
    pub requested_run: Option<Uuid>,
    /// Why a run could not be committed, until the next one is.
    pub problem: Option<String>,
}

impl ScheduleInfo {
    /// Describes what an operator should know besides the state and the runs. The [`problem`](Self::problem) is first.
    #[doc(hidden)]
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.problem.clone());
        if self.state == ScheduleState::Undefined && self.is_set_at_run_time {
            notes.push("no running service calls `run_time_schedules`".to_owned());
        } else if self.state == ScheduleState::Undefined {
            notes.push("no running instance defines it".to_owned());
        }
        if self.is_late && self.problem.is_none() {
            notes.push("late; is its scheduler down or paused, or a run unfinished?".to_owned());
        }
        notes.extend(self.requested_run.map(|_| "a manual run is requested".to_owned()));
        notes.extend(self.waiting_definitions.iter().map(|it| format!("will change to {it}")));
        notes.extend(self.last_skip.iter().map(|Skip { time, reason }| {
            format!("last skipped at {} ({})", time.format("%F %T UTC"), reason.as_str())
        }));
        notes
    }
}

/// A page of [`Schedules::list_run_time`](super::Schedules::list_run_time).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SchedulePage {
    /// The schedules, in the order of their names.
    pub schedules: Vec<ScheduleInfo>,
    /// The name after which the next page begins. `None` on the last page.
    pub next: Option<String>,
}

/// The times and the action of a schedule. Instances with equal definitions share the ticks.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Definition {
    /// The cron expression, or an interval such as `every 90s`.
    pub timing: String,
    /// The time zone of a cron expression.
    pub time_zone: Option<String>,
    /// `task`, `event` or `saga`, followed by its type or name.
    pub action: String,
}

impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { timing, time_zone, action } = self;
        match time_zone {
            Some(zone) => write!(f, "{timing} ({zone}), {action}"),
            None => write!(f, "{timing}, {action}"),
        }
    }
}

/// Whether a schedule runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ScheduleState {
    /// Its ticks are committed.
    Active,
    /// An operator has paused it.
    Paused,
    /// Its latest run could not be committed; see [`ScheduleInfo::problem`].
    Failing,
    /// No running instance defines it: it was removed from the program, or the program is down.
    Undefined,
}

impl ScheduleState {
    /// The name in lower case.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Paused => "paused",
            Self::Failing => "failing",
            Self::Undefined => "undefined",
        }
    }
}

/// A tick that was committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Run {
    /// The ID of its task, event or saga.
    pub id: Uuid,
    /// The scheduled time, or that of the request for a manual run.
    pub time: DateTime<Utc>,
    /// When an instance committed it.
    pub committed_at: DateTime<Utc>,
    /// Whether an operator has requested it.
    pub is_manual: bool,
}

/// Ticks that did not run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Skip {
    /// The tick, or the first of several that were missed together.
    pub time: DateTime<Utc>,
    /// Why it did not run.
    pub reason: SkipReason,
}

/// Why a tick did not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SkipReason {
    /// It was [missed](super::Missed).
    Missed,
    /// The previous run was [unfinished](super::Overlap::Skip).
    Overlap,
}

impl SkipReason {
    /// The name in lower case.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Missed => "missed",
            Self::Overlap => "overlap",
        }
    }
}
