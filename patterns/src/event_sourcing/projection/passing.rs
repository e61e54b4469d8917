//! Lets projections handle the last events of an entity before these are erased.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use chrono::TimeDelta;
use futures_util::future::{join_all, try_join_all};
use postrider_core::Result;
use tokio::time::timeout;

use super::{
    Checkpoint, Projection, batch, newest_position,
    scope::{has_passed, until_passed},
};
use crate::store::{ItemQuery, Store, kinds::PROJECTION};

const MAX_WAIT: Duration = Duration::from_secs(5);

/// A projection that is further behind, as in a rebuild, would delay each erasure in vain.
const MAX_LAG: TimeDelta = TimeDelta::minutes(1);

impl Projection {
    /// Waits briefly until all but the `ignored` projections have passed `position`. Returns the names of those that have not.
    pub(in crate::event_sourcing) async fn wait_for_all(
        store: &Arc<dyn Store>,
        position: u64,
        ignored: &BTreeSet<&str>,
    ) -> Result<Vec<String>> {
        let checkpoints = store.items(&ItemQuery::new(PROJECTION, usize::MAX)).await?;
        let behind = checkpoints.into_iter().filter(|item| {
            let is_behind =
                Checkpoint::of(item).is_ok_and(|checkpoint| checkpoint.position < position);
            is_behind && !ignored.contains(&*item.key) && !batch::is_within(&item.key)
        });
        let waits = behind.map(|item| async move {
            let has_passed = wait_for(store, &item.key, position).await?;
            Result::Ok((!has_passed).then_some(item.key))
        });
        Ok(try_join_all(waits).await?.into_iter().flatten().collect())
    }

    /// Waits briefly until these projections have passed the newest event. Returns those that are not known to have.
    pub(in crate::event_sourcing) async fn wait_for_each(
        store: &Arc<dyn Store>,
        names: Vec<String>,
    ) -> Vec<String> {
        let waits = names.into_iter().map(|name| async move {
            let passing = async {
                let end = newest_position(&**store).await?;
                wait_for(store, &name, end).await?;
                // A retired projection needs no wait, but has not passed either.
                has_passed(&**store, &name, end).await
            };
            let is_late = batch::is_within(&name) || !passing.await.unwrap_or(false);
            is_late.then(|| name.clone())
        });
        join_all(waits).await.into_iter().flatten().collect()
    }
}

async fn wait_for(store: &Arc<dyn Store>, name: &str, position: u64) -> Result<bool> {
    let Some(status) = Projection::status(store, name).await?.filter(|status| !status.is_retired)
    else {
        return Ok(true);
    };
    let is_near = status.waiting_since.is_none_or(|since| store.timestamp() - since < MAX_LAG);
    let moves = status.has_instances && !status.is_paused && status.failure.is_none();
    if is_near
        && moves
        && let Ok(passed) = timeout(MAX_WAIT, until_passed(store, name, position)).await
    {
        return passed.map(|()| true);
    }
    has_passed(&**store, name, position).await
}
