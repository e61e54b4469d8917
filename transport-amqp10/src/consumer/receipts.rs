use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use fe2o3_amqp::link::delivery::DeliveryInfo as Receipt;
use postrider_amqp::Ack;

use crate::wire::ReleasedRange;

const MAX_REMEMBERED: usize = 64;

/// The receipts that the client library needs to settle deliveries, by tags that start at 1.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    last_tag: u64,
    receipts: BTreeMap<u64, Receipt>,
    /// The IDs of the latest acknowledged deliveries.
    remembered: VecDeque<u32>,
}

impl Receipts {
    /// Returns the tag. Presettled deliveries have no receipt.
    pub(super) fn add(&mut self, receipt: Option<Receipt>) -> u64 {
        self.last_tag += 1;
        if let Some(receipt) = receipt {
            self.receipts.insert(self.last_tag, receipt);
        }
        self.last_tag
    }

    /// Keeps acknowledged deliveries for [`has_any`](Self::has_any), because their release may be on its way.
    pub(super) fn remember(&mut self, acked: &[Receipt]) {
        self.remembered.extend(acked.iter().map(Receipt::delivery_id));
        self.remembered.drain(..self.remembered.len().saturating_sub(MAX_REMEMBERED));
    }

    pub(super) fn has_any(&self, range: ReleasedRange) -> bool {
        let open = self.receipts.values().map(Receipt::delivery_id);
        open.chain(self.remembered.iter().copied()).any(|id| range.contains(id))
    }

    pub(super) fn take(&mut self, tag: u64) -> Option<Receipt> {
        self.receipts.remove(&tag)
    }

    pub(super) fn take_acked(&mut self, ack: Ack, receipts: &mut Vec<Receipt>) {
        if ack.multiple {
            let later = self.receipts.split_off(&(ack.tag + 1));
            receipts.extend(mem::replace(&mut self.receipts, later).into_values());
        } else {
            receipts.extend(self.take(ack.tag));
        }
    }
}
