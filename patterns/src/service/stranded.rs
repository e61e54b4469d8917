//! Describes the work that waits for an absent tenant as a problem.

use serde::{Deserialize, Serialize};

use super::{
    command_line::command_line,
    problems::counted_up_to_many,
    snapshot::{Problem, ProblemKind, Severity},
};
use crate::store::{Tenant, TenantInfo};

/// The arguments of [`Tenants::reassign`](crate::store::Tenants::reassign) that repair a [`Problem`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Reassignment {
    /// The absent tenant that has the work.
    pub from: Tenant,
    /// The tenant that has found the problem. It should only get the work if its program has replaced the other one.
    pub to: Tenant,
}

impl Reassignment {
    pub(crate) fn command(&self) -> Option<String> {
        command_line("tenants reassign", &[Some(self.from.as_str()), Some(self.to.as_str())])
    }
}

impl Problem {
    /// Its kind is that of the first work in the message.
    pub(crate) fn stranded(absent: &TenantInfo, own: &Tenant) -> Self {
        let TenantInfo { tenant, sagas, messages, schedules, parked_tasks, .. } = absent;
        let mut work = vec![
            (ProblemKind::Saga, *sagas, "saga", "sagas"),
            (ProblemKind::Outbox, *messages, "message in the outbox", "messages in the outbox"),
            (ProblemKind::Schedule, *schedules, "schedule", "schedules"),
            (ProblemKind::Backlog, *parked_tasks, "parked task", "parked tasks"),
        ];
        work.retain(|(_, count, ..)| *count > 0);
        let kind = work.first().map_or(ProblemKind::Unknown, |(kind, ..)| *kind);
        let verb = if matches!(work[..], [(_, 1, ..)]) { "waits" } else { "wait" };
        let work: Vec<_> = work
            .iter()
            .map(|(_, count, one, several)| counted_up_to_many(*count, one, several))
            .collect();
        let reassignment = Reassignment { from: tenant.clone(), to: own.clone() };
        let command = reassignment.command();
        let message = format!(
            "{} {verb} for tenant '{tenant}', which is not running; start it, or if '{own}' has replaced it, run `{}`",
            work.join(" and "),
            command.as_deref().unwrap_or("postrider tenants reassign"),
        );
        Self { reassignment: Some(reassignment), ..Self::new(Severity::Degraded, kind, message) }
    }
}
