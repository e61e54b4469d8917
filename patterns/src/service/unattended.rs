//! Describes parked tasks, schedules and kept commands that no instance finishes as problems.

use super::{
    command_line::command_line,
    problems::counted,
    snapshot::{Problem, ProblemKind, Severity},
};
use crate::{
    store::{Backlog, Tenant},
    work_queue::HeldLine,
};

impl Problem {
    pub(crate) fn held_line(line: &HeldLine) -> Self {
        Self::new(Severity::Degraded, ProblemKind::Entity, line.describe()).about(&line.task)
    }

    /// It has no part, unlike the backlog of a queue.
    pub(crate) fn parked_without_worker(Backlog { lane, count }: &Backlog) -> Self {
        let (tasks, queue) = (counted(*count, "task", "tasks"), &lane.name);
        let list = command_line("parked list", &[Some(queue)]);
        let message = format!(
            "queue '{queue}' has {tasks} that a limit has parked, and no worker takes them; start its worker with this \
             store, or see `{}`",
            list.as_deref().unwrap_or("postrider parked list")
        );
        Self::new(Severity::Degraded, ProblemKind::Backlog, message).about(queue)
    }

    pub(crate) fn schedules_without_scheduler(tenant: &Tenant) -> Self {
        let message = format!(
            "tenant '{tenant}' has schedules that were set at run time, and no instance runs them; start a service with \
             `run_time_schedules`"
        );
        Self::new(Severity::Degraded, ProblemKind::Schedule, message).about(tenant.as_str())
    }
}
