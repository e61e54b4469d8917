//! Counts the work in a store that needs a running instance now.

use std::{collections::BTreeSet, sync::Arc};

use chrono::TimeDelta;
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use crate::{
    schedule::due_schedule,
    store::{
        Item, ItemQuery, PAGE_BYTES, Store, Tenant,
        kinds::{LINED_COMMAND, OUTBOX, RUN_TIME_SCHEDULE, SAGA, SAGA_MAIL, SCHEDULE, TASK_MERGE},
    },
};

/// Of each kind of work, so that the time of a count does not grow with the backlog.
const MAX: usize = 1_000;

/// An item that an instance works on is due when its lease ends.
const LEASE_HORIZON: TimeDelta = TimeDelta::minutes(1);

/// For the command `backlog`: work that is due or in progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DueWork {
    /// Committed messages that wait for a relay, and kept commands that wait for their entities.
    pub outbox: u64,
    /// Sagas that run or can go on, and the signals and results that are on their way to them.
    pub sagas: u64,
    /// Schedules with a tick or a manual run.
    pub ticks: u64,
    /// The sum.
    pub total: u64,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

impl DueWork {
    /// Counts the work of all tenants unless one is given, and of all saga functions and schedules unless there are `names`.
    ///
    /// # Errors
    ///
    /// Those of the store.
    pub async fn read(
        store: &Arc<dyn Store>,
        tenant: Option<&Tenant>,
        names: &BTreeSet<String>,
    ) -> Result<Self> {
        let is_own = |other: &Tenant| other.is_none() || tenant.is_none_or(|it| it == other);
        let is_named = |name: &str| names.is_empty() || names.contains(name);
        let (mut work, now) = (Self::default(), store.timestamp());
        // The outbox is last, so that a message which moves on to it is counted twice rather than never.
        for kind in [LINED_COMMAND, TASK_MERGE, OUTBOX] {
            let lanes = store.backlog_up_to(kind, MAX as u64).await?;
            work.outbox +=
                lanes.iter().filter(|it| is_own(&it.lane.tenant)).map(|it| it.count).sum::<u64>();
        }

        let (sagas, has_more_sagas) = due(&**store, SAGA).await?;
        for saga in sagas {
            let named = serde_json::from_slice::<Named>(&saga.data);
            if named.ok().is_none_or(|it| is_named(&it.name))
                && (tenant.is_none() || is_own(&store.lane(SAGA, &saga.key).await?.tenant))
            {
                work.sagas += 1;
            }
        }
        // Any instance with sagas delivers all mail.
        work.sagas += due(&**store, SAGA_MAIL).await?.0.len() as u64;

        let (set, has_more_ticks) = due(&**store, RUN_TIME_SCHEDULE).await?;
        let defined = store.items(&ItemQuery::new(SCHEDULE, usize::MAX)).await?;
        let is_counted = |item: &Item| is_own(&Tenant::split_item_key(&item.key).0);
        let defined = defined.iter().filter(|it| is_counted(it));
        let defined = defined.filter_map(|it| due_schedule(it, now)).filter(|name| is_named(name));
        work.ticks = (defined.count() + set.iter().filter(|it| is_counted(it)).count()) as u64;

        // The work of others may hide this one's, and a wrong zero would strand it.
        work.sagas = work.sagas.max(has_more_sagas.into());
        work.ticks = work.ticks.max(has_more_ticks.into());
        Ok(Self { total: work.outbox + work.sagas + work.ticks, ..work })
    }
}

/// Returns the first items that are due or have an owner, and whether more may be due.
async fn due(store: &dyn Store, kind: &'static str) -> Result<(Vec<Item>, bool)> {
    let mut query = ItemQuery::new(kind, MAX).by_due_time();
    query.max_bytes = PAGE_BYTES;
    let (mut items, now) = (store.items(&query).await?, store.timestamp());
    let has_more = query.is_full(&items) && items.last().is_some_and(|last| last.due <= Some(now));
    items.retain(|it| it.due <= Some(if it.owner.is_some() { now + LEASE_HORIZON } else { now }));
    Ok((items, has_more))
}
