//! A task that has left its line. It stays in the store, with a lease, until it is settled.

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use futures_util::TryFutureExt;
use postrider_core::{Delivery, DeliveryInfo, Envelope, ErrorKind, Escaped, Result};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};
use uuid::Uuid;

use super::{
    Limiter,
    admission::{Admission, Admitted},
    buckets::BACKOFF,
    parked::Parked,
};
use crate::{
    background::renewing,
    consumer::{Acked, FromStore, Inlet},
    error::{HandlerError, codes},
    store::{
        Changes, Expected, Item, ItemChange,
        kinds::{PARKED_TASK, RESUMED_TASK},
    },
    work_queue::stored::end_parking,
};

/// The lease of a task grows by a random part of itself for each crash, up to this number of crashes.
pub(super) const MAX_SPREAD: u32 = 4;

/// One crash is usually not caused by a task.
const SUSPECT_CRASHES: u32 = 2;

/// Whether a task may be what crashes its process. It then runs without other such tasks.
pub(super) fn is_suspect(limiter: &Limiter, task: &Parked) -> bool {
    task.crashes >= limiter.delivery_limit.clamp(1, SUSPECT_CRASHES)
}

pub(super) struct Resumed {
    /// Its key and its owner. Each task has its own, so that no renewal keeps a task that was taken by a commit with an
    /// unknown result.
    id: Uuid,
    task: Parked,
    lease: Duration,
    /// The lock of a [suspect](is_suspect).
    alone: Option<OwnedMutexGuard<()>>,
}

impl Resumed {
    /// Returns the changes that take the task out of its line.
    pub(super) fn take(
        limiter: &Limiter,
        item: Item,
        task: Parked,
        lease: Duration,
        alone: Option<OwnedMutexGuard<()>>,
    ) -> (Self, Changes) {
        let env = &limiter.buckets.env;
        // Tasks that were lost together return apart, so that only one of them keeps crashing.
        let lease =
            lease.mul_f64(env.random_unit().mul_add(task.crashes.min(MAX_SPREAD).into(), 1.0));
        let id = env.new_id();
        let resumed = ItemChange::put(RESUMED_TASK, id, item.data).owned_by(id);
        let changes = Changes::new()
            .item(ItemChange::delete(PARKED_TASK, item.key).expect(Expected::Version(item.version)))
            .item(resumed.due_at(env.timestamp_after(lease)).in_lane(limiter.parking.lane.clone()));
        (Self { id, task, lease, alone }, changes)
    }

    fn refusal(&self, limiter: &Limiter) -> Option<HandlerError> {
        let limit = limiter.delivery_limit;
        (self.task.crashes > limit).then(|| {
            let why = format!("the task has exceeded the delivery limit of {limit}");
            HandlerError::internal(why).with_code(codes::DELIVERY_LIMIT)
        })
    }

    /// Handles the task as a delivery of its queue.
    pub(super) async fn run(
        self,
        (limiter, inlet): (Arc<Limiter>, Inlet),
        envelope: Arc<Envelope>,
        admission: Admission,
        slot: OwnedSemaphorePermit,
    ) {
        let Parked { failures, first_failed, expires, .. } = self.task;
        let env = &limiter.buckets.env;
        let admission = self.refusal(&limiter).map_or(admission, Err);
        let stored = FromStore {
            is_suspect: self.alone.is_some(),
            expires: expires
                .map(|time| env.deadline((time - env.timestamp()).to_std().unwrap_or_default())),
            admission: Box::new(Admitted(Mutex::new(Some(admission)))),
        };
        let mut info = DeliveryInfo::first(inlet.queue());
        (info.attempt, info.redelivered) = (failures.saturating_add(1), failures > 0);
        (info.failures, info.header_failures, info.first_failed) =
            (failures, failures, first_failed);
        let acked = Arc::new(Acked::default());
        let delivery = Delivery::new(Arc::clone(&envelope), info, 0, Arc::clone(&acked) as _);
        let running = async {
            Box::pin(inlet.handle(delivery, &stored, slot)).await;
            let (is_done, unrecorded) = (acked.is_acked(), &inlet.counters().unrecorded);
            unrecorded.fetch_add(is_done.into(), Ordering::Relaxed);
            if self.settle(&limiter, is_done).await {
                unrecorded.fetch_sub(is_done.into(), Ordering::Relaxed);
                if is_done {
                    let _ends_by_itself =
                        end_parking(&*limiter.buckets.store, &envelope.message).await;
                }
            }
        };
        let renew = || limiter.buckets.store.renew(RESUMED_TASK, self.id, self.lease).map_ok(drop);
        renewing(self.lease, "lease of a resumed task not renewed", renew, running).await;
        if let Some(alone) = self.alone {
            drop(alone);
            limiter.suspect_settled.notify_waiters();
        }
    }

    /// Deletes the task if it `is_done`, or else returns it to its place. Returns false if a stop has given that up.
    pub(super) async fn settle(&self, limiter: &Limiter, is_done: bool) -> bool {
        let (buckets, mut backoff) = (&limiter.buckets, BACKOFF);
        let end_of_lease = buckets.env.deadline(self.lease);
        loop {
            let settled = if is_done {
                buckets
                    .store
                    .commit(Changes::new().item(ItemChange::delete(RESUMED_TASK, self.id)))
                    .await
            } else {
                park_again(limiter, (&self.id.to_string(), 1), &self.task).await
            };
            match settled {
                Err(error) if error.kind() != ErrorKind::Conflict => {
                    if limiter.stopping.is_cancelled() && buckets.env.now() >= end_of_lease {
                        tracing::warn!(error = %Escaped(&error), "resumed task not settled; it will run again");
                        return false;
                    }
                    backoff.wait().await;
                }
                _ => return true,
            }
        }
    }
}

/// Returns a task to its line whose lease has ended.
pub(super) async fn recover(limiter: &Limiter, claimed: &Item, mut task: Parked) -> Result<()> {
    task.crashes = task.crashes.saturating_add(1);
    park_again(limiter, (&claimed.key, claimed.version), &task).await
}

async fn park_again(limiter: &Limiter, (key, version): (&str, u64), task: &Parked) -> Result<()> {
    let changes = Changes::new()
        .item(limiter.parking.alarm(task.line(), Duration::ZERO))
        .item(limiter.parking.item(task)?)
        .item(ItemChange::delete(RESUMED_TASK, key).expect(Expected::Version(version)));
    limiter.buckets.store.commit(changes).await?;
    limiter.buckets.lines.touch(task.line());
    Ok(())
}
