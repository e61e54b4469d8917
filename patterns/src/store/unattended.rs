//! Finds the parked tasks and the schedules of a tenant that no instance runs.

use std::{collections::BTreeSet, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::Result;

use super::{
    Backlog, ItemQuery, Lane, Store, Tenant, Tenants,
    kinds::{PARKED_TASK, RUN_TIME_SCHEDULE},
    needs_polling,
    stranded::with_late_tasks,
};

/// Returns those of the `parked` tasks that no worker has looked at in time.
pub(crate) async fn without_worker(
    store: &Arc<dyn Store>,
    mut parked: Vec<Backlog>,
    now: DateTime<Utc>,
) -> Result<Vec<Backlog>> {
    if !parked.is_empty() {
        let mut present = Tenants::new(store).presences().await?;
        present.retain(|it| it.kind == PARKED_TASK && it.is_recent(now));
        parked.retain(|backlog| present.iter().all(|it| it.lane != backlog.lane));
    }
    let has_all = |late: &BTreeSet<Lane>| parked.iter().all(|it| late.contains(&it.lane));
    let late = with_late_tasks(&**store, now, has_all).await?;
    parked.retain(|backlog| late.contains(&backlog.lane));
    Ok(parked)
}

/// Returns the tenants that have schedules which were set at run time, with one query for each.
pub(crate) async fn with_run_time_schedules(store: &dyn Store) -> Result<Vec<Tenant>> {
    let (mut query, mut tenants) = (ItemQuery::new(RUN_TIME_SCHEDULE, 1), Vec::new());
    while let Some(item) = store.items(&query).await?.pop() {
        // `0` follows the `/` that ends the tenant.
        query.after = format!("{}0", item.key.split('/').next().unwrap_or_default());
        tenants.push(Tenant::split_item_key(&item.key).0);
    }
    Ok(tenants)
}

pub(crate) async fn has_run_time_scheduler(
    store: &Arc<dyn Store>,
    tenant: &Tenant,
    now: DateTime<Utc>,
) -> Result<bool> {
    let presences = Tenants::new(store).presences().await?;
    let mut own =
        presences.iter().filter(|it| it.kind == RUN_TIME_SCHEDULE && it.lane.tenant == *tenant);
    // In a store in memory, it is recorded only once.
    Ok(own.any(|it| it.is_recent(now) || !needs_polling(&**store)))
}
