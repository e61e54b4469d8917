//! Which running instances define which schedules. Each has one item, however many schedules it has.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::info::Definition;
use crate::store::{
    Changes, Expected, Item, ItemChange, ItemQuery, Store, Tenant, kinds::SCHEDULER,
};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Presence {
    /// The instance counts as stopped from then on.
    pub(super) until: DateTime<Utc>,
    pub(super) schedules: BTreeMap<String, Definition>,
}

impl Presence {
    pub(super) fn put(&self, key: &str) -> ItemChange {
        let json = serde_json::to_vec(self).expect("JSON can represent a presence");
        ItemChange::put(SCHEDULER, key, json)
    }

    fn decode(item: &Item) -> Option<Self> {
        serde_json::from_slice(&item.data).ok()
    }
}

/// The running instances of a tenant.
#[derive(Debug, Default)]
pub(super) struct Instances(Vec<Presence>);

impl Instances {
    pub(super) async fn read(
        store: &dyn Store,
        tenant: &Tenant,
        now: DateTime<Utc>,
    ) -> Result<Self> {
        let items = items(store, tenant).await?;
        Ok(Self(items.iter().filter_map(Presence::decode).filter(|it| it.until > now).collect()))
    }

    /// Returns the definition of each instance that has the schedule.
    pub(super) fn definitions(&self, name: &str) -> impl Iterator<Item = &Definition> {
        self.0.iter().filter_map(move |presence| presence.schedules.get(name))
    }
}

/// Deletes the items of instances that have stopped or crashed.
pub(super) async fn delete_stopped(
    store: &dyn Store,
    tenant: &Tenant,
    now: DateTime<Utc>,
) -> Result<()> {
    let mut changes = Changes::new();
    for item in items(store, tenant).await? {
        if Presence::decode(&item).is_some_and(|presence| presence.until <= now) {
            let unchanged = Expected::Version(item.version);
            changes = changes.item(ItemChange::delete(SCHEDULER, item.key).expect(unchanged));
        }
    }
    if changes.is_empty() { Ok(()) } else { store.commit(changes).await }
}

async fn items(store: &dyn Store, tenant: &Tenant) -> Result<Vec<Item>> {
    store.items(&ItemQuery::new(SCHEDULER, usize::MAX).with_prefix(tenant.item_key(""))).await
}
