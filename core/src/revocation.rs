use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::sync::Notify;

/// Signals that the broker has taken deliveries back after its [consumer timeout](crate::ConsumerOptions::timeout).
///
/// When one delivery exceeds the timeout, all unsettled deliveries of its consumer are revoked. They return to the queue,
/// and settling them has no effect. The consumer continues, and its later deliveries share a new signal. A lost
/// connection is reported by [`TransportEvent::Lost`](crate::TransportEvent::Lost) instead.
///
/// Clones refer to the same signal, and are equal.
#[derive(Debug, Clone, Default)]
pub struct Revocation(Arc<Signal>);

#[derive(Debug, Default)]
struct Signal {
    after: OnceLock<Duration>,
    revoked: Notify,
}

impl Revocation {
    /// Revokes the deliveries, one of which was unsettled for `after`. Only the first call has an effect. For transports.
    pub fn revoke(&self, after: Duration) {
        if self.0.after.set(after).is_ok() {
            self.0.revoked.notify_waiters();
        }
    }

    /// Whether the deliveries are revoked.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.0.after.get().is_some()
    }

    /// The consumer timeout as the transport has measured it; `None` until the deliveries are revoked.
    #[must_use]
    pub fn revoked_after(&self) -> Option<Duration> {
        self.0.after.get().copied()
    }

    /// Waits until the deliveries are revoked. Cancellation safe.
    pub async fn revoked(&self) {
        // Created before the check, so that no notification is missed.
        let revoked = self.0.revoked.notified();
        if !self.is_revoked() {
            revoked.await;
        }
    }
}

impl PartialEq for Revocation {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Revocation {}
