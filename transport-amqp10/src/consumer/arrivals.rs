//! Passes the messages of a link to its consumer, without waking the task of the link.

use std::sync::{Arc, Mutex, MutexGuard};

use postrider_amqp::{ConsumerState, Delivered, Subscription, lock};
use postrider_core::DeliveryInfo;
use tokio::sync::{Notify, mpsc};

use super::receipts::Receipts;
use crate::{
    dialect::Dialect,
    message,
    wire::{Arrived, DeliveryRange, Sink},
};

#[derive(Debug)]
pub(super) struct Arrivals {
    pub(super) consumer: Arc<ConsumerState>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) dialect: Arc<Dialect>,
    pub(super) is_stream: bool,
    pub(super) releases: mpsc::UnboundedSender<DeliveryRange>,
    pub(super) needs_credit: Notify,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) receipts: Receipts,
    /// The number of received messages at which [`Arrivals::needs_credit`] is notified.
    pub(super) renewal: Option<u64>,
    /// A reused buffer.
    decoded: Vec<(u64, Delivered)>,
}

impl Arrivals {
    /// While it is locked, the subscription has all messages that the receipts count.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Sink for Arrivals {
    fn receive(&self, messages: &mut Vec<Arrived>) {
        let (queue, is_presettled) = (self.subscription.queue(), self.consumer.is_presettled());
        let State { receipts, renewal, decoded } = &mut *self.state();
        for (delivery, payload) in messages.drain(..) {
            let mut delivered = message::decode(&self.dialect, queue, &payload, self.is_stream);
            if is_presettled {
                let malformed = delivered.info.malformed.take();
                delivered.info = DeliveryInfo::first(queue.clone());
                delivered.info.malformed = malformed;
            }
            decoded.push((receipts.add((!is_presettled).then_some(delivery)), delivered));
        }
        self.consumer.deliver(&self.subscription, decoded);
        if renewal.take_if(|at| receipts.received() >= *at).is_some() {
            self.needs_credit.notify_one();
        }
    }

    fn released(&self, range: DeliveryRange) {
        let _ended = self.releases.send(range);
    }
}
