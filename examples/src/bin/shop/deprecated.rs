//! The keys of `--json` in 0.1.0, which scripts may read.

use postrider::Codec;
use serde::Serialize;

use crate::output::Summary;

#[derive(Debug, Serialize)]
pub(crate) struct WithOldKeys<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
    refused_by_inventory: u64,
    refused_by_payment: u64,
    bad_lines: u64,
    /// Events of orders: each is shipped or cancelled.
    events_published: u64,
    /// Without repetitions.
    rpc_calls: u64,
    /// Repeated requests to the services in this process.
    duplicates: u64,
    /// Ignored messages of earlier runs. There are none, because the shop finishes their orders.
    left_over: u64,
    codec: String,
}

impl<'a> WithOldKeys<'a> {
    pub(crate) fn new(summary: &'a Summary, codec: Codec, duplicates: u64) -> Self {
        // Each order is taken, created and reserved; then it may be charged and shipped.
        let charges = summary.completed + summary.rejected_by_payment;
        Self {
            summary,
            refused_by_inventory: summary.rejected_by_inventory,
            refused_by_payment: summary.rejected_by_payment,
            bad_lines: summary.info.invalid_lines,
            events_published: summary.orders,
            rpc_calls: 3 * summary.orders + charges + summary.completed + summary.steps_undone,
            duplicates,
            left_over: 0,
            codec: codec.to_string(),
        }
    }
}
