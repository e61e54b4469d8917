//! Finds the work that is due in the store: lines, tasks of crashed workers, and idle buckets.

use std::{
    convert::Infallible,
    future::pending,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use postrider_core::{Error, ErrorKind, Escaped, Result};
use tokio::{sync::Notify, time::sleep};

use super::{
    Limiter,
    buckets::{self, Buckets},
    drain::Drain,
    lines::NewLines,
    parked::{SET_ASIDE, parked_envelope},
    resumed, wrong_clock,
};
use crate::{
    background::boxed,
    consumer::Inlet,
    store::{
        Counting, Duty, Item, ItemQuery, Next, Reporter, Tenants, decode,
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

/// The count of a busy worker reads all parked tasks. So the interval grows by itself for each [`TASKS_PER_INTERVAL`].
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
        _ = async { tokio::join!(claim_lines(&limiter, &inlet), recover_tasks(&limiter), delete_buckets(&limiter)) } => {}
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
    let tenants = Tenants::new(store).with_env(&limiter.buckets.env);
    tenants.stay_present(PARKED_TASK, slice::from_ref(&limiter.parking.lane)).await
}

/// A worker without limits only runs the tasks that an earlier deploy has parked, so it looks less often.
fn duty(limiter: &Limiter, kind: &'static str, rest: Duration) -> Duty<'static> {
    let rest = if limiter.rules.is_empty() { UNLIMITED_PAUSE } else { rest };
    Duty::new(&limiter.buckets.store, kind).resting(rest)
}

async fn claim_lines(limiter: &Limiter, inlet: &Inlet) {
    let Buckets { lines, worker, env, .. } = &*limiter.buckets;
    let duty = duty(limiter, LIMIT_LINE, LINE_PAUSE).prompt();
    let lanes = slice::from_ref(&limiter.parking.lane);
    let (eager, was_idle) = (AtomicU32::new(0), AtomicBool::new(false));
    let round = || async {
        // Otherwise this worker could always be the first to claim a line that it leaves to others.
        if was_idle.swap(false, Relaxed) && lines.has_left.swap(false, Relaxed) {
            sleep(LINE_LEASE.mul_f64(1.0 + env.random_unit())).await;
        }
        inlet.opened().await;
        let max = lines.room().min(MAX_CLAIMED);
        // The alarms of a crowded worker must not wait for the next poll.
        let left = eager.load(Relaxed).saturating_sub(1);
        let left = if lines.is_crowded() { EAGER_CLAIMS } else { left };
        eager.store(left, Relaxed);
        if max == 0 {
            return Ok(Next::Within(LINE_PAUSE));
        }
        let due = duty.claim(Some(lanes), *worker, LINE_LEASE, max).await?;
        due.iter().for_each(|line| lines.add(&line.key));
        was_idle.store(due.is_empty(), Relaxed);
        Ok(match due.len() {
            0 if left > 0 => Next::Within(LINE_PAUSE),
            claimed => Next::now_if(claimed > 0),
        })
    };
    duty.run(&limiter.stopping, round).await;
}

async fn recover_tasks(limiter: &Limiter) {
    let duty = &duty(limiter, RESUMED_TASK, PAUSE);
    let lanes = slice::from_ref(&limiter.parking.lane);
    let recover = |item: Item| async move {
        let Some(task) = duty.readable(&item, decode(&item.data)) else { return Ok(()) };
        resumed::recover(limiter, &item, task).await
    };
    // Also at first, because a worker may start because an outage has ended.
    let had_outage = AtomicBool::new(true);
    let round = || async {
        if had_outage.swap(false, Relaxed) || duty.has_seen_outage(RECOVERY_GRACE) {
            outlast_outage(limiter).await;
        }
        let lost = duty.claim(Some(lanes), limiter.buckets.worker, LEASE, MAX_CLAIMED).await;
        let lost = lost.inspect_err(|_| had_outage.store(true, Relaxed))?;
        each(lost, recover).await
    };
    duty.run(&limiter.stopping, round).await;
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

async fn delete_buckets(limiter: &Limiter) {
    let (Buckets { store, env, worker, .. }, duty) =
        (&*limiter.buckets, &duty(limiter, LIMIT_BUCKET, PAUSE));
    let delete = |bucket: Item| async move {
        let deletion = buckets::delete(&bucket, leases_end(&**store, env.timestamp()));
        let Some(deletion) = duty.readable(&bucket, deletion) else { return Ok(()) };
        store.commit(deletion).await
    };
    // Buckets are shared between queues, and any worker can delete them.
    let round =
        || async { each(duty.claim(None, *worker, LEASE, MAX_CLAIMED).await?, delete).await };
    duty.run(&limiter.stopping, round).await;
}

/// Changes each item in a commit of its own. One that was not changed is due again after its lease.
async fn each<F: Future<Output = Result<()>>>(
    items: Vec<Item>,
    change: impl Fn(Item) -> F,
) -> Result<Next> {
    let next = Next::now_if(!items.is_empty());
    let mut errors =
        join_all(items.into_iter().map(change)).await.into_iter().filter_map(Result::err);
    errors.find(|error| error.kind() != ErrorKind::Conflict).map_or(Ok(next), Err)
}

/// Reports the number of parked tasks, while there are any.
async fn count(limiter: &Limiter, inlet: &Inlet, has_lines: &Notify) -> Infallible {
    let (mut is_idle, mut interval) = (limiter.rules.is_empty(), COUNT_INTERVAL);
    let mut received = 0;
    loop {
        if is_idle {
            has_lines.notified().await;
        }
        is_idle = false;
        let before = std::mem::replace(&mut received, inlet.counters().received());
        let counting = Counting::Shared { has_changed: received != before };
        if let Ok(lanes) = counting.backlog(&*limiter.buckets.store, PARKED_TASK).await {
            let own = lanes.iter().find(|backlog| backlog.lane == limiter.parking.lane);
            inlet.counters().set_parked(own.map_or(0, |backlog| backlog.count));
            is_idle = own.is_none();
            if let Err(error) = wrong_clock::repair(limiter).await
                && error.kind() != ErrorKind::Conflict
            {
                tracing::warn!(error = %Escaped(&error), "due times of limits not checked; retrying");
            }
            let total: u64 = lanes.iter().map(|backlog| backlog.count).sum();
            let factor = u32::try_from(1 + total / TASKS_PER_INTERVAL).unwrap_or(u32::MAX);
            interval = COUNT_INTERVAL.saturating_mul(factor).min(MAX_COUNT_INTERVAL);
            if !is_idle {
                let _reported_by_the_probe = report_set_aside(limiter, interval).await;
            }
        }
        sleep(interval).await;
    }
}

/// Keeps the first tasks that workers could not read as problems, until the next look after `interval`.
async fn report_set_aside(limiter: &Limiter, interval: Duration) -> Result<()> {
    let store = &limiter.buckets.store;
    let reporter = Reporter::new(store, "a parked task is set aside").about(PARKED_TASK);
    let unknown = || Error::new(ErrorKind::Invalid, "decode", "another release could not read it");
    for item in store.items(&ItemQuery::new(PARKED_TASK, 5).with_prefix(SET_ASIDE)).await? {
        reporter.unreadable(
            &item.key,
            interval,
            &parked_envelope(&item).err().unwrap_or_else(unknown),
        );
    }
    Ok(())
}
