//! Finds out whether a function waits for something other than its steps. After it has left the memory, that could no longer
//! wake it, and the mistake would go unreported.

use std::collections::BTreeMap;

use tokio::{
    runtime::Builder,
    sync::{Semaphore, SemaphorePermit},
};

use super::{execution::Execution, function::SagaFunction, journal::JournalEntry};

const SAMPLES_PER_FUNCTION: usize = 4;

/// What a function waits for beside its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OtherWait {
    Absent,
    /// It is an error only if it wakes the function: a semaphore between its own futures does not.
    Present,
    /// A combinator such as `FuturesUnordered` gives its futures wakers of its own. Ask [`has_timer`].
    Hidden,
}

/// Whether a timer of tokio is pending after a replay of `journal`.
///
/// A runtime fires all its timers when it shuts down, so the replay gets a runtime of its own.
pub(super) fn has_timer(function: &SagaFunction, saga_id: &str, journal: &[JournalEntry]) -> bool {
    let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return true };
    let replayed = {
        let _entered = runtime.enter();
        Execution::replay(function, saga_id, journal)
    };
    runtime.shutdown_background();
    replayed.is_ok_and(|execution| execution.is_woken())
}

/// Places in memory for a few sagas of each function whose waits are [hidden](OtherWait::Hidden).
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
