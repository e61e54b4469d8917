//! Reads and writes the usage of buckets.
//!
//! An idle bucket is deleted, and its versions then begin again. So each commit also changes a *guard*, an item with a key that is
//! never used again. Without it, a slow worker could overwrite a newer bucket that happens to have the same version.

use std::{
    collections::HashMap,
    future::pending,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Escaped, Result};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::{
    Limit,
    definition::DEFAULT_LEASE,
    further::AllWaiters,
    lines::Lines,
    permit::{Holding, Permit},
    rules::Bucket,
    usage::{Holder, Usage, millis},
};
use crate::{
    background::{Backoff, boxed},
    store::{
        Changes, Expected, Item, ItemChange, LEASE_RECOVERY, Store, decode, encode,
        kinds::{LIMIT_BUCKET, LIMIT_GUARD},
        lease_holds_until,
    },
};

pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// How long an idle bucket is kept, in milliseconds.
const RETENTION: i64 = 10_000;

/// The pause after a conflict is random, up to this.
const MAX_CONFLICT_PAUSE: Duration = Duration::from_millis(8);

#[derive(Debug)]
pub(super) struct Buckets {
    pub(super) store: Arc<dyn Store>,
    pub(super) env: Env,
    pub(super) worker: Uuid,
    pub(super) lines: Lines,
    pub(super) waiters: AllWaiters,
    /// A stop waits for these tasks.
    pub(super) tasks: TaskTracker,
    holdings: Mutex<HashMap<Uuid, Arc<Holding>>>,
}

impl Buckets {
    pub(super) fn new(store: Arc<dyn Store>, env: Env, lines: Lines) -> Arc<Self> {
        let (worker, tasks, holdings) = (env.new_id(), TaskTracker::new(), Mutex::default());
        Arc::new(Self {
            store,
            env,
            worker,
            lines,
            waiters: AllWaiters::default(),
            tasks,
            holdings,
        })
    }

    fn holdings(&self) -> MutexGuard<'_, HashMap<Uuid, Arc<Holding>>> {
        self.holdings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether another turn would have to wait for several others.
    pub(super) fn is_contended(&self, bucket: Uuid) -> bool {
        self.holdings().get(&bucket).is_some_and(|holding| holding.state().turns > 1)
    }

    pub(super) async fn pause_after_conflict(&self) {
        sleep(MAX_CONFLICT_PAUSE.mul_f64(self.env.random_unit())).await;
    }

    /// Waits for the other turns of this worker, and reads the bucket.
    pub(super) async fn open(self: &Arc<Self>, bucket: Uuid) -> Result<Turn<'_>> {
        let place = {
            let mut holdings = self.holdings();
            let holding = holdings.entry(bucket).or_insert_with(|| {
                let holding = Arc::new(Holding::new(&self.store));
                self.tasks.spawn(boxed(Arc::clone(self).keep(bucket, Arc::clone(&holding))));
                holding
            });
            Place::new(holding)
        };
        let writing = Arc::clone(&place.0.writing).lock_owned().await;
        self.read(bucket, place, writing).await
    }

    /// As [`open`](Self::open), for a decision by the limit of `bucket`.
    pub(super) async fn open_for(self: &Arc<Self>, bucket: &Bucket) -> Result<Turn<'_>> {
        let mut turn = self.open(bucket.id).await?;
        turn.usage.adopt(bucket.limit.bounds, turn.now);
        turn.is_corrected |= turn.usage.cap(bucket.limit.bounds, turn.now);
        Ok(turn)
    }

    async fn read(
        &self,
        bucket: Uuid,
        place: Place,
        writing: OwnedMutexGuard<()>,
    ) -> Result<Turn<'_>> {
        let item = self.store.item(LIMIT_BUCKET, &bucket.to_string()).await?;
        let (mut usage, expected) = match item {
            Some(item) => (decode::<Usage>(&item.data)?, Expected::Version(item.version)),
            None => (Usage::default(), Expected::Absent),
        };
        let (read_at, now) = (self.env.now(), self.env.timestamp().timestamp_millis());
        let is_listed = usage.has_holder(self.worker);
        usage.stalled_for = millis(self.store.stalled_for(LEASE_RECOVERY));
        let is_corrected = usage.advance_to(now);
        let held = place.0.state();
        let own = Own {
            limit: held.limit.clone(),
            running: held.running,
            starting: held.starting,
            starts: held.started.len(),
            revision: held.revision,
            is_listed,
        };
        if let Some(limit) = &own.limit {
            usage.adopt(limit.bounds, now);
        }
        held.started.iter().for_each(|at| usage.add_starts(*at, 1));
        usage.hold(own.holder(self.worker, now));
        drop(held);
        Ok(Turn {
            buckets: self,
            bucket,
            usage,
            now,
            is_corrected,
            read_at,
            expected,
            own,
            place,
            _writing: writing,
        })
    }

    /// Stores the changes of permits and renews their lease, until there are none.
    async fn keep(self: Arc<Self>, bucket: Uuid, holding: Arc<Holding>) {
        let (mut backoff, mut failing_since) = (BACKOFF, None::<Instant>);
        loop {
            let (is_stored, renew_at) = {
                let (mut holdings, held) = (self.holdings(), holding.state());
                let lease = held.limit.as_ref().map_or(DEFAULT_LEASE, |it| it.bounds.lease);
                // Keep the usage until the last lease ends. The store may have granted a permit after the first failure.
                let since = failing_since.map(|since| held.leased_at.unwrap_or(since).max(since));
                let has_expired = since.is_some_and(|since| self.env.now() > since + lease);
                if held.turns == 0 && held.renew_at().is_none() && (held.is_stored() || has_expired)
                {
                    holdings.remove(&bucket);
                    return;
                }
                (held.is_stored(), held.renew_at())
            };
            if is_stored {
                let renewal = async {
                    match renew_at {
                        Some(at) => sleep_until(at).await,
                        None => pending().await,
                    }
                };
                tokio::select! {
                    biased;
                    () = renewal => {}
                    () = holding.changed.notified() => continue,
                }
            }
            match self.store_held(bucket, &holding).await {
                Ok(()) => (backoff, failing_since) = (BACKOFF, None),
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    self.pause_after_conflict().await;
                }
                Err(error) => {
                    failing_since.get_or_insert_with(|| {
                        tracing::warn!(error = %Escaped(&error), "usage of a limit not stored; retrying");
                        self.env.now()
                    });
                    backoff.wait().await;
                }
            }
        }
    }

    async fn store_held(&self, bucket: Uuid, holding: &Arc<Holding>) -> Result<()> {
        let place = Place::new(holding);
        let writing = Arc::clone(&holding.writing).lock_owned().await;
        let is_done = {
            let held = holding.state();
            held.is_stored() && held.renew_at().is_none_or(|at| self.env.now() < at)
        };
        if is_done {
            return Ok(());
        }
        self.read(bucket, place, writing).await?.commit(Changes::new()).await
    }
}

/// Returns the changes that delete a bucket that was claimed because it is due. There are none if a lease ends after `leases_end`.
pub(super) fn delete(bucket: &Item, leases_end: DateTime<Utc>) -> Result<Changes> {
    let usage = decode::<Usage>(&bucket.data)?;
    if usage.is_held_after(leases_end.timestamp_millis()) {
        return Ok(Changes::new());
    }
    let (guard, version) = usage.guard;
    Ok(Changes::new()
        .item(
            ItemChange::delete(LIMIT_BUCKET, &*bucket.key)
                .expect(Expected::Version(bucket.version)),
        )
        .item(ItemChange::delete(LIMIT_GUARD, guard).expect(Expected::Version(version))))
}

/// Keeps a holding in use.
struct Place(Arc<Holding>);

impl Place {
    fn new(holding: &Arc<Holding>) -> Self {
        holding.state().turns += 1;
        Self(Arc::clone(holding))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state().turns -= 1;
        self.0.changed.notify_one();
    }
}

/// The permits of this worker when a bucket was read.
struct Own {
    limit: Option<Arc<Limit>>,
    running: u32,
    starting: u32,
    /// The number of starts that were added to the usage.
    starts: usize,
    revision: u64,
    /// Whether the stored usage had them.
    is_listed: bool,
}

impl Own {
    fn holder(&self, worker: Uuid, now: i64) -> Holder {
        let until = now + self.limit.as_ref().map_or(0, |limit| millis(limit.bounds.lease));
        Holder { worker, until, running: self.running, starting: self.starting }
    }
}

/// One attempt to change a bucket.
pub(super) struct Turn<'a> {
    buckets: &'a Buckets,
    bucket: Uuid,
    pub(super) usage: Usage,
    pub(super) now: i64,
    /// Whether the times of the usage were those of a wrong clock.
    is_corrected: bool,
    read_at: Instant,
    expected: Expected,
    own: Own,
    place: Place,
    _writing: OwnedMutexGuard<()>,
}

impl Turn<'_> {
    /// Commits the usage together with `changes`.
    pub(super) async fn commit(mut self, changes: Changes) -> Result<()> {
        self.write(changes, 0).await.map(drop)
    }

    /// Commits the usage if its times were corrected. They would otherwise begin again with each read.
    pub(super) async fn keep_correction(self) -> Result<()> {
        if self.is_corrected { self.commit(Changes::new()).await } else { Ok(()) }
    }

    /// As [`commit`](Self::commit), and takes `count` permits. If it fails or is dropped, the permits are given back.
    pub(super) async fn grant(
        mut self,
        limit: &Arc<Limit>,
        count: u32,
        changes: Changes,
    ) -> Result<Vec<Permit>> {
        {
            let mut held = self.place.0.state();
            (held.limit, self.own.limit) = (Some(Arc::clone(limit)), Some(Arc::clone(limit)));
            held.revision += 1;
            self.own.revision += 1;
        }
        self.usage.polls = 0;
        self.own.running += limit.bounds.at_once.map_or(0, |_| count);
        self.own.starting += limit.bounds.rate.map_or(0, |_| count);
        self.usage.hold(self.own.holder(self.buckets.worker, self.now));
        let permits = self.write(changes, count).await;
        // There is certainly nothing to give back.
        if permits.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict) {
            self.place.0.state().revision -= 1;
        }
        permits
    }

    async fn write(&mut self, changes: Changes, permits: u32) -> Result<Vec<Permit>> {
        let Buckets { store, env, lines, waiters, .. } = self.buckets;
        let (guard, of_guard) = match self.expected {
            Expected::Absent => ((env.new_id(), 1), Expected::Absent),
            _ => {
                let (guard, version) = self.usage.guard;
                ((guard, version + 1), Expected::Version(version))
            }
        };
        self.usage.guard = guard;
        let due = self.usage.end().unwrap_or(self.now).saturating_add(RETENTION);
        let due = DateTime::from_timestamp_millis(due).unwrap_or(DateTime::<Utc>::MAX_UTC);
        let bucket = ItemChange::put(LIMIT_BUCKET, self.bucket, encode(&self.usage)?);
        let own = Changes::new()
            .item(bucket.expect(self.expected).due_at(due))
            .item(ItemChange::put(LIMIT_GUARD, guard.0, "").expect(of_guard));
        store.commit(own.and(changes)).await?;

        let holding = &self.place.0;
        let mut held = holding.state();
        held.started.drain(..self.own.starts);
        held.stored_revision = self.own.revision;
        let now = env.now();
        // A release that knows no stalls may have given the slots to others.
        let holds = |end| {
            now < end || self.own.is_listed && lease_holds_until(&**store, end, now).is_some()
        };
        held.epoch += u64::from(!held.valid_until().is_some_and(holds));
        held.leased_at = Some(self.read_at);
        let Some(limit) = &self.own.limit else { return Ok(Vec::new()) };
        let permits = (0..permits).map(|_| Permit::new(holding, &mut held, limit, env)).collect();
        drop(held);
        if self.usage.free(limit.bounds) > 0 {
            waiters.of(self.bucket).iter().for_each(|it| it.freed.notify_one());
            for line in self.usage.waiting() {
                if lines.is_own(line) {
                    lines.wake(line);
                } else {
                    limit.freed.notify_waiters();
                }
            }
        }
        Ok(permits)
    }
}
