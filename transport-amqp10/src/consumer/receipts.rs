use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use postrider_amqp::Ack;

use crate::wire::DeliveryRange;

const MAX_REMEMBERED: usize = 64;

/// The delivery IDs of unsettled deliveries, by tags that start at 1.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    last_tag: u64,
    receipts: BTreeMap<u64, u32>,
    /// The IDs of the latest acknowledged deliveries.
    remembered: VecDeque<u32>,
}

impl Receipts {
    pub(super) const fn received(&self) -> u64 {
        self.last_tag
    }

    /// Returns the tag. Presettled deliveries have no receipt.
    pub(super) fn add(&mut self, receipt: Option<u32>) -> u64 {
        self.last_tag += 1;
        if let Some(receipt) = receipt {
            self.receipts.insert(self.last_tag, receipt);
        }
        self.last_tag
    }

    /// Keeps acknowledged deliveries for [`has_any`](Self::has_any), because their release may be on its way.
    pub(super) fn remember(&mut self, acked: &[u32]) {
        self.remembered.extend(acked);
        self.remembered.drain(..self.remembered.len().saturating_sub(MAX_REMEMBERED));
    }

    pub(super) fn has_any(&self, range: DeliveryRange) -> bool {
        let open = self.receipts.values().copied();
        open.chain(self.remembered.iter().copied()).any(|id| range.contains(id))
    }

    pub(super) fn take(&mut self, tag: u64) -> Option<u32> {
        self.receipts.remove(&tag)
    }

    pub(super) fn take_acked(&mut self, ack: Ack, receipts: &mut Vec<u32>) {
        if ack.multiple {
            let later = self.receipts.split_off(&(ack.tag + 1));
            receipts.extend(mem::replace(&mut self.receipts, later).into_values());
        } else {
            receipts.extend(self.take(ack.tag));
        }
    }
}
