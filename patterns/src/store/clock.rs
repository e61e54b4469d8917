//! The clock of the times that instances share in a store.
//!
//! That is the clock of the database server, if the store has one. Any clock can also be wrong for a while, so readers
//! distrust a time that was [written in the future](is_ahead).

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::Env;

use super::Store;

/// The clocks of instances without a database server may differ by this much.
const MAX_SKEW: TimeDelta = TimeDelta::seconds(15);

/// Returns `env` with the [clock of the store](Store::clock), if that has one. It does not keep the store open.
pub(crate) fn with_clock_of(store: &Arc<dyn Store>, env: &Env) -> Env {
    if store.clock().is_none() || env.has_simulated_clock() {
        return env.clone();
    }
    let store = Arc::downgrade(store);
    env.with_clock(move || store.upgrade()?.clock())
}

/// Whether a time that should be in the past comes from a clock that was ahead.
pub(crate) fn is_ahead(written: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    written - now > MAX_SKEW
}
