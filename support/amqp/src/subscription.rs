use std::{
    fmt, mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use postrider_core::{Revocation, Settlement, SettlementSink, TransportEvent};
use tokio::sync::Notify;

use crate::{Ack, Client, ClientHandle, Delivered, lock, unacked::UnackedDeliveries};

/// A consumer on one connection.
///
/// The consumer task of the protocol waits for [`changed`](Self::changed) and sends the [`changes`](Self::take_changes)
/// to the broker. It is woken for the first acknowledgement and each full batch.
pub struct Subscription {
    /// Keeps the transport open until all deliveries are settled.
    client: Arc<ClientHandle>,
    queue: Arc<str>,
    ack_batch: AtomicUsize,
    is_presettled: bool,
    state: Mutex<State>,
    changed: Notify,
    flushed: Notify,
    revocation: Revocation,
}

#[derive(Debug, Default)]
struct State {
    unacked: UnackedDeliveries,
    /// Settlements to send, except acknowledgements.
    settlements: Vec<(u64, Settlement)>,
    /// Deliveries that the application has received, and that are not settled at the broker.
    unsettled: usize,
    /// Deliveries that the application has received and not settled.
    held: usize,
    /// Presettled deliveries that the application has settled.
    presettled: usize,
    /// For a stream queue, the offset to continue from.
    next_offset: Option<u64>,
    /// Settlements have no effect after a lost connection or channel.
    is_lost: bool,
    is_stopping: bool,
    /// Unlike `is_stopping`, this stays set.
    is_stopped: bool,
    /// Whether the application has settled a delivery in a way that the end of the subscription would undo.
    has_settled: bool,
    /// Tags of deliveries to return to the queue.
    unread: Vec<u64>,
    /// Whether the consumer task is sending changes.
    is_busy: bool,
    /// A moving average.
    body_bytes: usize,
}

/// The changes to send to the broker, except settlements.
#[derive(Debug)]
pub struct Changes {
    /// Whether the consumer must be stopped.
    pub is_stopping: bool,
    /// Tags of deliveries to return to the queue.
    pub unread: Vec<u64>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl Subscription {
    /// Creates a subscription. `ack_batch` is the number of acknowledgements to send together.
    #[must_use]
    pub fn new(client: Arc<ClientHandle>, queue: Arc<str>, ack_batch: usize) -> Arc<Self> {
        Self::with_mode(client, queue, ack_batch, false)
    }

    /// As [`new`](Self::new). If the broker settles deliveries when it sends them, settlements are not passed to the consumer
    /// task. It is only woken after each `ack_batch` of them, to renew its credit.
    #[must_use]
    pub fn with_mode(
        client: Arc<ClientHandle>,
        queue: Arc<str>,
        ack_batch: usize,
        is_presettled: bool,
    ) -> Arc<Self> {
        let subscription = Arc::new(Self {
            client,
            queue,
            ack_batch: AtomicUsize::new(ack_batch),
            is_presettled,
            state: Mutex::default(),
            changed: Notify::new(),
            flushed: Notify::new(),
            revocation: Revocation::default(),
        });
        subscription.client().add_subscription(&subscription);
        subscription
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The client.
    #[must_use]
    pub fn client(&self) -> &Arc<Client> {
        self.client.client()
    }

    /// The queue.
    #[must_use]
    pub const fn queue(&self) -> &Arc<str> {
        &self.queue
    }

    // For the consumer task

    pub(crate) fn set_ack_batch(&self, acks: usize) {
        self.ack_batch.store(acks, Ordering::Relaxed);
    }

    pub(crate) fn mean_body_bytes(&self) -> usize {
        self.state().body_bytes
    }

    /// Waits for changes to send, or until the subscription is lost. Cancellation safe.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Wakes the consumer task after a change of its prefetch limit.
    pub(crate) fn notify_changed(&self) {
        self.changed.notify_one();
    }

    pub(crate) fn add(&self, deliveries: &[(u64, Delivered)]) {
        let now = self.client().env().now();
        let mut state = self.state();
        // The offset to continue from is that of the first unsettled delivery.
        if state.is_lost {
            return;
        }
        for (tag, delivered) in deliveries {
            let next_offset = delivered.info.offset.map(|offset| offset + 1);
            state.next_offset = next_offset.or(state.next_offset);
            state.body_bytes = (15 * state.body_bytes + delivered.envelope.message.body.len()) / 16;
            state.unacked.add(*tag, delivered.clone(), now);
        }
    }

    /// Takes the changes to send, and appends to `settlements`. Call
    /// [`finish_changes`](Self::finish_changes) after sending them.
    pub fn take_changes(&self, settlements: &mut Vec<(u64, Settlement)>) -> Changes {
        let mut state = self.state();
        state.is_busy = true;
        state.unacked.measure(self.client().env().now());
        settlements.append(&mut state.settlements);
        Changes {
            is_stopping: mem::take(&mut state.is_stopping),
            unread: mem::take(&mut state.unread),
        }
    }

    /// Marks the changes as sent.
    pub fn finish_changes(&self) {
        self.state().is_busy = false;
        self.notify_flushed();
    }

    /// The number of acknowledgements to send.
    #[must_use]
    pub fn waiting_acks(&self) -> usize {
        self.state().unacked.acked()
    }

    /// Takes the acknowledgements to send, and returns the number of acknowledged deliveries. Call
    /// [`finish_acks`](Self::finish_acks) with this number after sending them.
    pub fn take_acks(&self, acks: &mut Vec<Ack>) -> usize {
        let mut state = self.state();
        let count = state.unacked.acked();
        state.unacked.take_acks(acks);
        count
    }

    /// Marks the acknowledgements of `count` deliveries as sent.
    pub fn finish_acks(&self, count: usize) {
        {
            let mut state = self.state();
            state.unsettled = state.unsettled.saturating_sub(count);
        }
        self.notify_flushed();
    }

    /// Returns an unsettled delivery.
    #[must_use]
    pub fn unsettled_delivery(&self, tag: u64) -> Option<Delivered> {
        self.state().unacked.get(tag).cloned()
    }

    /// Acknowledges a delivery.
    pub fn ack(&self, tag: u64) {
        self.state().unacked.ack(tag);
    }

    /// Marks a delivery as settled at the broker; `false` if it was settled before. `was_read` is
    /// whether the application received it.
    pub fn finish(&self, tag: u64, was_read: bool) -> bool {
        let is_new = {
            let mut state = self.state();
            let is_new = state.unacked.finish(tag);
            if is_new && was_read {
                state.unsettled = state.unsettled.saturating_sub(1);
            }
            is_new
        };
        self.client().notify_settled();
        is_new
    }

    /// Counts a released delivery as unread, so that it returns with those, in order, when its channel or link ends.
    pub fn put_back(&self) {
        self.finish_acks(1);
    }

    /// The number of unsettled deliveries, including unread ones.
    #[must_use]
    pub fn open_deliveries(&self) -> usize {
        self.state().unacked.open()
    }

    /// Whether all deliveries that the application received are settled at the broker; with
    /// `including_unread`, also the others.
    #[must_use]
    pub fn is_settled(&self, including_unread: bool) -> bool {
        let state = self.state();
        let is_open = if including_unread { state.unacked.open() > 0 } else { state.unsettled > 0 };
        !is_open && state.unacked.acked() == 0 && state.settlements.is_empty()
    }

    /// Whether [`lose`](Self::lose) was called.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.state().is_lost
    }

    /// Ends the subscription after its connection or channel has ended. The broker redelivers
    /// unsettled messages, and later settlements have no effect.
    pub fn lose(&self) {
        {
            let mut state = self.state();
            if state.is_lost {
                return;
            }
            let unsettled = state.unacked.first().and_then(|delivered| delivered.info.offset);
            let next_offset = unsettled.or(state.next_offset);
            *state = State { is_lost: true, next_offset, ..State::default() };
        }
        self.changed.notify_one();
        self.notify_flushed();
    }

    /// As [`lose`](Self::lose), if the broker has not confirmed the end. It may then lack the last settlements.
    #[doc(hidden)]
    pub fn interrupt(&self) {
        let State { is_stopped, has_settled, .. } = *self.state();
        if is_stopped && has_settled {
            let queue = self.queue.to_string();
            self.client().events().send(TransportEvent::UnconfirmedSettlements { queue });
        }
        self.lose();
    }

    /// The tags of the unsettled deliveries, the oldest first.
    #[must_use]
    pub fn open_tags(&self) -> Vec<u64> {
        self.state().unacked.tags()
    }

    /// The longest time that a delivery has been unsettled; zero after [`lose`](Self::lose).
    #[must_use]
    pub fn longest_hold(&self) -> Duration {
        self.state().unacked.measure(self.client().env().now())
    }

    /// Ends the subscription, and revokes its deliveries, because one was unsettled for `after`.
    pub fn revoke(&self, after: Duration) {
        self.lose();
        self.revocation.revoke(after);
        tracing::warn!(
            queue = %self.queue, ?after,
            "consumer timeout exceeded; the broker redelivers all unsettled messages"
        );
    }

    // For the consumer

    /// `false` if the subscription is lost.
    pub(crate) fn hand_out(&self) -> bool {
        let mut state = self.state();
        if !state.is_lost {
            state.unsettled += 1;
            state.held += 1;
        }
        !state.is_lost
    }

    pub(crate) fn unsettled(&self) -> usize {
        self.state().unsettled
    }

    pub(crate) fn held(&self) -> usize {
        self.state().held
    }

    pub(crate) fn next_offset(&self) -> Option<u64> {
        self.state().next_offset
    }

    /// Stops consuming and returns unread deliveries to the queue.
    pub(crate) fn stop(&self, unread: impl IntoIterator<Item = u64>) {
        {
            let mut state = self.state();
            (state.is_stopping, state.is_stopped) = (true, true);
            state.unread.extend(unread);
        }
        self.changed.notify_one();
    }

    /// Waits until all changes are sent. Cancellation safe.
    pub(crate) async fn flushed(&self) {
        loop {
            let flushed = self.flushed.notified();
            {
                let state = self.state();
                let has_changes =
                    state.is_stopping || state.is_busy || !state.settlements.is_empty();
                if state.is_lost || (!has_changes && state.unacked.acked() == 0) {
                    return;
                }
            }
            flushed.await;
        }
    }

    /// Waits for the end of a stopped subscription, unless the application still holds deliveries. Cancellation safe.
    pub(crate) async fn finish_stopping(&self) {
        loop {
            let flushed = self.flushed.notified();
            {
                let state = self.state();
                if state.is_lost || !state.is_stopped || state.held > 0 {
                    return;
                }
            }
            flushed.await;
        }
    }

    fn notify_flushed(&self) {
        self.flushed.notify_waiters();
        self.client().notify_settled();
    }
}

impl SettlementSink for Subscription {
    fn revocation(&self) -> Option<&Revocation> {
        Some(&self.revocation)
    }

    fn forget_message(&self, tag: u64) {
        self.state().unacked.forget_message(tag);
    }

    fn settle(&self, tag: u64, settlement: Settlement) {
        let queue = || self.queue.to_string();
        if settlement == Settlement::Abandon {
            self.client().events().send(TransportEvent::Abandoned { queue: queue() });
        }
        let wake = {
            let mut state = self.state();
            if state.is_lost {
                None
            } else {
                state.held = state.held.saturating_sub(1);
                state.has_settled |= !self.is_presettled
                    && !matches!(settlement, Settlement::Release | Settlement::Abandon);
                Some(if self.is_presettled {
                    state.unacked.finish(tag);
                    state.unsettled = state.unsettled.saturating_sub(1);
                    state.presettled = state.presettled.wrapping_add(1);
                    state.is_stopped
                        || state.presettled.is_multiple_of(self.ack_batch.load(Ordering::Relaxed))
                } else if settlement == Settlement::Ack {
                    state.unacked.ack(tag);
                    let waiting = state.unacked.acked();
                    waiting == 1 || waiting.is_multiple_of(self.ack_batch.load(Ordering::Relaxed))
                } else {
                    state.settlements.push((tag, settlement));
                    state.settlements.len() == 1
                })
            }
        };
        if self.is_presettled {
            self.client().notify_settled();
        }
        match wake {
            None => self.client().events().send(TransportEvent::StaleSettlement { queue: queue() }),
            Some(true) => self.changed.notify_one(),
            Some(false) => {}
        }
    }
}
