//! The places of the sagas in the memory of an instance.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, Mutex},
};

use postrider_core::sync::lock;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use uuid::Uuid;

use crate::{saga::function::SagaFunction, store::Item};

/// The sagas that have a task in this process, or are being started. Each of them has one slot.
#[derive(Debug, Default)]
pub(super) struct Slots {
    updates: Mutex<BTreeMap<String, watch::Sender<Update>>>,
    count: watch::Sender<Count>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Count {
    pub(super) active: usize,
    /// Places that do not count, because their sagas wait for others, which need places too.
    pub(super) lent: usize,
}

impl Count {
    pub(super) const fn used(self) -> usize {
        self.active.saturating_sub(self.lent)
    }
}

/// Leaves a place to other sagas until it is dropped.
#[derive(Debug)]
pub(super) struct Loan(Arc<Slots>);

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.count.send_modify(|count| count.lent -= 1);
    }
}

/// The slot of a saga, until it is dropped.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Arc<Slots>,
    pub(super) saga_id: String,
    pub(super) updates: watch::Receiver<Update>,
    /// Whether the saga counts as one that this instance executes.
    is_active: bool,
    is_removed: bool,
}

/// The last observation of the item of a saga in the store.
#[derive(Debug, Clone, Default)]
pub(super) enum Update {
    #[default]
    None,
    Item(Item),
    /// The item did not belong to this instance.
    Missing,
}

impl Slots {
    /// Returns an inactive slot, or `None` if the saga has a slot.
    pub(super) fn reserve(self: &Arc<Self>, saga_id: &str) -> Option<Slot> {
        let mut updates = lock(&self.updates);
        let Entry::Vacant(entry) = updates.entry(saga_id.to_owned()) else { return None };
        let receiver = entry.insert(watch::Sender::default()).subscribe();
        let (slots, saga_id) = (Arc::clone(self), saga_id.to_owned());
        Some(Slot { slots, saga_id, updates: receiver, is_active: false, is_removed: false })
    }

    /// Returns a slot for the saga of an item, or passes the item to the holder of its slot.
    pub(super) fn reserve_or_update(self: &Arc<Self>, item: &Item) -> Option<Slot> {
        loop {
            let slot = self.reserve(&item.key);
            // The holder may have freed it in between.
            if slot.is_some() || self.update(item) {
                return slot;
            }
        }
    }

    /// Passes an item to the task of its saga. Returns false if there is none.
    pub(super) fn update(&self, item: &Item) -> bool {
        let updates = lock(&self.updates);
        let Some(sender) = updates.get(&item.key) else { return false };
        sender.send_if_modified(|last| {
            let is_known = matches!(last, Update::Item(last) if last.version >= item.version);
            if !is_known {
                *last = Update::Item(item.clone());
            }
            !is_known
        });
        true
    }

    pub(super) fn set_missing(&self, saga_id: &str) {
        if let Some(sender) = lock(&self.updates).get(saga_id) {
            sender.send_replace(Update::Missing);
        }
    }

    pub(super) fn contains(&self, saga_id: &str) -> bool {
        lock(&self.updates).contains_key(saga_id)
    }

    pub(super) fn saga_ids(&self) -> Vec<String> {
        lock(&self.updates).keys().cloned().collect()
    }

    /// Watches the number of active slots.
    pub(super) fn watch_count(&self) -> watch::Receiver<Count> {
        self.count.subscribe()
    }

    /// Returns the number of places that count for the limit.
    pub(super) fn count(&self) -> usize {
        self.count.borrow().used()
    }

    pub(super) fn all(&self) -> Count {
        *self.count.borrow()
    }

    pub(super) fn lend(self: &Arc<Self>) -> Loan {
        self.count.send_modify(|count| count.lent += 1);
        Loan(Arc::clone(self))
    }
}

impl Slot {
    /// Returns false if `max` other slots are active.
    pub(super) fn activate(&mut self, max: usize) -> bool {
        self.is_active = self.is_active
            || self.slots.count.send_if_modified(|count| {
                let has_room = count.used() < max;
                count.active += usize::from(has_room);
                has_room
            });
        self.is_active
    }

    /// Frees the slot, unless `owner` has claimed its saga since the holder last looked. The saga would otherwise wait
    /// for the end of its lease.
    pub(super) fn free(mut self, owner: Uuid) -> Option<Self> {
        let mut updates = lock(&self.slots.updates);
        let last = self.updates.borrow_and_update();
        let is_claimed =
            last.has_changed() && matches!(&*last, Update::Item(item) if item.owner == Some(owner));
        drop(last);
        if !is_claimed {
            updates.remove(&self.saga_id);
            self.is_removed = true;
        }
        drop(updates);
        is_claimed.then_some(self)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if !self.is_removed {
            lock(&self.slots.updates).remove(&self.saga_id);
        }
        if self.is_active {
            self.slots.count.send_modify(|count| count.active -= 1);
        }
    }
}

const SAMPLES_PER_FUNCTION: usize = 4;

/// Places in memory for a few sagas of each function whose waits are hidden (`OtherWait::Hidden`).
///
/// A hidden wait for a channel shows only when it ends. The mistake is in the function, so a few of its sagas reveal it.
#[derive(Debug)]
pub(super) struct Samples(BTreeMap<String, Semaphore>);

impl Samples {
    pub(super) fn new(functions: &BTreeMap<String, SagaFunction>) -> Self {
        Self(
            functions.keys().map(|it| (it.clone(), Semaphore::new(SAMPLES_PER_FUNCTION))).collect(),
        )
    }

    pub(super) fn reserve(&self, function: &str) -> Option<SemaphorePermit<'_>> {
        self.0.get(function)?.try_acquire().ok()
    }
}
