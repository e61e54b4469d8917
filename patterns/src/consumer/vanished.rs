use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use postrider_core::MissingResource;

/// The dead-letter queues, exchanges and bindings of a consume loop that were found missing.
#[derive(Debug, Default)]
pub(crate) struct Vanished(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    since_start: BTreeSet<String>,
    /// By dead-letter queue, because an ordered subscription has several.
    missing: BTreeMap<String, MissingResource>,
}

impl Vanished {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_missing(&self, dead_letter_queue: &str, entity: &str, cause: String) {
        let (mut state, missing) = (self.state(), MissingResource::new(entity.to_owned(), cause));
        state.since_start.insert(entity.to_owned());
        state.missing.insert(dead_letter_queue.to_owned(), missing);
    }

    pub(super) fn set_restored(&self, dead_letter_queue: &str) {
        self.state().missing.remove(dead_letter_queue);
    }

    pub(super) fn missing_entity(&self, dead_letter_queue: &str) -> Option<String> {
        self.state().missing.get(dead_letter_queue).map(|missing| missing.entity.clone())
    }

    pub(crate) fn missing(&self) -> Vec<MissingResource> {
        self.state().missing.values().cloned().collect()
    }

    /// Includes those that are restored.
    pub(crate) fn since_start(&self) -> BTreeSet<String> {
        self.state().since_start.clone()
    }
}
