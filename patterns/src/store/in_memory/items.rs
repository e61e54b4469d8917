use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeBounds},
};

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::store::{
    INDEXES, IndexKeys, Item, ItemChange, ItemQuery, ItemSearch, Lane, Position, Tenant,
    within_bytes,
};

/// How often to look again while an item is due. The caller may be unable to claim it, because of its lane.
const DUE_POLL_INTERVAL: TimeDelta = TimeDelta::milliseconds(400);

/// The items of one kind.
#[derive(Default)]
pub(super) struct Items {
    by_key: BTreeMap<String, Stored>,
    due: BTreeMap<Lane, BTreeSet<(DateTime<Utc>, String)>>,
    owned: BTreeSet<(Uuid, String)>,
    indexes: [BTreeSet<Position>; INDEXES],
}

pub(super) struct Stored {
    pub(super) item: Item,
    pub(super) lane: Lane,
    index_keys: IndexKeys,
}

impl Stored {
    /// Returns the number of each index that has the item, and its position there.
    fn positions(&self) -> impl Iterator<Item = (usize, Position)> {
        let keys = self.index_keys.all().into_iter().enumerate();
        keys.filter_map(|(index, key)| Some((index, Position::new(key?, &*self.item.key))))
    }
}

impl Items {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn version(&self, key: &str) -> Option<u64> {
        self.by_key.get(key).map(|stored| stored.item.version)
    }

    pub(super) fn lane(&self, key: &str) -> Option<Lane> {
        self.by_key.get(key).map(|stored| stored.lane.clone())
    }

    /// Returns the lane of each item.
    pub(super) fn lanes(&self) -> impl Iterator<Item = &Lane> {
        self.by_key.values().map(|stored| &stored.lane)
    }

    pub(super) fn apply(&mut self, change: ItemChange) {
        let ItemChange { key, data, due, owner, lane, index_keys, .. } = change;
        let old = self.remove(&key);
        let version = old.as_ref().map_or(1, |old| old.item.version + 1);
        if let Some(data) = data {
            let lane = lane.or_else(|| old.map(|old| old.lane)).unwrap_or_default();
            self.insert(Stored { item: Item { key, version, data, due, owner }, lane, index_keys });
        }
    }

    fn insert(&mut self, stored: Stored) {
        let Stored { item, lane, .. } = &stored;
        if let Some(due) = item.due {
            self.due.entry(lane.clone()).or_default().insert((due, item.key.clone()));
        }
        self.owned.extend(item.owner.map(|owner| (owner, item.key.clone())));
        for (index, position) in stored.positions() {
            self.indexes[index].insert(position);
        }
        self.by_key.insert(item.key.clone(), stored);
    }

    fn remove(&mut self, key: &str) -> Option<Stored> {
        let stored = self.by_key.remove(key)?;
        let Stored { item, lane, .. } = &stored;
        if let Some((due, of_lane)) = item.due.zip(self.due.get_mut(lane)) {
            of_lane.remove(&(due, item.key.clone()));
        }
        if let Some(owner) = item.owner {
            self.owned.remove(&(owner, item.key.clone()));
        }
        for (index, position) in stored.positions() {
            self.indexes[index].remove(&position);
        }
        Some(stored)
    }

    pub(super) fn update(&mut self, key: &str, change: impl FnOnce(&mut Item)) -> Option<Item> {
        let mut stored = self.remove(key)?;
        change(&mut stored.item);
        let item = stored.item.clone();
        self.insert(stored);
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
        let moved = self.by_key.iter().filter(|(_, stored)| stored.lane.tenant == *from);
        let keys: Vec<_> = moved.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            if let Some(mut stored) = self.remove(key) {
                stored.lane.tenant = to.clone();
                self.insert(stored);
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
        self.by_key.values().map(|stored| stored.item.version).sum()
    }

    /// Returns when to look for due items.
    pub(super) fn next_due(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let first = self.due.values().filter_map(BTreeSet::first);
        first.map(|(due, _)| if *due > now { *due } else { now + DUE_POLL_INTERVAL }).min()
    }

    /// Returns the index keys and the items, without the limit of bytes.
    pub(super) fn search(&self, search: &ItemSearch) -> Vec<(&[u8], &Stored)> {
        let index = &self.indexes[search.index];
        let found: Box<dyn Iterator<Item = &Position>> =
            match (search.is_descending, search.start()) {
                (true, Some(after)) => Box::new(index.range(..after).rev()),
                (true, None) => Box::new(index.range(..Position::new(&*search.to, "")).rev()),
                (false, Some(after)) => {
                    Box::new(index.range((Bound::Excluded(after), Bound::Unbounded)))
                }
                (false, None) => Box::new(index.range(Position::new(&*search.from, "")..)),
            };
        let found = found.take_while(|it| search.from <= it.index_key && it.index_key < search.to);
        found.take(search.max).map(|it| (&*it.index_key, &self.by_key[&it.key])).collect()
    }

    pub(super) fn select(&self, query: &ItemQuery) -> Vec<Item> {
        let (prefix, after) = (query.prefix.as_str(), query.after.as_str());
        let start = if after.is_empty() || after < prefix {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(after)
        };
        let follows =
            |key: &&String| RangeBounds::<str>::contains(&(start, Bound::Unbounded), key.as_str());
        let has_prefix = |key: &&String| key.starts_with(prefix);
        let keys: Box<dyn Iterator<Item = &String>> = if let Some(from) = query.due_from {
            let first = (from, after.to_owned());
            let lanes = self.due.values().map(|lane| lane.range(&first..));
            let is_new = |due: &&_| **due != first || after.is_empty();
            let max = query.max.saturating_add(query.skip);
            let due: BTreeSet<_> = lanes.flat_map(|lane| lane.filter(is_new).take(max)).collect();
            Box::new(due.into_iter().map(|(_, key)| key))
        } else if let Some(owner) = query.owner {
            Box::new(self.owned_keys(owner).filter(follows).take_while(has_prefix))
        } else if query.has_owner {
            let owned: BTreeSet<_> = self.owned.iter().map(|(_, key)| key).collect();
            Box::new(owned.into_iter().filter(follows).take_while(has_prefix))
        } else {
            let later = self.by_key.range::<str, _>((start, Bound::Unbounded));
            Box::new(later.map(|(key, _)| key).take_while(has_prefix))
        };
        let mut fits = within_bytes(query.max_bytes);
        let items = keys.skip(query.skip).take(query.max).map(|key| &self.by_key[key].item);
        items.take_while(|item| fits(item.data.len())).cloned().collect()
    }
}
