//! Keeps a few sagas in memory, to find the mistakes of their function that only show there.

use std::collections::BTreeMap;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::saga::function::SagaFunction;

const SAMPLES_PER_FUNCTION: usize = 4;

/// Places in memory for a few sagas of each function whose waits are [hidden](crate::saga::engine::OtherWait::Hidden).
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
