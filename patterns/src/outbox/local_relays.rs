//! Knows when an event that no queue wants need not pass the outbox.
//!
//! While no relay would publish it, such an event must wait there, because its subscriber may be declared in the meantime.

use std::sync::{Arc, Mutex, Weak};

use postrider_core::{Transport, sync::lock};

use super::batch::Outlet;
use crate::{
    io::{OfConnection, PerConnection},
    store::{Changes, Store},
    work_queue::is_one_database,
};

type Outlets = Mutex<Vec<Weak<Outlet>>>;

static PUBLISHING: PerConnection<Outlets> = PerConnection::new();

/// The relays of this process for a store whose database is also the broker.
#[derive(Debug)]
pub(crate) struct LocalRelays(Arc<OfConnection<Outlets>>);

/// Counts a relay among them until it is dropped.
pub(super) struct Publishing(LocalRelays, Weak<Outlet>);

impl LocalRelays {
    /// Returns `None` if the broker is elsewhere.
    pub(crate) fn of(transport: &Arc<dyn Transport>, store: &dyn Store) -> Option<Self> {
        is_one_database(transport, store).then(|| Self(PUBLISHING.of(transport)))
    }

    pub(super) fn join(self, outlet: Weak<Outlet>) -> Publishing {
        lock(&self.0.value).push(outlet.clone());
        Publishing(self, outlet)
    }

    /// Lets the store leave out these events, if a relay would publish them at once.
    pub(crate) fn mark(&self, events: &mut Changes) {
        let outlets: Vec<_> = lock(&self.0.value).iter().filter_map(Weak::upgrade).collect();
        for event in &mut events.messages {
            event.may_be_left_out = outlets.iter().any(|it| it.passes_now(&event.envelope));
        }
    }
}

impl Drop for Publishing {
    fn drop(&mut self) {
        let Self(LocalRelays(outlets), own) = self;
        lock(&outlets.value).retain(|it| !it.ptr_eq(own));
    }
}
