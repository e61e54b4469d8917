use std::{
    any::Any,
    pin::pin,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    task::Poll,
    time::Duration,
};

use futures_util::poll;
use postrider_core::{DeliveryInfo, Envelope, sync::lock};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::store_wait::LastWait;

/// A message, with all that one attempt needs to know of its delivery.
pub(crate) struct Received<'a> {
    pub(crate) envelope: &'a Arc<Envelope>,
    /// Includes the failures of earlier attempts in this process.
    pub(crate) info: &'a DeliveryInfo,
    /// Cancelled at the deadline of a stop, and when the broker revokes the delivery.
    pub(crate) abort: &'a CancellationToken,
    /// The end of the time to live of a task.
    pub(crate) expires: Option<Instant>,
    pub(crate) stored: Option<&'a FromStore>,
    /// Whether it comes from an instance that had no handler for it.
    pub(crate) was_unhandled: bool,
    /// When it has reached this process, if this is its first delivery and only the clock of its submitter has dated it. With the
    /// delay of its submission.
    pub(crate) direct_arrival: Option<(Instant, Duration)>,
    /// When it has last waited in a middleware, which does not count as the time of its handler.
    pub(super) last_wait: &'a LastWait,
    /// What a failed attempt leaves for the next one.
    pub(super) progress: OnceLock<String>,
    pub(super) slot: Option<&'a Slot>,
}

impl Received<'_> {
    /// Lets the next message start while this one only waits. If a handler may follow, the pattern must limit those itself.
    pub(crate) fn free_slot(&self) {
        self.slot.into_iter().for_each(Slot::free);
    }

    /// Lets a handler wait [without its slot](without_slot).
    pub(crate) async fn lending_slot<F: Future>(&self, handler: F) -> F::Output {
        let Some(own) = self.slot else { return handler.await };
        let lent = Slot(Mutex::new(lock(&own.0).take()));
        LENT.scope(lent, async {
            let output = handler.await;
            *lock(&own.0) = LENT.with(|lent| lock(&lent.0).take());
            output
        })
        .await
    }

    /// Runs a wait that does not count as the time of the handler, also if the broker revokes the delivery meanwhile.
    pub(crate) async fn waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        struct Ended<'a>(&'a LastWait);
        impl Drop for Ended<'_> {
            fn drop(&mut self) {
                self.0.set_now();
            }
        }
        let mut wait = pin!(wait);
        if let Poll::Ready(output) = poll!(&mut wait) {
            return output;
        }
        let _ended = Ended(self.last_wait);
        wait.await
    }
}

tokio::task_local! {
    static LENT: Slot;
}

/// Lets other messages start during a wait, if the handler has been [lent](Received::lending_slot) its slot.
pub(crate) async fn without_slot<F: Future>(wait: F) -> F::Output {
    /// The handlers that have the slots may wait for what this one has just received.
    const MAX_RETURN_TIME: Duration = Duration::from_secs(1);

    let mut wait = pin!(wait);
    if let Poll::Ready(output) = poll!(&mut wait) {
        return output;
    }
    let permit = LENT.try_with(|lent| lock(&lent.0).take()).ok().flatten();
    let Some(slots) = permit.map(|permit| Arc::clone(permit.semaphore())) else {
        return wait.await;
    };
    let output = wait.await;
    if let Ok(Ok(permit)) = timeout(MAX_RETURN_TIME, slots.acquire_owned()).await {
        LENT.with(|lent| *lock(&lent.0) = Some(permit));
    }
    output
}

/// A delivery's part of the concurrency limit.
pub(super) struct Slot(pub(super) Mutex<Option<OwnedSemaphorePermit>>);

impl Slot {
    pub(super) fn free(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}

/// What a store knows of a message that it delivers in place of the queue.
pub(crate) struct FromStore {
    /// Whether it may have crashed its process, which no broker has counted. It then stays out of batches.
    pub(crate) is_suspect: bool,
    pub(crate) expires: Option<Instant>,
    /// What its pattern has decided when it took the message from the store. Only that pattern knows the type.
    pub(crate) admission: Box<dyn Any + Send + Sync>,
}
