//! Information about a broker for the assertions of tests.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use postrider_core::{Envelope, QueueInfo};

use crate::broker::Broker;

#[derive(Debug, Default)]
pub(crate) struct Recorder(OnceLock<Mutex<Vec<Arc<Envelope>>>>);

impl Recorder {
    pub(crate) fn is_on(&self) -> bool {
        self.0.get().is_some()
    }

    pub(crate) fn record(&self, envelope: &Arc<Envelope>) {
        if let Some(recorded) = self.0.get() {
            recorded.lock().unwrap_or_else(PoisonError::into_inner).push(envelope.clone());
        }
    }
}

impl Broker {
    /// Starts to keep all messages for [`recorded`](Self::recorded). They use memory until the broker is dropped, so
    /// only tests should record.
    pub fn record(&self) {
        self.shared().recorder().0.get_or_init(Mutex::default);
    }

    /// Returns the messages that were published or dead-lettered since [`record`](Self::record), except rejected ones.
    #[must_use]
    pub fn recorded(&self) -> Vec<Arc<Envelope>> {
        let Some(recorded) = self.shared().recorder().0.get() else { return Vec::new() };
        recorded.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the names of all queues, with their numbers of messages and consumers.
    #[must_use]
    pub fn queues(&self) -> Vec<(Arc<str>, QueueInfo)> {
        let shared = self.shared();
        let queues: Vec<_> = shared.registry().queues().cloned().collect();
        let info = |queue| shared.update(queue, |state, effects| state.info(shared.env(), effects));
        queues.iter().map(|queue| (queue.name.clone(), info(queue))).collect()
    }
}
