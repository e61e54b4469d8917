//! Finds the work that is due in the store: lines, tasks of crashed workers, and idle buckets.

use std::{
    convert::Infallible,
    future::pending,
    slice,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use postrider_core::{ErrorKind, Escaped, Result};
use tokio::{sync::Notify, time::sleep};

use super::{
    Limiter,
    buckets::{self, Buckets},
    drain::Drain,
    lines::NewLines,
    resumed, wrong_clock,
};
use crate::{
    background::boxed,
    consumer::Inlet,
    store::{
        Item, Tenants,
        kinds::{LIMIT_BUCKET, LIMIT_LINE, PARKED_TASK, RESUMED_TASK},
        leases_end, needs_polling,
    },
};

const MAX_CLAIMED: usize = 64;

/// A line is not reserved by its claim. After this time, another worker joins in draining it.
const LINE_LEASE: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(10);

/// The least time between claims that find nothing: of lines, of other items, and in a worker without limits.
const LINE_PAUSE: Duration = Duration::from_millis(25);
const PAUSE: Duration = Duration::from_secs(1);
const UNLIMITED_PAUSE: Duration = Duration::from_secs(5);

/// How many claims follow at [`LINE_PAUSE`] after the worker was crowded.
const EAGER_CLAIMS: u32 = 50;

/// After an outage, the leases of running tasks have ended, too. Their workers renew or settle them within this time.
const RECOVERY_GRACE: Duration = Duration::from_secs(5);

/// A count reads all parked tasks. So the interval grows by itself for each [`TASKS_PER_INTERVAL`].
const COUNT_INTERVAL: Duration = Duration::from_secs(15);
const MAX_COUNT_INTERVAL: Duration = Duration::from_secs(600);
const TASKS_PER_INTERVAL: u64 = 10_000;

/// Gives parked tasks to the handlers of a worker. After it has begun to stop, waits until they are settled.
pub(in crate::work_queue) async fn resume_parked(
    (limiter, mut new_lines): (Arc<Limiter>, NewLines),
    inlet: Inlet,
) {
    let (tasks, has_lines) = (&limiter.buckets.tasks, Notify::new());
    let demand = inlet.counters().demand.parked.cancelled();
    if limiter.stopping.run_until_cancelled(demand).await.is_none() {
        return;
    }
    let draining = async {
        while let Some((line, woken)) = new_lines.recv().await {
            has_lines.notify_one();
            tasks.spawn(boxed(
                Drain { limiter: Arc::clone(&limiter), inlet: inlet.clone(), line }.run(woken),
            ));
        }
    };
    tokio::select! {
        biased;
        () = limiter.stopping.cancelled() => {}
        () = draining => {}
        never = claim_lines(&limiter, &inlet) => match never {},
        never = recover_tasks(&limiter) => match never {},
        never = delete_buckets(&limiter) => match never {},
        never = stay_present(&limiter) => match never {},
        never = count(&limiter, &inlet, &has_lines) => match never {},
    }
    drop(new_lines);
    tasks.close();
    tasks.wait().await;
}

/// Shows that the parked tasks of this tenant have a worker, also while it is paused or busy.
async fn stay_present(limiter: &Limiter) -> Infallible {
    let store = &limiter.buckets.store;
    if limiter.rules.is_empty() || !needs_polling(&**store) {
        return pending().await;
    }
    let tenants = Tenants::new(store).with_env(limiter.buckets.env.clone());
    tenants.stay_present(PARKED_TASK, slice::from_ref(&limiter.parking.lane)).await
}

/// Claims items. If there are none, it waits for at least `pause`, and with `may_idle` until there may be some.
/// Returns `None` after an error.
async fn claim(
    limiter: &Limiter,
    (kind, lease, max): (&str, Duration, usize),
    pause: Duration,
    may_idle: bool,
) -> Option<Vec<Item>> {
    let (store, worker) = (&limiter.buckets.store, limiter.buckets.worker);
    let mut work = store.subscribe();
    // Buckets are shared between queues, and any worker can delete them.
    let claimed = if kind == LIMIT_BUCKET {
        store.claim(kind, worker, lease, max).await
    } else {
        store.claim_in(kind, slice::from_ref(&limiter.parking.lane), worker, lease, max).await
    };
    match limiter.claim_failures.check("due items not claimed", claimed) {
        Some(items) if !items.is_empty() => return Some(items),
        Some(_) if may_idle => {
            sleep(if limiter.rules.is_empty() { UNLIMITED_PAUSE } else { pause }).await;
            tokio::select! {
                biased;
                Ok(()) = work.changed() => {}
                () = sleep(store.poll_interval(kind)) => {}
            }
        }
        Some(_) => sleep(pause).await,
        None => {
            sleep(PAUSE).await;
            return None;
        }
    }
    Some(Vec::new())
}

async fn claim_lines(limiter: &Limiter, inlet: &Inlet) -> Infallible {
    let (lines, mut eager) = (&limiter.buckets.lines, 0_u32);
    loop {
        inlet.opened().await;
        let max = lines.room().min(MAX_CLAIMED);
        // The alarms of a crowded worker must not wait for the next poll.
        eager = if lines.is_crowded() { EAGER_CLAIMS } else { eager.saturating_sub(1) };
        if max == 0 {
            sleep(LINE_PAUSE).await;
            continue;
        }
        let due = claim(limiter, (LIMIT_LINE, LINE_LEASE, max), LINE_PAUSE, eager == 0)
            .await
            .unwrap_or_default();
        // Otherwise this worker could always be the first to claim a line that it leaves to others.
        if due.is_empty() && lines.has_left.swap(false, Ordering::Relaxed) {
            sleep(LINE_LEASE.mul_f64(1.0 + limiter.buckets.env.random_unit())).await;
        }
        for line in due {
            lines.add(&line.key);
        }
    }
}

async fn recover_tasks(limiter: &Limiter) -> Infallible {
    loop {
        // Also at first, because a worker may start because an outage has ended.
        outlast_outage(limiter).await;
        while let Some(lost) = claim(limiter, (RESUMED_TASK, LEASE, MAX_CLAIMED), PAUSE, true).await
        {
            log(join_all(lost.into_iter().map(|task| resumed::recover(limiter, task))).await);
        }
    }
}

/// Waits until the store has answered for [`RECOVERY_GRACE`].
async fn outlast_outage(limiter: &Limiter) {
    let mut answered = Duration::ZERO;
    while answered < RECOVERY_GRACE {
        let is_up = limiter.buckets.store.item(RESUMED_TASK, "probe").await.is_ok();
        answered = if is_up { answered + PAUSE } else { Duration::ZERO };
        sleep(PAUSE).await;
    }
}

async fn delete_buckets(limiter: &Limiter) -> Infallible {
    let Buckets { store, env, .. } = &*limiter.buckets;
    let delete = |bucket: Item| async move {
        store.commit(buckets::delete(&bucket, leases_end(&**store, env.timestamp()))?).await
    };
    loop {
        let idle = claim(limiter, (LIMIT_BUCKET, LEASE, MAX_CLAIMED), PAUSE, true).await;
        log(join_all(idle.into_iter().flatten().map(delete)).await);
    }
}

/// An item that was not changed is due again after its lease.
fn log(results: Vec<Result<()>>) {
    let mut errors = results.into_iter().filter_map(Result::err);
    if let Some(error) = errors.find(|error| error.kind() != ErrorKind::Conflict) {
        tracing::warn!(error = %Escaped(&error), "expired items of limits not changed; retrying");
    }
}

/// Reports the number of parked tasks, while there are any.
async fn count(limiter: &Limiter, inlet: &Inlet, has_lines: &Notify) -> Infallible {
    let (mut is_idle, mut interval) = (limiter.rules.is_empty(), COUNT_INTERVAL);
    loop {
        if is_idle {
            has_lines.notified().await;
        }
        is_idle = false;
        if let Ok(lanes) = limiter.buckets.store.backlog(PARKED_TASK).await {
            let own = lanes.iter().find(|backlog| backlog.lane == limiter.parking.lane);
            inlet.counters().set_parked(own.map_or(0, |backlog| backlog.count));
            is_idle = own.is_none();
            log(vec![wrong_clock::repair(limiter).await]);
            let total: u64 = lanes.iter().map(|backlog| backlog.count).sum();
            let factor = u32::try_from(1 + total / TASKS_PER_INTERVAL).unwrap_or(u32::MAX);
            interval = COUNT_INTERVAL.saturating_mul(factor).min(MAX_COUNT_INTERVAL);
        }
        sleep(interval).await;
    }
}
