//! Finds the subjects of a change that its command does not name.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use postrider_core::Result;

use super::{ChangeLog, ChangeRecord};
use crate::dead_letters::DeadLetters;

/// Small enough not to hold up the other writers of an SQLite file.
const BATCH: usize = 200;

/// Collects the messages, tasks and sagas that an operation changes, so that the [`ChangeLog`] finds the change by each of their
/// IDs. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ChangedSubjects {
    /// The outcomes that are not yet recorded, by their subjects.
    outcomes: Arc<Mutex<BTreeMap<String, &'static str>>>,
}

impl ChangedSubjects {
    /// Returns `letters`, which now adds the ID of each message that it redrives or discards.
    #[must_use]
    pub fn watch(&self, letters: DeadLetters) -> DeadLetters {
        let changed = self.clone();
        letters.with_observer(move |id, outcome| changed.add(id, outcome))
    }

    /// Adds `change` to the log of each subject that was collected since the last call. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store. The next call records the rest.
    pub async fn record(&self, log: &ChangeLog, change: &ChangeRecord) -> Result<()> {
        loop {
            let batch = self.first_batch();
            if batch.is_empty() {
                return Ok(());
            }
            log.record_parts(change, &batch).await?;
            for (subject, _) in &batch {
                self.outcomes().remove(subject);
            }
        }
    }

    pub(super) fn add(&self, subject: &str, outcome: &'static str) {
        self.outcomes().insert(subject.to_owned(), outcome);
    }

    fn first_batch(&self) -> Vec<(String, &'static str)> {
        let outcomes = self.outcomes();
        outcomes.iter().take(BATCH).map(|(subject, outcome)| (subject.clone(), *outcome)).collect()
    }

    fn outcomes(&self) -> MutexGuard<'_, BTreeMap<String, &'static str>> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
