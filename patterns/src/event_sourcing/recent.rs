//! Keeps the last long entities that this process has written, so that the next command reads only the newer events.
//!
//! An entry is never used without a look at the store, which shows an erasure or a restore.

use std::{
    any::Any,
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use postrider_core::sync::lock;

use super::{Aggregate, Entity};
use crate::store::{Store, identity};

/// A shorter entity loads with one read anyway.
const MIN_EVENTS: u64 = 200;

const MAX_ENTITIES: usize = 64;

/// Each with the address of its store, the oldest first.
static ENTITIES: Mutex<VecDeque<(usize, Box<dyn Any + Send>)>> = Mutex::new(VecDeque::new());

pub(super) fn keep<A: Aggregate>(store: &Arc<dyn Store>, entity: Entity<A>) {
    if entity.version() < MIN_EVENTS || !entity.uncommitted().is_empty() || entity.is_guessed {
        return;
    }
    let mut entities = lock(&ENTITIES);
    entities.push_back((identity(store), Box::new(entity)));
    let oldest = (entities.len() > MAX_ENTITIES).then(|| entities.pop_front());
    // The user's `Drop` must not run under the lock.
    drop((entities, oldest));
}

pub(super) fn take<A: Aggregate>(store: &Arc<dyn Store>, id: &str) -> Option<Entity<A>> {
    let mut entities = lock(&ENTITIES);
    let is_wanted = |(address, entity): &(usize, Box<dyn Any + Send>)| {
        *address == identity(store)
            && entity.downcast_ref::<Entity<A>>().is_some_and(|it| it.id() == id)
    };
    let place = entities.iter().rposition(is_wanted)?;
    entities.remove(place)?.1.downcast().ok().map(|entity| *entity)
}
