//! Counts waiting work regularly, at a cost that does not grow with it.
//!
//! A count reads all that it counts. So it ends at [`MANY`], which is enough to find and describe a problem. Metrics need
//! the whole number. A busy instance counts that and stores it, and the idle ones read it.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;
use serde::{Deserialize, Serialize};

use super::{
    Backlog, Changes, ItemChange, Lane, Range, Store, Tenant, decode, encode, is_ahead,
    kinds::TALLY,
};

/// A count above this number may stand for any larger one.
pub const MANY: u64 = 1_000;

/// Operators change items too. So a stored count expires after this time for each item.
const LIFE_PER_ITEM: Duration = Duration::from_millis(100);

/// How far to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counting {
    Exact,
    /// Beyond [`MANY`], a count may be too low.
    UpToMany,
    /// Beyond [`MANY`], a count may be old. `has_changed`: this process may have changed it since its last one.
    Shared {
        has_changed: bool,
    },
}

/// The stored form.
#[derive(Serialize, Deserialize)]
struct Tally {
    at: DateTime<Utc>,
    lanes: Vec<(Tenant, String, u64)>,
}

impl Counting {
    /// Counts the items of a kind in each lane.
    pub(crate) async fn backlog(self, store: &dyn Store, kind: &str) -> Result<Vec<Backlog>> {
        if self == Self::Exact {
            return store.backlog(kind).await;
        }
        let mut lanes = store.backlog_up_to(kind, MANY + 1).await?;
        let is_cut = |backlog: &Backlog| backlog.count == MANY + 1;
        if self == Self::UpToMany || !lanes.iter().any(is_cut) {
            return Ok(lanes);
        }
        let stored = self.stored(store, kind).await?;
        for backlog in lanes.iter_mut().filter(|it| is_cut(it)) {
            match stored.iter().find(|it| it.lane == backlog.lane && it.count > MANY) {
                Some(known) => backlog.count = known.count,
                None => return Ok(share(store, kind, store.backlog(kind).await?).await),
            }
        }
        Ok(lanes)
    }

    /// Counts the items of a range in each lane. `name` is the key of its stored count.
    pub(crate) async fn range(
        self,
        store: &dyn Store,
        name: &str,
        range: &Range,
    ) -> Result<Vec<Backlog>> {
        let count = async |max| store.count_range(&range.search(max)).await;
        let is_many = |lanes: &[Backlog]| lanes.iter().map(|it| it.count).sum::<u64>() > MANY;
        if self == Self::Exact {
            return count(usize::MAX).await;
        }
        let first = count(MANY as usize + 1).await?;
        if self == Self::UpToMany || !is_many(&first) {
            return Ok(first);
        }
        match self.stored(store, name).await? {
            stored if is_many(&stored) => Ok(stored),
            _ => Ok(share(store, name, count(usize::MAX).await?).await),
        }
    }

    /// Returns nothing if the stored count is missing or may be outdated.
    async fn stored(self, store: &dyn Store, key: &str) -> Result<Vec<Backlog>> {
        if self != (Self::Shared { has_changed: false }) {
            return Ok(Vec::new());
        }
        let now = store.timestamp();
        let is_valid = |tally: &Tally| {
            let items: u64 = tally.lanes.iter().map(|(.., count)| count).sum();
            let life = LIFE_PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX);
            !is_ahead(tally.at, now) && (now - tally.at).to_std().unwrap_or_default() < life
        };
        let tally = store.item(TALLY, key).await?.and_then(|item| decode(&item.data).ok());
        let lanes = tally.filter(is_valid).into_iter().flat_map(|tally| tally.lanes);
        Ok(lanes
            .map(|(tenant, name, count)| Backlog::new(Lane::new(tenant, name), count))
            .collect())
    }
}

/// Stores a count for other processes. If that fails, they count for themselves.
async fn share(store: &dyn Store, key: &str, counted: Vec<Backlog>) -> Vec<Backlog> {
    let lane = |it: &Backlog| (it.lane.tenant.clone(), it.lane.name.clone(), it.count);
    let tally = Tally { at: store.timestamp(), lanes: counted.iter().map(lane).collect() };
    if let Ok(data) = encode(&tally) {
        let _reported_by_the_probe =
            store.commit(Changes::new().item(ItemChange::put(TALLY, key, data))).await;
    }
    counted
}
