//! Lets this process hand a message to its own consume loop, without the broker.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, PoisonError, RwLock},
};

use futures_util::future::BoxFuture;
use postrider_core::{Address, Delivery, DeliveryInfo, Envelope, Transport};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
};

use super::{Acked, FromStore, Inlet};
use crate::{background::boxed, io::connection_key};

/// Each with the queue to which the broker would route its address.
type Doors = HashMap<Address, Vec<(Arc<Door>, Arc<str>)>>;

static DOORS: LazyLock<RwLock<Doors>> = LazyLock::new(RwLock::default);

struct Door {
    connection: usize,
    inlet: Inlet,
    runtime: Handle,
    /// As the prefetch, it also limits the messages that wait without a slot.
    places: Arc<Semaphore>,
}

/// Keeps the door of a loop open until it is dropped.
pub(super) struct OpenDoor {
    door: Arc<Door>,
    places: u32,
}

impl OpenDoor {
    /// Returns `None` if the loop takes messages only from the broker. `routes` has each address with its queue.
    pub(super) fn new(inlet: Inlet, routes: Vec<(Address, Arc<str>)>) -> Option<Self> {
        let (settings, (transport, _)) =
            (inlet.runner.settings, inlet.runner.dead_letters.broker());
        // A single handler keeps the order of its queue.
        if routes.is_empty() || settings.concurrency == 1 || !transport.may_be_bypassed() {
            return None;
        }
        let door = Arc::new(Door {
            connection: connection_key(&**transport),
            places: Arc::new(Semaphore::new(settings.prefetch().into())),
            runtime: Handle::current(),
            inlet,
        });
        let mut doors = DOORS.write().unwrap_or_else(PoisonError::into_inner);
        for (address, queue) in routes {
            doors.entry(address).or_default().push((Arc::clone(&door), queue));
        }
        Some(Self { door, places: settings.prefetch().into() })
    }

    /// Closes the door, and returns a future that waits for the messages that have entered.
    pub(super) fn close(self) -> impl Future<Output = ()> + use<> {
        let (places, count) = (Arc::clone(&self.door.places), self.places);
        drop(self);
        async move { drop(places.acquire_many(count).await) }
    }
}

impl Drop for OpenDoor {
    fn drop(&mut self) {
        DOORS.write().unwrap_or_else(PoisonError::into_inner).retain(|_, doors| {
            doors.retain(|(door, _)| !Arc::ptr_eq(door, &self.door));
            !doors.is_empty()
        });
    }
}

/// The right to have one message handled at once.
pub(crate) struct Pass {
    door: Arc<Door>,
    queue: Arc<str>,
    slot: OwnedSemaphorePermit,
    place: OwnedSemaphorePermit,
}

impl Pass {
    /// Returns one if a loop on this connection takes messages to `address`, and has a free handler. The messages of the broker
    /// that wait for a handler come first.
    pub(crate) fn to(transport: &dyn Transport, address: &Address) -> Option<Self> {
        let doors = DOORS.read().unwrap_or_else(PoisonError::into_inner);
        let doors = doors.get(address).filter(|_| transport.may_be_bypassed())?;
        let connection = connection_key(transport);
        doors.iter().filter(|(door, _)| door.connection == connection).find_map(|(door, queue)| {
            let place = Arc::clone(&door.places).try_acquire_owned().ok()?;
            let slot = door.inlet.try_slot()?;
            Some(Self { door: Arc::clone(door), queue: Arc::clone(queue), slot, place })
        })
    }

    /// Handles the message in a task that outlives the caller. `around` receives the handling, which returns whether the message was
    /// acknowledged. If not, the message is in no queue.
    pub(crate) fn hand<F>(
        self,
        envelope: Arc<Envelope>,
        stored: Option<FromStore>,
        around: impl FnOnce(BoxFuture<'static, bool>) -> F,
    ) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let Self { door, queue, slot, place } = self;
        let (runtime, acked) = (door.runtime.clone(), Arc::new(Acked::default()));
        let delivery = Delivery::new(envelope, DeliveryInfo::first(queue), 0, acked.clone());
        let handling = around(Box::pin(async move {
            door.inlet.runner.record_received(&delivery);
            door.inlet.run(delivery, stored.as_ref(), slot).await;
            acked.is_acked()
        }));
        runtime.spawn(boxed(async move {
            let _place = place;
            handling.await
        }))
    }
}
