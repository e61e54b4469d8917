//! Records which tenants have used only in-memory brokers, and which of their parts are running.
//!
//! Each running part of such a tenant has an item, which stays after its end. Any other tenant has one permanent item. A
//! [`Presence`](super::Presence) cannot hold these facts, because instances share it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::{Item, ItemQuery, Presence, Store, Tenant, decode, kinds::MEMBER};

/// The rest of the key of the permanent item.
pub(super) const PERMANENT: &str = "permanent";

/// The default is the permanent item.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) is_in_memory: bool,
    /// By how much a renewal extends the due time. `None` in a store that ends with the process.
    pub(super) lease: Option<Duration>,
    /// The saga functions, schedules or queue of the part. They identify its program under another tenant.
    pub(super) names: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) item: Item,
    pub(super) record: Record,
}

impl Member {
    pub(super) const fn has_stopped(&self) -> bool {
        self.item.owner.is_none()
    }

    /// False for the permanent item, and between the commit of an item and its first lease.
    pub(super) fn is_running(&self, now: DateTime<Utc>) -> bool {
        let has_lease = self.item.due.map_or(self.record.lease.is_none(), |end| end > now);
        self.record.is_in_memory && !self.has_stopped() && has_lease
    }

    pub(super) fn has_expired(&self, now: DateTime<Utc>) -> bool {
        self.item.due.is_some_and(|end| end <= now)
    }
}

/// The members of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Members(pub(super) Vec<Member>);

impl Members {
    pub(super) async fn read_all(store: &dyn Store) -> Result<BTreeMap<Tenant, Self>> {
        let mut all = BTreeMap::<Tenant, Self>::new();
        for item in store.items(&ItemQuery::new(MEMBER, usize::MAX)).await? {
            all.entry(Tenant::split_item_key(&item.key).0).or_default().0.push(member(item));
        }
        Ok(all)
    }

    pub(super) async fn read(store: &dyn Store, tenant: &Tenant) -> Result<Self> {
        let query = ItemQuery::new(MEMBER, usize::MAX).with_prefix(tenant.item_key(""));
        Ok(Self(store.items(&query).await?.into_iter().map(member).collect()))
    }

    pub(super) fn get(&self, key: &str) -> Option<&Member> {
        self.0.iter().find(|member| member.item.key == key)
    }

    /// Whether all of them have used an in-memory broker. Also check [`has_unknown_parts`].
    pub(super) fn is_in_memory(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|member| member.record.is_in_memory)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.iter().flat_map(|member| &member.record.names)
    }
}

/// Whether a release without members has run for this tenant. Its broker may have been a real one.
pub(super) fn has_unknown_parts(tenant: &Tenant, presences: &[Presence]) -> bool {
    presences.iter().any(|presence| presence.lane.tenant == *tenant && !presence.has_members)
}

/// An unreadable item counts as the permanent one, which prevents a takeover.
fn member(item: Item) -> Member {
    Member { record: decode(&item.data).unwrap_or_default(), item }
}
