//! What earlier processes have left, read before the service starts.

use std::{collections::BTreeMap, sync::Arc};

use postrider_core::{ErrorKind, QueueInfo, Result};

use crate::{
    io::Need,
    service::{Service, part::Phase},
    store::{
        Item, ItemQuery, Scan, Store,
        kinds::{LINE_CHECK, SAGA, SAGA_MAIL},
    },
    work_queue::Merger,
};

const PAGE: usize = 1_000;

/// An item that another process has claimed. If that has died, the item is due when its lease ends.
pub(super) struct Claim {
    pub(super) store: Arc<dyn Store>,
    pub(super) kind: &'static str,
    pub(super) item: Item,
}

#[derive(Default)]
pub(super) struct Before {
    pub(super) stores: Vec<Arc<dyn Store>>,
    pub(super) queues: BTreeMap<String, QueueInfo>,
    pub(super) claims: Vec<Claim>,
}

impl Before {
    /// Also checks the keys of committed tasks. A worker could otherwise start a task before its duplicates have joined it.
    pub(super) fn read(service: &Service) -> Result<impl Future<Output = Result<Self>> + use<>> {
        let (transport, topology) = (Arc::clone(&service.transport), service.plan()?.topology());
        Need::IDLE.check(&*transport)?;
        let mut stores = service.stores.clone();
        for part in &service.parts {
            stores.extend(part.plan(&transport)?.stores);
        }
        let has = |phase| service.parts.iter().any(|part| part.phase() == phase);
        let (has_sagas, has_relay) = (has(Phase::Sagas), has(Phase::Sagas) || has(Phase::Relays));
        let kinds = [(SAGA, has_sagas), (SAGA_MAIL, has_sagas), (LINE_CHECK, has_relay)];
        // A service is not `Sync`, so the future must not borrow it.
        Ok(async move {
            let mut before = Self::default();
            for queue in topology.queues.iter().filter(|queue| !queue.exclusive) {
                let info = transport.queue_info(&queue.name).await?;
                before.queues.extend(info.map(|info| (queue.name.to_string(), info)));
            }
            for store in stores {
                if before.stores.iter().any(|known| crate::store::is_same(known, &store)) {
                    continue;
                }
                match Merger::new(&transport, &store).round().await {
                    // A look reports the task that stays.
                    Err(error) if error.kind() == ErrorKind::Invalid => {}
                    merged => merged?,
                }
                for (kind, _) in kinds.iter().filter(|(_, is_claimed)| *is_claimed) {
                    before.read_claims(&store, kind).await?;
                }
                before.stores.push(store);
            }
            Ok(before)
        })
    }

    async fn read_claims(&mut self, store: &Arc<dyn Store>, kind: &'static str) -> Result<()> {
        let mut pages = Scan::new(ItemQuery::new(kind, PAGE), PAGE);
        while let Some(items) = pages.next(&**store).await? {
            let claimed =
                items.into_iter().filter(|item| item.owner.is_some() && item.due.is_some());
            self.claims.extend(claimed.map(|item| Claim { store: Arc::clone(store), kind, item }));
        }
        Ok(())
    }
}

impl Claim {
    /// Whether its owner has neither changed it nor renewed its lease, and no process has taken it over.
    pub(super) async fn stands_still(&self) -> Result<bool> {
        Ok(self.store.item(self.kind, &self.item.key).await?.as_ref() == Some(&self.item))
    }
}
