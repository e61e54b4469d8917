//! The unique keys that the tasks of this worker hold, unless they are stored. Such a task is alive, whatever its lease shows.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::chain::Link;

/// The ID and the link of the task for each key.
#[derive(Debug, Default)]
pub(super) struct HeldKeys(Mutex<BTreeMap<String, (String, Link)>>);

/// Removes its key when it is dropped.
#[derive(Debug)]
pub(super) struct HeldKey<'a> {
    all: &'a HeldKeys,
    key: String,
    task_id: String,
}

impl HeldKeys {
    fn state(&self) -> MutexGuard<'_, BTreeMap<String, (String, Link)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn hold(&self, key: &str, task_id: &str, link: Link) -> HeldKey<'_> {
        self.state().insert(key.to_owned(), (task_id.to_owned(), link));
        HeldKey { all: self, key: key.to_owned(), task_id: task_id.to_owned() }
    }

    /// Returns the task that holds a key.
    pub(super) fn holder(&self, key: &str) -> Option<(String, Link)> {
        self.state().get(key).cloned()
    }
}

impl Drop for HeldKey<'_> {
    fn drop(&mut self) {
        let mut all = self.all.state();
        if all.get(&self.key).is_some_and(|(id, _)| *id == self.task_id) {
            all.remove(&self.key);
        }
    }
}
