//! Which running instances define which schedules. Each has one item, however many schedules it has.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Result};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{info::Definition, policy::MAX_LATENESS};
use crate::store::{
    ABSENT_AFTER, Changes, Expected, Item, ItemChange, ItemQuery, PRESENCE_INTERVAL, Store, Tenant,
    kinds::SCHEDULER,
};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Presence {
    /// The instance counts as stopped from then on.
    pub(super) until: DateTime<Utc>,
    /// When it was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) at: Option<DateTime<Utc>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service: Option<String>,
    /// By the names in the keys of their records.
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

    /// Whether the clock of its instance was far ahead of this one.
    fn is_ahead(&self, now: DateTime<Utc>) -> bool {
        self.at.unwrap_or(self.until - ABSENT_AFTER) > now + MAX_LATENESS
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
        Ok(Self(
            items
                .iter()
                .filter_map(Presence::decode)
                .filter(|it| it.until > now && !it.is_ahead(now))
                .collect(),
        ))
    }

    /// Returns the definition of each instance that has the schedule.
    pub(super) fn definitions(&self, name: &str) -> impl Iterator<Item = &Definition> {
        self.0.iter().filter_map(move |presence| presence.schedules.get(name))
    }

    /// Leaves out the instances that are known to belong to other services.
    pub(super) fn of_service(mut self, service: Option<&String>) -> Self {
        self.0.retain(|it| it.service.as_ref().zip(service).is_none_or(|(its, own)| its == own));
        self
    }
}

/// Finds out whether an instance is running whose clock is ahead. Either clock may be the wrong one, and the two would
/// keep setting the schedules back and forth.
#[derive(Debug, Default)]
pub(super) struct FasterClocks(Mutex<Option<(Vec<Item>, Instant)>>);

impl FasterClocks {
    /// `own` is the key of this instance's presence.
    pub(super) async fn are_running(
        &self,
        store: &dyn Store,
        tenant: &Tenant,
        own: &str,
        env: &Env,
    ) -> Result<bool> {
        let (mut ahead, now) = (items(store, tenant).await?, env.timestamp());
        ahead.retain(|item| {
            item.key != own && Presence::decode(item).is_some_and(|it| it.is_ahead(now))
        });
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.take_if(|(earlier, _)| *earlier != ahead);
        // One that has crashed no longer renews its presence.
        let (ahead, since) = seen.get_or_insert((ahead, env.now()));
        Ok(!ahead.is_empty() && env.now() - *since < PRESENCE_INTERVAL * 3 / 2)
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
