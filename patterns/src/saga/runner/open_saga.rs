//! Changes the state of an unfinished saga from outside of its task.

use chrono::DateTime;
use postrider_core::Result;

use super::{
    client::SagaClient,
    info::{SagaInfo, SagaStatus},
    lanes::{check_tenant, function_lane},
    storage::{self, UNFINISHED},
};
use crate::{
    saga::Progress,
    store::{Changes, Expected, Item, ItemChange, Lane},
};

/// An unfinished saga, as a client has read it to change it.
pub(super) struct OpenSaga {
    pub(super) info: SagaInfo,
    /// Whether the change wakes the saga although it is stuck.
    pub(super) wakes_stuck: bool,
    item: Item,
    lane: Lane,
    has_new_lane: bool,
}

impl OpenSaga {
    /// Continues the saga, also if it is stuck.
    pub(super) fn set_progressing(&mut self, progress: &Progress) {
        if self.info.status == SagaStatus::Stuck {
            self.info.set_progressing(progress);
        }
        // Instances that lack the function or a patch can still cancel the saga.
        let usual = function_lane(&self.info.name);
        if !self.lane.name.is_empty() && self.lane.name != usual {
            (self.lane.name, self.has_new_lane) = (usual, true);
        }
    }

    /// Returns the change that stores the state. It makes the saga due, unless an instance runs it or it stays stuck.
    pub(super) fn change(&self) -> ItemChange {
        let Self { info, item, .. } = self;
        let wakes = item.owner.is_none() && (info.status != SagaStatus::Stuck || self.wakes_stuck);
        ItemChange {
            due: if wakes { Some(DateTime::UNIX_EPOCH) } else { item.due },
            owner: item.owner,
            expected: Expected::Version(item.version),
            lane: self.has_new_lane.then(|| self.lane.clone()),
            ..ItemChange::put(UNFINISHED, &*item.key, info.encode())
        }
    }
}

impl SagaClient {
    /// Returns `None` if the saga has ended, or never started.
    pub(super) async fn open(&self, saga_id: &str) -> Result<Option<OpenSaga>> {
        let Some(item) = self.store.item(UNFINISHED, saga_id).await? else { return Ok(None) };
        // After the item, so that a change of the lane in between causes a conflict.
        let lane = self.store.lane(UNFINISHED, saga_id).await?;
        let (lane, info) =
            (self.own_lane("command", saga_id, lane).await?, SagaInfo::from_item(&item)?);
        // The other steps of a held saga go on.
        let wakes_stuck = info.holds.is_holding() && !info.is_paused();
        Ok(Some(OpenSaga { info, wakes_stuck, item, lane, has_new_lane: false }))
    }

    /// Returns the lane of a saga after a takeover, unless it belongs to another tenant.
    pub(super) async fn own_lane(
        &self,
        operation: &'static str,
        saga_id: &str,
        mut lane: Lane,
    ) -> Result<Lane> {
        if self.is_postman {
            return Ok(lane);
        }
        if let Some(instance) = self.instance.upgrade() {
            lane = instance.membership.wait_for_saga(saga_id, lane).await?;
            check_tenant(&instance.lanes.tenant, operation, saga_id, &lane)?;
        } else if !self.tenant.is_none() {
            check_tenant(&self.tenant, operation, saga_id, &lane)?;
        }
        Ok(lane)
    }

    /// Stores the state together with `changes`, and wakes the saga.
    pub(super) async fn save(&self, open: OpenSaga, changes: Changes) -> Result<()> {
        let put = open.change();
        let OpenSaga { info, wakes_stuck, mut item, lane, .. } = open;
        (item.data, item.due) = (put.data.clone().unwrap_or_default(), put.due);
        if !self.is_postman {
            storage::check(&Changes::new().item(put.clone()))?;
        }
        let instance = self.instance.upgrade();
        let mut slot = None;
        // A stop must wait for the commit, or it could not hand the saga over.
        let running = instance.as_ref().filter(|instance| !instance.stop.is_cancelled());
        let _taking = running.map(|instance| instance.tasks.token());
        if item.owner.is_none() && (info.status != SagaStatus::Stuck || wakes_stuck) {
            slot = instance.as_ref().and_then(|instance| instance.take(&mut item, &lane));
        }
        let put = ItemChange { due: item.due, owner: item.owner, ..put };
        let committed = self.store.commit(Changes::new().item(put).and(changes)).await;
        item.version += 1;
        match (instance, slot) {
            // The task finds out whether the commit has succeeded.
            (Some(instance), Some(slot)) => instance.spawn(slot, None),
            (Some(instance), None) if committed.is_ok() => drop(instance.slots.update(&item)),
            _ => {}
        }
        committed
    }
}
