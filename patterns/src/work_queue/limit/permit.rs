//! The permits that this worker holds at a bucket.

use std::{
    future::pending,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::Env;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::Limit;
use crate::{
    consumer::Context,
    error::HandlerError,
    store::{Store, lease_holds_until},
};

#[derive(Debug)]
pub(super) struct Holding {
    store: Arc<dyn Store>,
    state: Mutex<Held>,
    pub(super) changed: Notify,
    /// Commits of one worker would only conflict with each other.
    pub(super) writing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
pub(super) struct Held {
    /// That of the last permit.
    pub(super) limit: Option<Arc<Limit>>,
    pub(super) running: u32,
    pub(super) starting: u32,
    /// The times of starts that are not stored yet.
    pub(super) started: Vec<i64>,
    /// The store is up to date if these two are equal.
    pub(super) revision: u64,
    pub(super) stored_revision: u64,
    /// When the lease was last written.
    pub(super) leased_at: Option<Instant>,
    /// Increases when a lease has lapsed, so that a late renewal revives no permit.
    pub(super) epoch: u64,
    pub(super) turns: usize,
}

impl Held {
    /// Before the end of the lease, because clocks differ and a handler needs time to end.
    pub(super) fn valid_until(&self) -> Option<Instant> {
        Some(self.leased_at? + self.limit.as_ref()?.bounds.lease * 4 / 5)
    }

    /// `None` without permits.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        let at = self.leased_at? + self.limit.as_ref()?.bounds.lease / 5;
        (self.running > 0 || self.starting > 0).then_some(at)
    }

    pub(super) const fn is_stored(&self) -> bool {
        self.revision == self.stored_revision
    }
}

impl Holding {
    pub(super) fn new(store: &Arc<dyn Store>) -> Self {
        Self {
            store: Arc::clone(store),
            state: Mutex::default(),
            changed: Notify::new(),
            writing: Arc::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, Held> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The right to run a handler once. Dropping it frees its slot, and its start if that was not used.
#[derive(Debug)]
pub(in crate::work_queue) struct Permit {
    holding: Arc<Holding>,
    env: Env,
    epoch: u64,
    has_slot: bool,
    has_start: bool,
    /// Those of the task's other limits.
    further: Vec<Self>,
}

impl Permit {
    /// The store must have counted it already.
    pub(super) fn new(holding: &Arc<Holding>, held: &mut Held, limit: &Limit, env: &Env) -> Self {
        let (has_slot, has_start) = (limit.bounds.at_once.is_some(), limit.bounds.rate.is_some());
        held.running += u32::from(has_slot);
        held.starting += u32::from(has_start);
        Self {
            holding: Arc::clone(holding),
            env: env.clone(),
            epoch: held.epoch,
            has_slot,
            has_start,
            further: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.further.push(other);
    }

    /// Runs a handler, and cancels it if the lease is not renewed.
    pub(in crate::work_queue) async fn run<T>(
        mut self,
        context: Context,
        handling: impl Future<Output = Result<T, HandlerError>>,
    ) -> Result<T, HandlerError> {
        context.check_expiry()?;
        let further = mem::take(&mut self.further);
        let permits: Option<Vec<_>> = further.into_iter().chain([self]).map(Self::start).collect();
        let Some(permits) = permits else { return Err(HandlerError::released_as_copy()) };
        let mut lost: FuturesUnordered<_> = permits.iter().map(Self::lost).collect();
        tokio::select! {
            biased;
            _ = lost.next() => {}
            result = handling => return result,
        }
        context.cancel();
        tracing::warn!(
            queue = context.queue(),
            "handler cancelled, because the lease of its limit was not renewed"
        );
        Err(HandlerError::postpone(Duration::ZERO))
    }

    fn valid_until(&self, held: &Held) -> Option<Instant> {
        let end = held.valid_until().filter(|_| held.epoch == self.epoch)?;
        lease_holds_until(&*self.holding.store, end, self.env.now())
    }

    /// Returns `None` if the lease has lapsed.
    fn start(mut self) -> Option<Self> {
        let mut held = self.holding.state();
        self.valid_until(&held)?;
        if mem::take(&mut self.has_start) {
            held.starting -= 1;
            held.started.push(self.env.timestamp().timestamp_millis());
            held.revision += 1;
            self.holding.changed.notify_one();
        }
        drop(held);
        Some(self)
    }

    /// Waits until another worker may soon take the slot.
    async fn lost(&self) {
        if !self.has_slot {
            return pending().await;
        }
        loop {
            let Some(until) = self.valid_until(&self.holding.state()) else { return };
            sleep_until(until).await;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.has_slot || self.has_start {
            let mut held = self.holding.state();
            held.running -= u32::from(self.has_slot);
            held.starting -= u32::from(self.has_start);
            held.revision += 1;
            self.holding.changed.notify_one();
        }
    }
}
