//! Lets messages from elsewhere, such as a store, share the handlers of a consume loop.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use postrider_core::{Delivery, Settlement, SettlementSink};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};
use tracing::Instrument;

use super::{
    Count, Counters, FromStore, Process, Runner, Scopes, active_delivery::ActiveDelivery, awaited,
};

/// How long busy handlers are waited for, so that a source can fetch several messages at once.
const GATHER_TIME: Duration = Duration::from_millis(2);

/// Runs beside the loop. It must end soon after [`Process::stop_inlet`].
pub(crate) type StoreSource = Box<dyn FnOnce(Inlet) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Inlet {
    pub(super) runner: Arc<Runner>,
    pub(super) slots: Arc<Semaphore>,
    pub(super) queue: Arc<str>,
}

impl Inlet {
    pub(crate) fn queue(&self) -> Arc<str> {
        Arc::clone(&self.queue)
    }

    pub(crate) fn process(&self) -> &dyn Process {
        &*self.runner.process
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.runner.counters
    }

    /// During a stop, the source is paused unless it may have a task that this process awaits.
    fn is_stopped(&self) -> bool {
        self.runner.control.stop.is_cancelled() && !awaited::is_any_missed(self)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.runner.pause.is_paused() || self.is_stopped()
    }

    pub(crate) async fn opened(&self) {
        self.runner.pause.opened().await;
        while self.is_stopped() {
            sleep(awaited::LOOK_INTERVAL).await;
        }
    }

    /// Waits for a free handler. Returns `None` if the source is paused. Cancellation safe.
    pub(crate) async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        self.slot_during_stop().await.filter(|_| !self.is_stopped())
    }

    /// Returns a handler that is free now, unless the loop is paused, stops, or runs a suspect alone.
    pub(super) fn try_slot(&self) -> Option<OwnedSemaphorePermit> {
        let Runner { pause, control, counters, .. } = &*self.runner;
        let is_open = pause.is_open()
            && !control.stop.is_cancelled()
            && counters.paused.first().is_none()
            && !counters.is_sequential();
        is_open.then(|| Arc::clone(&self.slots).try_acquire_owned().ok())?
    }

    /// Returns `None` only if an operator has paused the part.
    pub(super) async fn slot_during_stop(&self) -> Option<OwnedSemaphorePermit> {
        let slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        self.runner.counters.paused.all_resumed().await;
        if self.runner.pause.allows().await { slot } else { None }
    }

    /// Returns up to `max` handlers that are free now or in a moment.
    pub(crate) async fn more_slots(&self, max: usize) -> Vec<OwnedSemaphorePermit> {
        let wanted = 0..max.min(self.runner.settings.concurrency - 1);
        let slots: FuturesUnordered<_> =
            wanted.map(|_| Arc::clone(&self.slots).acquire_owned()).collect();
        let slots: Vec<_> = slots.take_until(sleep(GATHER_TIME)).collect().await;
        slots.into_iter().flatten().collect()
    }

    /// Acknowledges the delivery or releases it. Retries go to the queue as copies.
    pub(crate) async fn handle(
        &self,
        delivery: Delivery,
        stored: &FromStore,
        slot: OwnedSemaphorePermit,
    ) {
        self.runner.counters.add(Count::Received);
        self.run(delivery, Some(stored), slot).await;
    }

    /// Handles a delivery of the loop's own queue.
    pub(super) async fn handle_received(&self, delivery: Delivery, slot: OwnedSemaphorePermit) {
        self.runner.record_received(&delivery);
        self.run(delivery, None, slot).await;
    }

    pub(super) async fn run(
        &self,
        delivery: Delivery,
        stored: Option<&FromStore>,
        slot: OwnedSemaphorePermit,
    ) {
        let (runner, abort) = (&self.runner, &self.runner.control.abort);
        let (span, (scope, _revoked)) =
            (runner.span(&delivery), Scopes::default().enter(&delivery, abort));
        let handling = ActiveDelivery::new(runner, delivery).handle(&scope, stored, Some(slot));
        abort.run_until_cancelled(handling.instrument(span)).await;
    }
}

/// Settles a delivery that no queue has. Retries, postponements and dead letters are copies, so all but a release end in an
/// acknowledgement.
#[derive(Debug, Default)]
pub(crate) struct Acked(AtomicBool);

impl Acked {
    pub(crate) fn is_acked(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl SettlementSink for Acked {
    fn settle(&self, _tag: u64, settlement: Settlement) {
        self.0.store(settlement == Settlement::Ack, Relaxed);
    }
}
