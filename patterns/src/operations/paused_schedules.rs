//! Lists the paused schedules of a store as problems, so that no pause is forgotten.

use std::sync::Arc;

use postrider_core::Result;

use super::{FleetProblem, problems::count};
use crate::{
    schedule::{ScheduleState, Schedules},
    service::{ProblemKind, Severity},
    store::Store,
};

const MAX_LISTED: usize = 10;

/// How many run-time schedules of a tenant are searched. No index finds the paused ones, and surveys are frequent.
const MAX_READ: usize = 1_000;

pub(super) async fn read(store: &Arc<dyn Store>) -> Result<Vec<FleetProblem>> {
    let mut schedules = Schedules::list_all(store).await?;
    for tenant in Schedules::run_time_tenants(store).await? {
        let page = Schedules::new(store, tenant).list_run_time(None, MAX_READ).await?;
        schedules.extend(page.schedules);
    }
    schedules.retain(|it| it.state == ScheduleState::Paused);
    let notice = |message| FleetProblem::new(Severity::Notice, ProblemKind::Schedule, message);
    let listed = schedules.iter().take(MAX_LISTED).map(|it| FleetProblem {
        subject: Some(it.name.clone()),
        ..notice(format!("schedule '{}' is paused, and its ticks are dropped", it.name))
    });
    let all = (schedules.len() > MAX_LISTED).then(|| {
        notice(format!("at least {} are paused", count(schedules.len() as u64, "schedule")))
    });
    Ok(listed.chain(all).collect())
}
