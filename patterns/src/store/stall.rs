//! Suspends leases while no process can write to the store, and so cannot renew them. See [`Store::stalled_for`].

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Env;
use tokio::time::{Instant, sleep_until};

use super::Store;

/// The time that owners have to renew their leases after a stall.
pub const LEASE_RECOVERY: Duration = Duration::from_secs(5);

/// An owner gives up earlier than others take over, because its work needs time to end.
const OWN_RECOVERY: Duration = Duration::from_secs(4);

/// How often an owner checks that a stall still protects its lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the time until which the leases of others have ended: `now`, or the start of a stall.
pub(crate) fn leases_end(store: &dyn Store, now: DateTime<Utc>) -> DateTime<Utc> {
    let stalled_for = TimeDelta::from_std(store.stalled_for(LEASE_RECOVERY)).unwrap_or_default();
    now.checked_sub_signed(stalled_for).unwrap_or(now)
}

/// For an own lease that lasts until `end`, returns when to ask again. `None` if it has lapsed.
pub(crate) fn lease_holds_until(store: &dyn Store, end: Instant, now: Instant) -> Option<Instant> {
    if now < end {
        return Some(end);
    }
    (now - end < store.stalled_for(OWN_RECOVERY)).then(|| now + CHECK_INTERVAL)
}

/// Waits until an own lease has lapsed that lasts until `end`.
pub(super) async fn lapse(store: &dyn Store, env: &Env, end: Instant) {
    while let Some(time) = lease_holds_until(store, end, env.now()) {
        sleep_until(time).await;
    }
}
