//! Decodes the deliveries of a channel for its consumer, in the task that reads the socket.

use std::{
    borrow::Cow,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use postrider_amqp::{
    ConsumerState, Delivered, Subscription, Version, delay::take_count, set_counters,
};
use postrider_core::{Address, DeliveryInfo, Envelope, Error, ErrorKind, Headers};
use tokio::sync::oneshot;

use crate::{
    error::channel_error,
    wire::{ChannelHandler, RawDelivery},
};

/// Counter of quorum queues: failures, or before 4.3 all returns. Missing if zero.
const DELIVERY_COUNT: &str = "x-delivery-count";

/// Counter of quorum queues since 4.3: earlier deliveries.
const ACQUIRED_COUNT: &str = "x-acquired-count";

pub(super) const STREAM_OFFSET: &str = "x-stream-offset";

#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) consumer: Arc<ConsumerState>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) version: Version,
    pub(super) is_stream: bool,
    /// Deliveries since the last flush.
    pub(super) deliveries: Mutex<Vec<(u64, Delivered)>>,
    pub(super) ended: Mutex<Option<oneshot::Sender<Error>>>,
    /// Whether the broker has closed the channel.
    pub(super) is_closed: AtomicBool,
}

impl Receiver {
    fn end(&self, error: Error) {
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner).take();
        // The task may have ended.
        let _ended = ended.map(|ended| ended.send(error));
    }
}

impl ChannelHandler for Receiver {
    fn deliver(&self, delivery: RawDelivery) {
        let tag = delivery.tag;
        let delivered = decode(self.subscription.queue(), self.is_stream, self.version, delivery);
        self.deliveries.lock().unwrap_or_else(PoisonError::into_inner).push((tag, delivered));
    }

    fn flush(&self) {
        let mut deliveries = self.deliveries.lock().unwrap_or_else(PoisonError::into_inner);
        if !deliveries.is_empty() {
            self.consumer.deliver(&self.subscription, &mut deliveries);
        }
    }

    fn cancelled(&self) {
        self.end(Error::new(ErrorKind::NotFound, "consume", "the broker cancelled the consumer"));
    }

    fn closed(&self, code: u16, text: &str) {
        self.is_closed.store(true, Ordering::Release);
        self.end(channel_error("consume", code, text));
    }

    fn lost(&self) {
        self.subscription.interrupt();
    }
}

fn decode(queue: &Arc<str>, is_stream: bool, version: Version, delivery: RawDelivery) -> Delivered {
    let RawDelivery { redelivered, exchange, routing_key, mut message, problem, .. } = delivery;
    let address = if exchange.is_empty() {
        Address::Queue(Cow::Owned(routing_key))
    } else {
        Address::Exchange { exchange: Cow::Owned(exchange), routing_key: Cow::Owned(routing_key) }
    };
    let mut info = DeliveryInfo::first(queue.clone());
    info.malformed = problem.map(Into::into);
    info.redelivered = redelivered;
    if !message.headers.is_empty() || redelivered {
        decode_counters(&mut message.headers, &mut info, is_stream, version);
    }
    Delivered { envelope: Arc::new(Envelope::new(address, message)), info }
}

/// Ignores the headers of a first delivery, because the publisher has set them.
fn decode_counters(
    headers: &mut Headers,
    info: &mut DeliveryInfo,
    is_stream: bool,
    version: Version,
) {
    let failures = take_count(headers, DELIVERY_COUNT).unwrap_or(0);
    let acquired = take_count(headers, ACQUIRED_COUNT).unwrap_or(0);
    // Dead letters may have counters of their former queue.
    let (failures, acquired) = match version.counts_failures_separately() {
        _ if !info.redelivered => (0, 0),
        true => (failures.min(acquired), acquired),
        false => (failures, failures),
    };
    if is_stream {
        let offset = headers.remove(STREAM_OFFSET).and_then(|offset| offset.as_int());
        info.offset = offset.and_then(|offset| u64::try_from(offset).ok());
    }
    set_counters(info, headers, acquired, failures);
}
