use std::fmt;

use postrider_core::{Capabilities, Capability, Delay, ReplyMode};

use crate::harness::Fault;

pub(super) const ANY: &[Need] = &[];
/// Also for behaviours that expect the verdict `Unroutable`, or a returned message at its former position.
pub(super) const TOPOLOGY: &[Need] = &[Need::Topology];
pub(super) const CONNECTION_LOSS: &[Need] = &[Need::Fault(Fault::ConnectionLoss)];
pub(super) const OUTAGE: &[Need] = &[Need::Fault(Fault::Outage)];
pub(super) const NETWORK: &[Need] = &[Need::Fault(Fault::Network)];
pub(super) const ALARM: &[Need] = &[Need::Fault(Fault::Alarm)];
pub(super) const HELD_CONFIRMS: &[Need] = &[Need::Fault(Fault::HeldConfirms)];
pub(super) const MALFORMED_MESSAGES: &[Need] = &[Need::Fault(Fault::MalformedMessages)];

/// A capability of the broker, or a fault that the harness can cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Need {
    Topology,
    DelayedPublish,
    DelayedRetry,
    /// Minimum number of priorities on a quorum queue.
    PriorityLevels(u8),
    DeliveryLimit,
    UncountedRelease,
    ExactAttempts,
    MaxMessageSize,
    ExclusiveConsumers,
    NestedHeaders,
    RejectReason,
    DirectReplies,
    Fault(Fault),
    /// A part of `Topology`.
    Capability(Capability),
    Browsing,
}

impl Need {
    pub fn is_met(&self, capabilities: &Capabilities, faults: &[Fault]) -> bool {
        match self {
            Self::Topology => capabilities.topology,
            Self::DelayedPublish => capabilities.delayed_publish != Delay::None,
            Self::DelayedRetry => capabilities.delayed_retry != Delay::None,
            Self::PriorityLevels(levels) => capabilities.priority_levels >= *levels,
            Self::DeliveryLimit => capabilities.delivery_limit,
            Self::UncountedRelease => capabilities.uncounted_release,
            Self::ExactAttempts => capabilities.exact_attempts,
            Self::MaxMessageSize => capabilities.max_message_size.is_some(),
            Self::ExclusiveConsumers => capabilities.exclusive_consumers,
            Self::NestedHeaders => capabilities.nested_headers,
            Self::RejectReason => capabilities.reject_reason,
            Self::Browsing => capabilities.browsing,
            Self::DirectReplies => capabilities.reply_mode == ReplyMode::Direct,
            Self::Fault(fault) => faults.contains(fault),
            Self::Capability(capability) => capabilities.has(*capability),
        }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fault(fault) => fault.fmt(f),
            Self::Capability(capability) => write!(f, "{capability:?}"),
            capability => write!(f, "{capability:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimal_capabilities_meet_no_need() {
        let capabilities = Capabilities::minimal();
        for need in [
            Need::Topology,
            Need::DelayedPublish,
            Need::DelayedRetry,
            Need::PriorityLevels(2),
            Need::DeliveryLimit,
            Need::UncountedRelease,
            Need::ExactAttempts,
            Need::MaxMessageSize,
            Need::ExclusiveConsumers,
            Need::NestedHeaders,
            Need::RejectReason,
            Need::DirectReplies,
            Need::Browsing,
            Need::Fault(Fault::Alarm),
        ] {
            assert!(!need.is_met(&capabilities, &[Fault::ConnectionLoss]), "{need}");
        }
    }
}
