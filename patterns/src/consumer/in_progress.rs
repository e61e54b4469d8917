//! The messages that the handlers of a loop have now.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use postrider_core::Envelope;
use slab::Slab;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct InProgress(Mutex<Slab<Started>>);

#[derive(Debug, Clone)]
pub(crate) struct Started {
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) attempt: u32,
    pub(crate) at: Instant,
}

/// Removes its message when it is dropped.
pub(super) struct Listed<'a>(&'a InProgress, usize);

impl InProgress {
    fn all(&self) -> MutexGuard<'_, Slab<Started>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, envelope: &Arc<Envelope>, attempt: u32, at: Instant) -> Listed<'_> {
        Listed(self, self.all().insert(Started { envelope: Arc::clone(envelope), attempt, at }))
    }

    pub(crate) fn list(&self) -> Vec<Started> {
        self.all().iter().map(|(_, started)| started.clone()).collect()
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0.all().remove(self.1);
    }
}
