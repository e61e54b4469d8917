//! Reports each message that an operation has redriven or discarded.

use std::{fmt, sync::Arc};

use super::DeadMessage;

/// Receives the ID of a message, and the outcome as text for people.
type Report = dyn Fn(&str, &'static str) + Send + Sync;

#[derive(Clone, Default)]
pub(super) struct Observer(Option<Arc<Report>>);

impl Observer {
    pub(super) fn new(report: impl Fn(&str, &'static str) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(report)))
    }

    pub(super) fn report(&self, dead: &DeadMessage, outcome: &'static str) {
        if let (Some(report), Some(id)) = (&self.0, dead.message().message_id.as_deref()) {
            report(id, outcome);
        }
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}
