//! The limits of a task after its first one.
//!
//! A task is parked in a line of its first limit. Any number of lines can wait for a further limit that they share, so
//! they keep no places in its bucket. They queue in their worker instead, where only the first one reads the bucket.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use postrider_core::Result;
use tokio::sync::{Notify, OwnedMutexGuard};
use uuid::Uuid;

use super::{
    buckets::{Buckets, Turn},
    permit::Permit,
    rules::Bucket,
};
use crate::store::Changes;

/// Polling finds the slots that other workers have freed.
const POLL: Duration = Duration::from_millis(250);

/// The lines of this worker that wait for the same bucket. They take turns in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    first: Arc<tokio::sync::Mutex<()>>,
    pub(super) freed: Notify,
}

/// The first place among the waiters of a bucket.
pub(super) struct First {
    pub(super) bucket: Uuid,
    pub(super) waiters: Arc<Waiters>,
    _guard: OwnedMutexGuard<()>,
}

/// By bucket, while any line waits.
#[derive(Debug, Default)]
pub(super) struct AllWaiters(Mutex<HashMap<Uuid, Weak<Waiters>>>);

impl AllWaiters {
    fn all(&self) -> MutexGuard<'_, HashMap<Uuid, Weak<Waiters>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn of(&self, bucket: Uuid) -> Option<Arc<Waiters>> {
        self.all().get(&bucket)?.upgrade()
    }

    /// Waits for the first place. Cancellation safe.
    pub(super) async fn join(&self, bucket: Uuid) -> First {
        let waiters = {
            let mut all = self.all();
            all.retain(|_, waiters| waiters.strong_count() > 0);
            let waiters = all.get(&bucket).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(bucket, Arc::downgrade(&waiters));
            waiters
        };
        First { bucket, _guard: Arc::clone(&waiters.first).lock_owned().await, waiters }
    }
}

/// A bucket that has no permit for now.
#[derive(Debug, Clone, Copy)]
pub(super) struct Full {
    pub(super) bucket: Uuid,
    /// When to read it again.
    pub(super) wait: Duration,
}

/// Open turns at the further buckets of a task.
pub(super) struct Further<'a>(Vec<(Turn<'a>, &'a Bucket)>);

impl<'a> Further<'a> {
    /// Call it after opening the first bucket, so that all tasks lock their buckets in one order. Unless the caller
    /// `is_first` among the waiters of a bucket, it overtakes none of them.
    pub(super) async fn open(
        buckets: &'a Arc<Buckets>,
        further: &'a [Bucket],
        is_first: bool,
    ) -> Result<Result<Self, Full>> {
        let mut turns = Vec::new();
        for bucket in further {
            if !is_first && buckets.waiters.of(bucket.id).is_some() {
                return Ok(Err(Full { bucket: bucket.id, wait: Duration::ZERO }));
            }
            let (turn, bounds) = (buckets.open_for(bucket).await?, bucket.limit.bounds);
            if turn.usage.free(bounds) == 0 {
                let start = bounds.rate.and_then(|rate| turn.usage.next_start(rate));
                let wait =
                    start.map_or(POLL, |at| Duration::from_millis((at - turn.now).unsigned_abs()));
                turn.keep_correction().await?;
                return Ok(Err(Full { bucket: bucket.id, wait }));
            }
            turns.push((turn, bucket));
        }
        Ok(Ok(Self(turns)))
    }

    /// Returns how many tasks all of the buckets allow.
    pub(super) fn free(&self) -> u32 {
        let free = self.0.iter().map(|(turn, bucket)| turn.usage.free(bucket.limit.bounds));
        free.min().unwrap_or(u32::MAX)
    }

    /// Takes `count` permits for all limits, and commits `changes` with those of the `first`. After an error, all are given back.
    pub(super) async fn grant(
        self,
        (turn, first): (Turn<'_>, &Bucket),
        count: u32,
        changes: Changes,
    ) -> Result<Vec<Permit>> {
        let mut further = Vec::new();
        for (turn, bucket) in self.0 {
            further.push(turn.grant(&bucket.limit, count, Changes::new()).await?);
        }
        let mut permits = turn.grant(&first.limit, count, changes).await?;
        for others in further {
            permits.iter_mut().zip(others).for_each(|(permit, other)| permit.add(other));
        }
        Ok(permits)
    }
}
