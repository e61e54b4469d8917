//! Brings back the due times that a clock has set which was ahead.

use std::time::Duration;

use postrider_core::Result;

use super::{
    Limiter, buckets::Buckets, lines::MAX_ALARM, parked::Parked, resumed::MAX_SPREAD,
    usage::IMPLAUSIBLE,
};
use crate::store::{
    Changes, Expected, Item, ItemChange, ItemQuery, decode, is_ahead,
    kinds::{LIMIT_LINE, RESUMED_TASK},
    visit_items,
};

pub(super) async fn repair(limiter: &Limiter) -> Result<()> {
    let buckets @ Buckets { store, env, lines, .. } = &*limiter.buckets;
    for line in due_after(buckets, LIMIT_LINE, MAX_ALARM).await? {
        if lines.is_own(&line.key) {
            let alarm = ItemChange::put(LIMIT_LINE, line.key, "").due_at(env.timestamp());
            store
                .commit(Changes::new().item(alarm.expect(Expected::Version(line.version))))
                .await?;
        }
    }
    let Some(lease) = limiter.rules.max_lease() else { return Ok(()) };
    for task in due_after(buckets, RESUMED_TASK, lease * (MAX_SPREAD + 1) + IMPLAUSIBLE).await? {
        let is_own = decode::<Parked>(&task.data).is_ok_and(|it| lines.is_own(it.line()));
        if let Some(owner) = task.owner.filter(|_| is_own) {
            store.renew(RESUMED_TASK, owner, lease).await?;
        }
    }
    Ok(())
}

/// Returns the items that are due more than `time` from now.
async fn due_after(buckets: &Buckets, kind: &'static str, time: Duration) -> Result<Vec<Item>> {
    let mut query = ItemQuery::new(kind, 0);
    query.due_from = Some(buckets.env.timestamp_after(time));
    let mut found = Vec::new();
    visit_items(&*buckets.store, query, |item| {
        let latest = buckets.env.timestamp_after(time);
        if item.due.is_some_and(|due| is_ahead(due, latest)) {
            found.push(item);
        }
    })
    .await?;
    Ok(found)
}
