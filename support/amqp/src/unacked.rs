//! Tracks unacknowledged deliveries, and combines their acknowledgements.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
    time::Duration,
};

use postrider_core::{Address, DeliveryInfo, Envelope, Message};
use tokio::time::Instant;

/// A delivery from the broker.
#[derive(Debug, Clone)]
pub struct Delivered {
    /// The message and the address it was published to.
    pub envelope: Arc<Envelope>,
    /// Its counters and flags.
    pub info: DeliveryInfo,
}

/// An acknowledgement to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// The tag of the delivery.
    pub tag: u64,
    /// Whether it also acknowledges all earlier deliveries.
    pub multiple: bool,
}

/// The deliveries of one subscription, by tag.
///
/// Finished ones are removed at once, so that a delivery that stays open for hours does not keep the later ones in memory.
#[derive(Debug, Default)]
pub(crate) struct UnackedDeliveries {
    /// Delivered and not settled, with the time of arrival.
    open: BTreeMap<u64, (Delivered, Instant)>,
    /// Acknowledged by the application, but not sent to the broker.
    acked: Vec<u64>,
    /// The earliest arrival of those that were finished since the last measurement. Saves reading the clock for each.
    unmeasured: Option<Instant>,
    longest_hold: Duration,
}

impl UnackedDeliveries {
    pub(crate) fn add(&mut self, tag: u64, delivered: Delivered, now: Instant) {
        self.open.insert(tag, (delivered, now));
    }

    /// Returns `false` if the delivery is settled already.
    pub(crate) fn ack(&mut self, tag: u64) -> bool {
        let is_new = self.finish(tag);
        if is_new {
            self.acked.push(tag);
        }
        is_new
    }

    /// Returns `false` if the delivery is settled already.
    pub(crate) fn finish(&mut self, tag: u64) -> bool {
        let Some((_, arrived)) = self.open.remove(&tag) else { return false };
        self.unmeasured = Some(self.unmeasured.map_or(arrived, |other| other.min(arrived)));
        true
    }

    /// Only a retry needs the message, for its copy.
    pub(crate) fn forget_message(&mut self, tag: u64) {
        static EMPTY: LazyLock<Arc<Envelope>> =
            LazyLock::new(|| Arc::new(Envelope::new(Address::queue(""), Message::new(""))));
        if let Some((delivered, _)) = self.open.get_mut(&tag) {
            delivered.envelope = Arc::clone(&EMPTY);
        }
    }

    /// Returns the longest time that any delivery has been unsettled. Call this soon after finishing deliveries.
    ///
    /// Finished ones count, because a settlement can cross the broker's notice of its timeout.
    pub(crate) fn measure(&mut self, now: Instant) -> Duration {
        let oldest_open = self.open.values().next().map(|(_, arrived)| *arrived);
        if let Some(arrived) = self.unmeasured.take().into_iter().chain(oldest_open).min() {
            self.longest_hold = self.longest_hold.max(now - arrived);
        }
        self.longest_hold
    }

    pub(crate) fn tags(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    pub(crate) fn get(&self, tag: u64) -> Option<&Delivered> {
        self.open.get(&tag).map(|(delivered, _)| delivered)
    }

    pub(crate) fn first(&self) -> Option<&Delivered> {
        self.open.values().next().map(|(delivered, _)| delivered)
    }

    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }

    pub(crate) const fn acked(&self) -> usize {
        self.acked.len()
    }

    /// Takes one acknowledgement for all deliveries before the first unsettled one, and one for each later delivery.
    pub(crate) fn take_acks(&mut self, acks: &mut Vec<Ack>) {
        self.acked.sort_unstable();
        let first_open = self.open.keys().next().copied().unwrap_or(u64::MAX);
        let combined = self.acked.partition_point(|tag| *tag < first_open);
        if let Some(last) = self.acked[..combined].last() {
            acks.push(Ack { tag: *last, multiple: combined > 1 });
        }
        acks.extend(self.acked[combined..].iter().map(|tag| Ack { tag: *tag, multiple: false }));
        self.acked.clear();
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, Env, Message};

    use super::*;

    fn delivered() -> Delivered {
        let envelope = Envelope::new(Address::queue("q"), Message::new(""));
        Delivered { envelope: Arc::new(envelope), info: DeliveryInfo::first("q".into()) }
    }

    fn unacked(deliveries: u64) -> UnackedDeliveries {
        let mut unacked = UnackedDeliveries::default();
        let now = Env::system().now();
        (1..=deliveries).for_each(|tag| unacked.add(tag, delivered(), now));
        unacked
    }

    fn acks(unacked: &mut UnackedDeliveries) -> Vec<(u64, bool)> {
        let mut acks = Vec::new();
        unacked.take_acks(&mut acks);
        acks.into_iter().map(|ack| (ack.tag, ack.multiple)).collect()
    }

    #[test]
    fn measures_open_and_finished_deliveries() {
        let (start, second) = (Env::system().now(), Duration::from_secs(1));
        let mut unacked = UnackedDeliveries::default();
        unacked.add(1, delivered(), start);
        unacked.add(2, delivered(), start + 5 * second);
        unacked.ack(1);
        let holds = [6, 7, 12].map(|now| unacked.measure(start + now * second).as_secs());
        assert_eq!(holds, [6, 6, 7]);
    }

    #[test]
    fn combines_acknowledgements_before_the_first_unsettled_delivery() {
        let mut unacked = unacked(10);
        for tag in [1, 2, 3, 5, 7] {
            assert!(unacked.ack(tag));
        }
        assert_eq!(acks(&mut unacked), [(3, true), (5, false), (7, false)]);
        assert_eq!(acks(&mut unacked), []);
        assert!(unacked.ack(4) && unacked.finish(6));
        assert_eq!(acks(&mut unacked), [(4, false)]);
        for tag in [8, 9, 10] {
            unacked.ack(tag);
        }
        assert_eq!((unacked.open(), unacked.acked()), (0, 3));
        assert_eq!(acks(&mut unacked), [(10, true)]);
        assert_eq!((unacked.open(), unacked.acked()), (0, 0));
    }

    #[test]
    fn a_delivery_stays_open_without_its_message() {
        let mut unacked = unacked(1);
        let message = Arc::downgrade(&unacked.get(1).unwrap().envelope);
        unacked.forget_message(1);
        assert!(message.upgrade().is_none());
        assert_eq!(unacked.tags(), [1]);
    }

    #[test]
    fn settles_each_delivery_once() {
        let mut unacked = unacked(2);
        assert!(unacked.finish(1));
        assert!(!unacked.finish(1) && !unacked.ack(1) && !unacked.ack(3) && !unacked.ack(0));
        assert!(unacked.ack(2) && !unacked.ack(2));
        assert_eq!(acks(&mut unacked), [(2, false)]);
        assert!(!unacked.finish(1));
    }

    #[test]
    fn combines_acknowledgements_across_rejected_deliveries() {
        let mut unacked = unacked(4);
        unacked.ack(1);
        unacked.finish(2);
        unacked.ack(3);
        unacked.finish(4);
        assert_eq!(acks(&mut unacked), [(3, true)]);
    }
}
