use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeBounds},
};

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::store::{Item, ItemChange, ItemQuery, ItemSearch, Lane, SagaGroup, Selection, Tenant};

/// How often to look again while an item is due. The caller may be unable to claim it, because of its lane.
const DUE_POLL_INTERVAL: TimeDelta = TimeDelta::milliseconds(400);

/// The items of one kind.
#[derive(Default)]
pub(super) struct Items {
    by_key: BTreeMap<String, (Item, Lane)>,
    due: BTreeMap<Lane, BTreeSet<(DateTime<Utc>, String)>>,
    owned: BTreeSet<(Uuid, String)>,
}

impl Items {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn version(&self, key: &str) -> Option<u64> {
        self.by_key.get(key).map(|(item, _)| item.version)
    }

    pub(super) fn lane(&self, key: &str) -> Option<Lane> {
        self.by_key.get(key).map(|(_, lane)| lane.clone())
    }

    /// Returns the lane of each item.
    pub(super) fn lanes(&self) -> impl Iterator<Item = &Lane> {
        self.by_key.values().map(|(_, lane)| lane)
    }

    /// Returns the lane of each saga of a group.
    pub(super) fn lanes_in(&self, group: SagaGroup) -> impl Iterator<Item = &Lane> {
        let sagas =
            self.by_key.values().filter(move |(item, _)| SagaGroup::of(&item.data) == group);
        sagas.map(|(_, lane)| lane)
    }

    pub(super) fn apply(&mut self, change: ItemChange) {
        let ItemChange { key, data, due, owner, lane, .. } = change;
        let (old, old_lane) = self.remove(&key).unzip();
        let version = old.map_or(1, |item| item.version + 1);
        if let Some(data) = data {
            let lane = lane.or(old_lane).unwrap_or_default();
            self.insert(Item { key, version, data, due, owner }, lane);
        }
    }

    fn insert(&mut self, item: Item, lane: Lane) {
        if let Some(due) = item.due {
            self.due.entry(lane.clone()).or_default().insert((due, item.key.clone()));
        }
        self.owned.extend(item.owner.map(|owner| (owner, item.key.clone())));
        self.by_key.insert(item.key.clone(), (item, lane));
    }

    fn remove(&mut self, key: &str) -> Option<(Item, Lane)> {
        let (item, lane) = self.by_key.remove(key)?;
        if let Some((due, of_lane)) = item.due.zip(self.due.get_mut(&lane)) {
            of_lane.remove(&(due, item.key.clone()));
        }
        if let Some(owner) = item.owner {
            self.owned.remove(&(owner, item.key.clone()));
        }
        Some((item, lane))
    }

    pub(super) fn update(&mut self, key: &str, change: impl FnOnce(&mut Item)) -> Option<Item> {
        let (mut item, lane) = self.remove(key)?;
        change(&mut item);
        self.insert(item.clone(), lane);
        Some(item)
    }

    pub(super) fn renew(&mut self, owner: Uuid, due: DateTime<Utc>) {
        for key in self.owned_keys(owner).cloned().collect::<Vec<_>>() {
            self.update(&key, |item| item.due = Some(due));
        }
    }

    fn owned_keys(&self, owner: Uuid) -> impl Iterator<Item = &String> {
        let owned = self.owned.range((owner, String::new())..);
        owned.take_while(move |(other, _)| *other == owner).map(|(_, key)| key)
    }

    /// Returns the number of moved items.
    pub(super) fn reassign(&mut self, from: &Tenant, to: &Tenant) -> u64 {
        let moved = self.by_key.iter().filter(|(_, (_, lane))| lane.tenant == *from);
        let keys: Vec<_> = moved.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            if let Some((item, lane)) = self.remove(key) {
                self.insert(item, Lane::new(to.clone(), lane.name));
            }
        }
        keys.len() as u64
    }

    /// Without `lanes`, looks in all of them.
    pub(super) fn due_keys(
        &self,
        lanes: Option<&[Lane]>,
        now: DateTime<Utc>,
        max: usize,
    ) -> Vec<String> {
        let lanes = self.due.iter().filter(|(lane, _)| lanes.is_none_or(|it| it.contains(lane)));
        let due = lanes.flat_map(|(_, it)| it.iter().take_while(|(due, _)| *due <= now).take(max));
        let mut due: Vec<_> = due.collect();
        due.sort();
        due.into_iter().take(max).map(|(_, key)| key.clone()).collect()
    }

    pub(super) fn has_due(&self, now: DateTime<Utc>) -> bool {
        self.due.values().filter_map(BTreeSet::first).any(|(due, _)| *due <= now)
    }

    pub(super) fn versions(&self) -> u64 {
        self.by_key.values().map(|(item, _)| item.version).sum()
    }

    /// Returns when to look for due items.
    pub(super) fn next_due(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let first = self.due.values().filter_map(BTreeSet::first);
        first.map(|(due, _)| if *due > now { *due } else { now + DUE_POLL_INTERVAL }).min()
    }

    pub(super) fn search(&self, search: &ItemSearch) -> Vec<Item> {
        let items: Box<dyn Iterator<Item = &Item>> = match search.selection {
            Selection::Undated(owner) | Selection::Due { owner: Some(owner), .. } => {
                Box::new(self.owned_keys(owner).map(|key| &self.by_key[key].0))
            }
            _ => Box::new(self.by_key.values().map(|(item, _)| item)),
        };
        let mut found = items.filter(|item| search.finds(item)).cloned().collect();
        search.arrange(&mut found);
        found
    }

    pub(super) fn select(&self, query: &ItemQuery) -> Vec<Item> {
        let (prefix, after) = (query.prefix.as_str(), query.after.as_str());
        let start = if after.is_empty() || after < prefix {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(after)
        };
        let keys: Box<dyn Iterator<Item = &String>> = match query.owner {
            Some(owner) => Box::new(self.owned_keys(owner).skip_while(|key| {
                !RangeBounds::<str>::contains(&(start, Bound::Unbounded), key.as_str())
            })),
            None => Box::new(self.by_key.range::<str, _>((start, Bound::Unbounded)).map(|it| it.0)),
        };
        let keys = keys.take_while(|key| key.starts_with(prefix));
        let items = keys
            .map(|key| &self.by_key[key].0)
            .filter(|item| query.saga_group.is_none_or(|group| group == SagaGroup::of(&item.data)));
        items.skip(query.skip).take(query.max).cloned().collect()
    }
}
