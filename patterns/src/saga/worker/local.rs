//! Serves the clients in the process of an instance.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::Result;
use tokio_util::sync::CancellationToken;

use super::instance::Instance;
use crate::{
    saga::client::{LocalInstance, OpenSaga, Outcomes, Start},
    store::{Changes, Item, ItemChange, Store, Tenant},
};

#[async_trait]
impl LocalInstance for Instance {
    fn has_function(&self, name: &str) -> bool {
        self.functions.contains_key(name)
    }

    fn has_saga(&self, saga_id: &str) -> bool {
        self.slots.contains(saga_id)
    }

    fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    fn outcomes(&self) -> &Arc<Outcomes> {
        &self.outcomes
    }

    fn lend_place(&self) -> Box<dyn Send + Sync> {
        Box::new(self.slots.lend())
    }

    fn tenant(&self) -> &Tenant {
        &self.lanes.tenant
    }

    async fn start(self: Arc<Self>, start: &Start<'_>) -> Result<bool> {
        self.start_once(start, None).await
    }

    async fn start_on_commit(self: Arc<Self>, start: &Start<'_>) -> Result<Changes> {
        self.prepare_start(start).await
    }

    async fn save(
        self: Arc<Self>,
        store: &dyn Store,
        open: OpenSaga,
        others: Changes,
    ) -> Result<()> {
        let change = open.change();
        let wakes = open.wakes();
        let data = change.data.clone().unwrap_or_default();
        let mut item = Item { data, due: change.due, ..open.item };
        // A stop must wait for the commit, or it could not hand the saga over.
        let _taking = (!self.stop.is_cancelled()).then(|| self.tasks.token());
        let slot = if wakes { self.take(&mut item, &open.lane) } else { None };
        let change = ItemChange { due: item.due, owner: item.owner, ..change };
        let committed = store.commit(Changes::new().item(change).and(others)).await;
        item.version += 1;
        match slot {
            // The task finds out whether the commit has succeeded.
            Some(slot) => self.spawn(slot, None),
            None if committed.is_ok() => drop(self.slots.update(&item)),
            None => {}
        }
        committed
    }
}
