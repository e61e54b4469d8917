use std::{sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Escaped, Result};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Changes, Expected, Item, ItemChange, ItemQuery, Outlook, Reporter, Store, stall::lapse,
};

/// The time between attempts to acquire the lease, or to renew it after an error.
const PAUSE: Duration = Duration::from_millis(500);

/// The right to do something that one process does at a time: a claimed item.
#[derive(Debug)]
pub(crate) struct Lease {
    store: Arc<dyn Store>,
    env: Env,
    /// The kind of the item. There is one lease for each kind.
    kind: String,
    owner: Uuid,
    duration: Duration,
    reporter: Reporter,
}

impl Lease {
    pub(crate) fn new(
        store: &Arc<dyn Store>,
        env: &Env,
        kind: impl Into<String>,
        duration: Duration,
    ) -> Self {
        let (env, owner) = (env.clone(), env.new_id());
        let kind = kind.into();
        let reporter = Reporter::new(store, "lease not available").about(&kind);
        Self { store: Arc::clone(store), env, kind, owner, duration, reporter }
    }

    pub(crate) const fn owner(&self) -> Uuid {
        self.owner
    }

    /// Whether a process has the lease with this item.
    pub(crate) fn is_held(item: &Item, now: DateTime<Utc>) -> bool {
        item.owner.is_some() && item.due.is_some_and(|end| end > now)
    }

    /// Acquires the lease if it is free, without renewing it later.
    pub(crate) async fn try_once(&self) -> Result<bool> {
        self.try_acquire().await
    }

    /// Calls `work` when this process has acquired the lease, and again if the lease was lost before `work` has ended.
    /// Returns `None` if `stop` is cancelled before the first or next call.
    pub(crate) async fn run<F: Future>(
        &self,
        stop: &CancellationToken,
        work: impl Fn() -> F,
    ) -> Option<F::Output> {
        loop {
            let end = stop.run_until_cancelled(self.acquire()).await?;
            tokio::select! {
                biased;
                () = self.keep(end) => {
                    tracing::warn!(kind = self.kind, "lease lost; another process may take over");
                }
                output = work() => return Some(output),
            }
        }
    }

    /// Waits until no other process has the lease. Returns the time at which it ends.
    async fn acquire(&self) -> Instant {
        loop {
            let end = self.env.deadline(self.duration);
            let is_acquired = self.reporter.check(self.try_acquire().await);
            if is_acquired == Some(true) {
                return end;
            }
            sleep(PAUSE).await;
            if is_acquired.is_some() {
                let is_free = |it: Outlook| it.is_due || !it.exists;
                self.reporter.board().wait_for(&self.kind, Duration::ZERO, is_free).await;
            }
        }
    }

    async fn try_acquire(&self) -> Result<bool> {
        // Each time, because a failover to a lagging standby may have undone the creation of the item.
        match self.store.item(&self.kind, "").await? {
            // After an outage, or a claim whose result was lost.
            Some(item) if item.owner == Some(self.owner) => return self.try_renew().await,
            Some(_) => {}
            None => {
                let item = ItemChange::put(&*self.kind, "", "").expect(Expected::Absent);
                let item = item.due_at(DateTime::UNIX_EPOCH);
                if let Err(error) = self.store.commit(Changes::new().item(item)).await
                    && error.kind() != ErrorKind::Conflict
                {
                    return Err(error);
                }
            }
        }
        let claimed = self.store.claim(&self.kind, self.owner, self.duration, 1).await?;
        Ok(!claimed.is_empty())
    }

    /// Renews the lease. Returns when it is lost, at `end` at the latest if the store is unavailable.
    async fn keep(&self, mut end: Instant) {
        let mut pause = self.duration / 3;
        loop {
            sleep(pause).await;
            tokio::select! {
                biased;
                renewed = self.renew() => match renewed {
                    Some(next_end) => end = next_end,
                    None => return,
                },
                () = lapse(&*self.store, &self.env, end) => return,
            }
            // A renewal that has waited for the store has used up a part of its lease.
            pause = (self.duration / 3).min(end.saturating_duration_since(self.env.now()) / 2);
        }
    }

    async fn renew(&self) -> Option<Instant> {
        loop {
            let end = self.env.deadline(self.duration);
            if let Some(is_owner) = self.reporter.check(self.try_renew().await) {
                return is_owner.then_some(end);
            }
            sleep(PAUSE).await;
        }
    }

    async fn try_renew(&self) -> Result<bool> {
        self.store.renew(&self.kind, self.owner, self.duration).await?;
        let owned = self.store.items(&ItemQuery::new(&*self.kind, 1).owned_by(self.owner)).await?;
        Ok(!owned.is_empty())
    }

    /// Lets another process take over at once.
    pub(crate) async fn release(&self) {
        if let Err(error) = self.store.renew(&self.kind, self.owner, Duration::ZERO).await {
            tracing::debug!(error = %Escaped(&error), kind = self.kind, "lease not released");
        }
    }
}
