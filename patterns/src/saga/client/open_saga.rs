//! Changes the state of an unfinished saga from outside of its task.

use chrono::DateTime;
use postrider_core::Result;

use super::SagaClient;
use crate::{
    saga::format::{
        Condition, Progress, SagaInfo, UNFINISHED, check_tenant, function_lane, storage,
    },
    store::{Changes, Expected, Item, ItemChange, Lane},
};

/// An unfinished saga, as a client has read it to change it.
pub(crate) struct OpenSaga {
    pub(crate) info: SagaInfo,
    /// Whether a result has replaced an earlier one, which may be why the saga is stuck.
    pub(crate) has_new_result: bool,
    pub(crate) item: Item,
    pub(crate) lane: Lane,
    has_new_lane: bool,
}

impl OpenSaga {
    /// Continues the saga, also if it is stuck.
    pub(crate) fn set_progressing(&mut self, progress: &Progress) {
        if self.info.condition() != Condition::Normal {
            self.info.reassess(progress);
        }
        // Instances that lack the function or a patch can still cancel the saga.
        let usual = function_lane(&self.info.name);
        if !self.lane.name.is_empty() && self.lane.name != usual {
            (self.lane.name, self.has_new_lane) = (usual, true);
        }
    }

    /// Whether its change makes the saga due: no instance runs it, and it can do something.
    pub(crate) fn wakes(&self) -> bool {
        let can_go_on = match self.info.condition() {
            // The other steps of a held saga go on.
            Condition::Normal | Condition::Held | Condition::Retried => true,
            Condition::Broken => self.info.holds.is_holding(),
            Condition::Paused => false,
        };
        self.item.owner.is_none() && (can_go_on || self.has_new_result)
    }

    /// Returns the change that stores the state.
    pub(crate) fn change(&self) -> ItemChange {
        let Self { info, item, .. } = self;
        ItemChange {
            due: if self.wakes() { Some(DateTime::UNIX_EPOCH) } else { item.due },
            expected: Expected::Version(item.version),
            lane: self.has_new_lane.then(|| self.lane.clone()),
            wakes_owner: item.owner.is_some(),
            ..info.put(UNFINISHED, item.owner)
        }
    }
}

impl SagaClient {
    /// Returns `None` if the saga has ended, or never started.
    pub(crate) async fn open(&self, saga_id: &str) -> Result<Option<OpenSaga>> {
        let Some(item) = self.store.item(UNFINISHED, saga_id).await? else { return Ok(None) };
        // After the item, so that a change of the lane in between causes a conflict.
        let lane = self.store.lane(UNFINISHED, saga_id).await?;
        let (lane, info) = (self.own_lane("command", saga_id, lane)?, SagaInfo::from_item(&item)?);
        Ok(Some(OpenSaga { info, has_new_result: false, item, lane, has_new_lane: false }))
    }

    /// Returns the lane of a saga, unless it belongs to another tenant.
    pub(crate) fn own_lane(
        &self,
        operation: &'static str,
        saga_id: &str,
        lane: Lane,
    ) -> Result<Lane> {
        let instance = self.local();
        let own = instance.as_ref().map_or(&self.tenant, |it| it.tenant());
        if !self.delivers_inbox && !own.is_none() {
            check_tenant(own, operation, saga_id, &lane)?;
        }
        Ok(lane)
    }

    /// Stores the state together with `changes`, and wakes the saga.
    pub(crate) async fn save(&self, open: OpenSaga, changes: Changes) -> Result<()> {
        if !self.delivers_inbox {
            storage::check(&Changes::new().item(open.change()))?;
        }
        match self.local() {
            Some(instance) => instance.save(&*self.store, open, changes).await,
            None => self.store.commit(Changes::new().item(open.change()).and(changes)).await,
        }
    }
}
