//! Knows when an event that no queue wants need not pass the outbox.
//!
//! While no relay publishes, such an event must wait there, because its subscriber may be declared before a relay begins.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use postrider_core::{ConnectionState, Transport};

use crate::{
    io::{OfConnection, PerConnection},
    store::{Changes, Store},
    work_queue::is_one_database,
};

static PUBLISHING: PerConnection<AtomicUsize> = PerConnection::new();

/// The relays of this process for a store whose database is also the broker.
#[derive(Debug)]
pub(crate) struct LocalRelays {
    publishing: Arc<OfConnection<AtomicUsize>>,
    transport: Arc<dyn Transport>,
}

/// Counts a relay until it is dropped.
pub(super) struct Publishing(LocalRelays);

impl LocalRelays {
    /// Returns `None` if the broker is elsewhere.
    pub(crate) fn of(transport: &Arc<dyn Transport>, store: &dyn Store) -> Option<Self> {
        is_one_database(transport, store).then(|| Self {
            publishing: PUBLISHING.of(transport),
            transport: Arc::clone(transport),
        })
    }

    pub(super) fn join(self) -> Publishing {
        self.publishing.value.fetch_add(1, Relaxed);
        Publishing(self)
    }

    /// Lets the store leave out these events, if a relay would publish them at once.
    pub(crate) fn mark(&self, events: &mut Changes) {
        // After a lost connection, temporary queues are missing until the transport has declared them again.
        let is_publishing = self.publishing.value.load(Relaxed) > 0
            && self.transport.health().state == ConnectionState::Connected;
        events.messages.iter_mut().for_each(|event| event.may_be_left_out = is_publishing);
    }
}

impl Drop for Publishing {
    fn drop(&mut self) {
        self.0.publishing.value.fetch_sub(1, Relaxed);
    }
}
