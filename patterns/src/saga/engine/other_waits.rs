//! Finds out whether a function waits for something other than its steps. After it has left the memory, that could no longer
//! wake it, and the mistake would go unreported.

use tokio::runtime::Builder;

use super::execution::Execution;
use crate::saga::{format::JournalEntry, function::SagaFunction};

/// What a function waits for beside its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherWait {
    Absent,
    /// It is an error only if it wakes the function: a semaphore between its own futures does not.
    Present,
    /// A combinator such as `FuturesUnordered` gives its futures wakers of its own. Ask [`has_timer`].
    Hidden,
}

/// Whether a timer of tokio is pending after a replay of `journal`.
///
/// A runtime fires all its timers when it shuts down, so the replay gets a runtime of its own.
pub(crate) fn has_timer(function: &SagaFunction, saga_id: &str, journal: &[JournalEntry]) -> bool {
    let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return true };
    let replayed = {
        let _entered = runtime.enter();
        Execution::replay(function, saga_id, journal)
    };
    runtime.shutdown_background();
    replayed.is_ok_and(|execution| execution.is_woken())
}
