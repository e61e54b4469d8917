//! Messages that are handled outside of batches, because they may have ended one without a result: by a crash of the
//! process, or by exceeding the broker's consumer timeout.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    consumer::{Context, overruns::identity},
    io::RecentIds,
    message::derived_id,
};

/// One failure is usually a lost connection.
const MIN_ORDERED_FAILURES: u32 = 2;

/// The time over which the keys of an ordered subscription start.
const SPREAD_MILLIS: u128 = 1_000;

/// Later suspects belong to another redelivery.
const ROUND_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Suspects {
    max_failures: Option<u32>,
    is_ordered: bool,
    revoked: Mutex<RecentIds>,
    /// The start of the latest redelivery of suspects, and the seed of their order.
    round: Mutex<Option<(Instant, Uuid)>>,
}

impl Suspects {
    pub(super) fn new(max_failures: Option<u32>, is_ordered: bool) -> Self {
        let revoked = Mutex::new(RecentIds::new(u16::MAX.into()));
        Self { max_failures, is_ordered, revoked, round: Mutex::default() }
    }

    fn revoked(&self) -> MutexGuard<'_, RecentIds> {
        self.revoked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add_revoked(&self, context: &Context) {
        self.revoked().insert(identity(context.envelope()));
    }

    /// Returns when a suspect should be handled, and `None` for other messages.
    pub(super) fn start_of(&self, context: &Context) -> Option<Instant> {
        if context.is_suspect() {
            return Some(context.env().now());
        }
        let info = context.info();
        if !info.redelivered {
            return None;
        }
        if self.is_ordered && info.failures >= MIN_ORDERED_FAILURES {
            return Some(self.start_of_key(context));
        }
        // The consume loop then holds one message at a time.
        let is_sequential = self.max_failures.is_some_and(|max| info.queue_failures() > max);
        (is_sequential || self.revoked().contains(|| identity(context.envelope())))
            .then(|| context.env().now())
    }

    /// An ordered subscription cannot lower its prefetch, so each crash counts for all keys. They start in another order
    /// each time, which lets half of them finish before the next crash.
    fn start_of_key(&self, context: &Context) -> Instant {
        let (env, mut round) =
            (context.env(), self.round.lock().unwrap_or_else(PoisonError::into_inner));
        round.take_if(|(start, _)| env.now() >= *start + ROUND_TIME);
        let (start, seed) = *round.get_or_insert_with(|| (env.now(), env.new_id()));
        let key = context.message().key.as_deref().or(context.message_id()).unwrap_or_default();
        let position = derived_id([&seed.as_bytes()[..], key.as_bytes()]).as_u128() % SPREAD_MILLIS;
        start + Duration::from_millis(position as u64)
    }
}
