//! Finds the work that waits for a tenant which is not running.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, de::IgnoredAny};

use super::{
    ABSENT_AFTER, Item, ItemQuery, Lane, Scan, Store, Tenant, TenantInfo,
    kinds::{LIMIT_LINE, SCHEDULER},
};

/// The tenant of a line costs a query, so only this many of each page are looked up, and one of each queue.
const SAMPLES: usize = 20;

/// Returns the absent tenants other than `own`, with only the work that nothing runs.
pub(crate) async fn stranded(
    store: &dyn Store,
    mut listed: Vec<TenantInfo>,
    own: &Tenant,
    now: DateTime<Utc>,
) -> Result<Vec<TenantInfo>> {
    listed.retain(|it| !it.is_running && !it.tenant.is_none() && it.tenant != *own);
    let has_all = |late: &BTreeSet<Lane>| {
        let mut parking = listed.iter().filter(|it| it.parked_tasks > 0);
        parking.all(|it| late.iter().any(|lane| lane.tenant == it.tenant))
    };
    let late = with_late_tasks(store, now, has_all).await?;
    for info in &mut listed {
        // A relay on the same virtual host publishes for a tenant that never had one.
        if info.last_seen.is_none() && info.tenant.shares_virtual_host(own) {
            info.messages = 0;
        }
        if late.iter().all(|lane| lane.tenant != info.tenant) {
            info.parked_tasks = 0;
        }
    }
    listed.retain(|it| it.sagas + it.messages + it.schedules + it.parked_tasks > 0);
    Ok(listed)
}

/// Returns lanes with parked tasks that no worker has looked at in time, at least until they `suffice`. Stored tasks can be in a
/// lane without a presence.
pub(super) async fn with_late_tasks(
    store: &dyn Store,
    now: DateTime<Utc>,
    suffice: impl Fn(&BTreeSet<Lane>) -> bool + Send,
) -> Result<BTreeSet<Lane>> {
    let mut pages = Scan::of(ItemQuery::new(LIMIT_LINE, 0).by_due_time());
    let mut lanes = BTreeSet::new();
    let is_late = |line: &Item| line.due.is_some_and(|due| due < now - ABSENT_AFTER);
    while !suffice(&lanes)
        && let Some(page) = pages.next(store).await?
    {
        // The key of a line ends with its queue.
        let mut queues = BTreeSet::new();
        for (index, line) in page.iter().enumerate() {
            if is_late(line) && (queues.insert(line.key.rsplit('.').next()) || index < SAMPLES) {
                lanes.insert(store.lane(LIMIT_LINE, &line.key).await?);
            }
        }
        if page.last().is_none_or(|line| !is_late(line)) {
            break;
        }
    }
    Ok(lanes)
}

/// Whether an item is that of a schedule which no operator has removed.
pub(super) fn is_defined_schedule(item: &Item) -> bool {
    #[derive(Deserialize)]
    struct Schedule {
        definition: Option<IgnoredAny>,
    }
    !matches!(serde_json::from_slice(&item.data), Ok(Schedule { definition: None }))
}

/// Returns the tenants with a running scheduler.
pub(super) async fn with_schedulers(
    store: &dyn Store,
    now: DateTime<Utc>,
) -> Result<BTreeSet<Tenant>> {
    #[derive(Deserialize)]
    struct Scheduler {
        until: DateTime<Utc>,
    }
    let items = store.items(&ItemQuery::new(SCHEDULER, usize::MAX)).await?;
    let running = items.iter().filter(|item| {
        serde_json::from_slice::<Scheduler>(&item.data).is_ok_and(|it| it.until > now)
    });
    Ok(running.map(|item| Tenant::split_item_key(&item.key).0).collect())
}
