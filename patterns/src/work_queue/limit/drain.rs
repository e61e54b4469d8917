//! Runs the tasks of one line as fast as their limit allows.

use std::{
    future::pending,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use postrider_core::{Envelope, ErrorKind, Escaped, Result};
use tokio::{
    sync::{Notify, OwnedMutexGuard, OwnedSemaphorePermit},
    time::{sleep, timeout},
};

use super::{
    Limit, Limited, Limiter,
    buckets::{BACKOFF, Turn},
    definition::DEFAULT_LEASE,
    further::{First, Full, Further},
    lines,
    parked::{Parked, SET_ASIDE},
    resumed::{Resumed, is_suspect},
    rules::{Bucket, is_for_others},
    usage::{Bounds, millis},
};
use crate::{
    background::{Failures, boxed},
    consumer::Inlet,
    error::HandlerError,
    store::{
        Changes, Expected, Item, ItemChange, decode, decode_envelope,
        kinds::{LIMIT_LINE, PARKED_TASK},
    },
};

/// The most tasks in one commit.
const MAX_TASKS: usize = 128;

/// Each takes two items of a commit.
const MAX_MOVED: usize = 96;

/// A worker that frees a slot wakes the line itself. Polling finds the slots of workers that have stopped or crashed.
const POLL: Duration = Duration::from_secs(1);

/// If lines of several queues take turns, the worker that frees a slot may not have the next line.
const SHARED_POLL: Duration = Duration::from_millis(50);

/// How long a line keeps its place at the bucket after it should have returned.
const GRACE: Duration = Duration::from_secs(2);

/// A line that must wait longer waits in the store.
const MAX_SLEEP: Duration = Duration::from_secs(2);

pub(super) struct Drain {
    pub(super) limiter: Arc<Limiter>,
    pub(super) inlet: Inlet,
    pub(super) line: String,
}

enum Round {
    Progress,
    Closed,
    /// With a signal that ends the wait early.
    Blocked(Duration, Option<Arc<Notify>>),
    /// A further limit of the next task has no permit.
    Behind(Full),
    /// Only other workers have handlers for the next tasks.
    ForOthers,
    /// The worker stops or is paused.
    Halted,
}

/// A parked task, with the buckets that the limits of this worker give it. They can differ from the bucket of its line.
struct Candidate {
    item: Item,
    task: Parked,
    envelope: Arc<Envelope>,
    buckets: Result<Vec<Bucket>, HandlerError>,
}

impl Candidate {
    fn buckets(&self) -> &[Bucket] {
        self.buckets.as_deref().unwrap_or_default()
    }
}

/// The open turns at all buckets of a task.
struct Turns<'a> {
    first: (Turn<'a>, &'a Bucket),
    further: Further<'a>,
}

impl Drain {
    pub(super) async fn run(self, woken: Arc<Notify>) {
        let Limiter { buckets, stopping, .. } = &*self.limiter;
        let (lines, line, mut backoff) = (&buckets.lines, &self.line, BACKOFF);
        let (failures, mut place) = (Failures::default(), None);
        while !stopping.is_cancelled() && !self.inlet.is_paused() {
            let was_touched = lines.take_touched(line);
            let round = match self.round(place.is_some()).await {
                Ok(Round::Behind(full)) if self.wait_behind(full, &mut place).await => continue,
                round => round,
            };
            // After a conflict, it is still this line's turn.
            if !round.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict) {
                place = None;
            }
            if round.is_ok() {
                backoff = BACKOFF;
                failures.end();
            }
            match round {
                Ok(Round::Progress)
                    if lines.room() == 0 && self.set_alarm(Duration::ZERO).await =>
                {
                    break;
                }
                Ok(Round::Behind(_)) if self.set_alarm(POLL).await => break,
                Ok(Round::Progress | Round::Behind(_)) => {}
                Ok(Round::Closed) if lines.retire(line) => return,
                Ok(Round::Closed) => {}
                // Its alarm is still set.
                Ok(Round::ForOthers) => {
                    lines.has_left.store(true, Ordering::Relaxed);
                    if lines.retire(line) {
                        return;
                    }
                }
                Ok(Round::Blocked(wait, signal)) => {
                    // While tasks arrive, each would start another drain.
                    if (lines.is_crowded() || (wait > MAX_SLEEP && !was_touched))
                        && self.set_alarm(lines.alarm_after(line, wait, buckets.env.now())).await
                        && lines.retire(line)
                    {
                        return;
                    }
                    let freed = async {
                        match &signal {
                            Some(signal) => signal.notified().await,
                            None => pending().await,
                        }
                    };
                    tokio::select! {
                        biased;
                        () = stopping.cancelled() => {}
                        () = woken.notified() => {}
                        () = freed => {}
                        () = sleep(wait.min(MAX_SLEEP)) => {}
                    }
                }
                Ok(Round::Halted) => break,
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    buckets.pause_after_conflict().await;
                }
                Err(error) => {
                    failures.check("parked tasks not resumed", Err::<(), _>(error));
                    // Its alarm is still set.
                    if lines.is_crowded() {
                        break;
                    }
                    stopping.run_until_cancelled(backoff.wait()).await;
                }
            }
        }
        lines.remove(line);
    }

    /// Waits for the first `place` at a further bucket, or in that place for a permit. Returns false if the line should make room.
    async fn wait_behind(&self, full: Full, place: &mut Option<First>) -> bool {
        let Limiter { buckets, stopping, .. } = &*self.limiter;
        if let Some(first) = place.as_ref().filter(|first| first.bucket == full.bucket) {
            let freed = timeout(full.wait.min(MAX_SLEEP), first.waiters.freed.notified());
            stopping.run_until_cancelled(freed).await;
            return true;
        }
        *place = None;
        // Lines without this limit may wait for room.
        let crowded = async {
            sleep(MAX_SLEEP).await;
            while buckets.lines.room() > 0 {
                sleep(MAX_SLEEP).await;
            }
        };
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            first = buckets.waiters.join(full.bucket) => *place = Some(first),
            () = crowded => return false,
        }
        true
    }

    async fn set_alarm(&self, time: Duration) -> bool {
        let alarm = self.limiter.parking.alarm(&self.line, time);
        self.limiter.buckets.store.commit(Changes::new().item(alarm)).await.is_ok()
    }

    /// `is_first` is whether the line has the first place at a further bucket.
    async fn round(&self, is_first: bool) -> Result<Round> {
        let Limiter { buckets, parking, stopping, queueing, suspect, suspect_settled, .. } =
            &*self.limiter;
        let slot = async {
            let _queueing = queueing.lock().await;
            self.inlet.slot().await
        };
        // First, so that no permit waits for a handler while another worker could use it.
        let Some(Some(slot)) = stopping.run_until_cancelled(slot).await else {
            return Ok(Round::Halted);
        };
        let Some(item) = parking.first(&self.line, 1).await?.pop() else {
            drop(slot);
            return self.close().await;
        };
        let is_mixed = self.is_for_others(&item);
        let item = if is_mixed { self.own_tasks(1, true).await?.pop() } else { Some(item) };
        let Some(item) = item else { return Ok(Round::ForOthers) };
        let first = match self.candidate(item.clone()) {
            Ok(first) => first,
            Err(error) => {
                tracing::error!(key = item.key, error = %Escaped(&error), "parked task unreadable; it is set aside");
                return self.set_aside(item).await;
            }
        };
        let alone =
            is_suspect(&self.limiter, &first.task).then(|| Arc::clone(suspect).try_lock_owned());
        let Ok(alone) = alone.transpose() else {
            return Ok(Round::Blocked(POLL, Some(Arc::clone(suspect_settled))));
        };
        let limits = first.buckets().to_vec();
        let branch = buckets.lines.branch(&limits).filter(|_| !lines::is_branch(&self.line));
        // It must not overtake the tasks with the same keys.
        if let Some(branch) = &branch
            && self.limiter.has_line(branch).await?
        {
            drop(slot);
            return self.branch_off(branch, is_mixed).await;
        }
        let (turns, share) = match limits.split_first() {
            Some((bucket, further)) => {
                let turn = buckets.open_for(bucket).await?;
                let share = turn.usage.share(&self.line, bucket.limit.bounds);
                if share == 0 {
                    drop(slot);
                    return self.wait(turn, &bucket.limit).await;
                }
                let further = match Further::open(buckets, further, is_first).await? {
                    Ok(further) => further,
                    Err(full) => {
                        drop(slot);
                        let has_key = further.iter().any(|it| it.id == full.bucket && it.has_key());
                        let Some(branch) = branch.filter(|_| has_key) else {
                            return self.stand_back(turn).await.map(|()| Round::Behind(full));
                        };
                        drop(turn);
                        return self.branch_off(&branch, is_mixed).await;
                    }
                };
                let share = MAX_TASKS.min(share.min(further.free()) as usize);
                (Some(Turns { first: (turn, bucket), further }), share)
            }
            None => (None, MAX_TASKS),
        };
        let mut slots = self.inlet.more_slots(if alone.is_some() { 0 } else { share - 1 }).await;
        slots.push(slot);
        let mut candidates = vec![first];
        if slots.len() > 1 {
            let items = self.own_tasks(slots.len(), is_mixed).await?;
            let readable = items.into_iter().map_while(|item| self.candidate(item).ok());
            let fits = |it: &Candidate| {
                it.buckets().iter().map(|it| it.id).eq(limits.iter().map(|it| it.id))
                    && !is_suspect(&self.limiter, &it.task)
            };
            candidates = readable.take_while(fits).collect();
        }
        if !candidates.is_empty() {
            slots.truncate(candidates.len());
            self.resume(candidates, turns, slots, alone).await?;
        }
        Ok(Round::Progress)
    }

    fn is_for_others(&self, item: &Item) -> bool {
        let processor = Limited::behind(&self.inlet);
        let Ok(task) = decode::<Parked>(&item.data) else { return false };
        let is_reserved =
            task.reserved_until.is_some_and(|it| self.limiter.buckets.env.timestamp() < it);
        (processor.shares_queue || is_reserved)
            && decode_envelope(&task.envelope)
                .is_ok_and(|it| is_for_others(&Arc::new(it), processor, is_reserved))
    }

    /// Returns up to `max` tasks that are not for other workers. If the line `is_mixed`, it looks further ahead.
    async fn own_tasks(&self, max: usize, is_mixed: bool) -> Result<Vec<Item>> {
        let items =
            self.limiter.parking.first(&self.line, if is_mixed { MAX_TASKS } else { max }).await?;
        Ok(items.into_iter().filter(|item| !self.is_for_others(item)).take(max).collect())
    }

    fn candidate(&self, item: Item) -> Result<Candidate> {
        let task: Parked = decode(&item.data)?;
        let envelope = Arc::new(decode_envelope(&task.envelope)?);
        let Limiter { rules, parking, .. } = &*self.limiter;
        let buckets = rules.buckets_of(&envelope, Limited::behind(&self.inlet), &parking.lane);
        Ok(Candidate { item, task, envelope, buckets })
    }

    /// Takes tasks out of the line, in the commit that grants their permits.
    async fn resume(
        &self,
        candidates: Vec<Candidate>,
        turns: Option<Turns<'_>>,
        slots: Vec<OwnedSemaphorePermit>,
        mut alone: Option<OwnedMutexGuard<()>>,
    ) -> Result<()> {
        let buckets = &self.limiter.buckets;
        let lease = turns.as_ref().map_or(DEFAULT_LEASE, |it| it.first.1.limit.bounds.lease);
        let (mut changes, mut taken) = (Changes::new(), Vec::new());
        for Candidate { item, task, envelope, buckets } in candidates {
            let (resumed, take) = Resumed::take(&self.limiter, item, task, lease, alone.take());
            changes = changes.and(take);
            taken.push((resumed, envelope, buckets.err()));
        }
        let permits = match turns {
            Some(Turns { first: (mut turn, bucket), further }) => {
                turn.usage.leave(&self.line);
                turn.usage.wait(&self.line, turn.now + millis(GRACE));
                further.grant((turn, bucket), taken.len() as u32, changes).await
            }
            None => buckets.store.commit(changes).await.map(|()| Vec::new()),
        };
        let mut permits = match permits {
            Ok(permits) => permits.into_iter(),
            Err(error) => {
                drop(slots);
                if matches!(error.kind(), ErrorKind::Unknown | ErrorKind::TimedOut) {
                    for (resumed, ..) in taken {
                        resumed.settle(&self.limiter, false).await;
                    }
                }
                return Err(error);
            }
        };
        for ((resumed, envelope, refusal), slot) in taken.into_iter().zip(slots) {
            let admission = refusal.map_or_else(|| Ok(permits.next()), Err);
            let worker = (Arc::clone(&self.limiter), self.inlet.clone());
            buckets.tasks.spawn(boxed(resumed.run(worker, envelope, admission, slot)));
        }
        Ok(())
    }

    /// Moves the next tasks that belong into `branch` there. They keep their rank and their time.
    async fn branch_off(&self, branch: &str, is_mixed: bool) -> Result<Round> {
        let Limiter { buckets, parking, .. } = &*self.limiter;
        let items = self.own_tasks(MAX_MOVED, is_mixed).await?;
        let mut changes = Changes::new().item(parking.alarm(branch, POLL));
        for candidate in items.into_iter().filter_map(|item| self.candidate(item).ok()) {
            if buckets.lines.branch(candidate.buckets()).as_deref() == Some(branch) {
                let Candidate { item, mut task, .. } = candidate;
                task.key = format!("{branch}{}", &task.key[task.line().len()..]);
                let old = ItemChange::delete(PARKED_TASK, item.key)
                    .expect(Expected::Version(item.version));
                changes = changes.item(old).item(parking.item(&task)?);
            }
        }
        buckets.store.commit(changes).await?;
        buckets.lines.touch(branch);
        Ok(Round::Progress)
    }

    /// Gives up the place of a branch at its bucket, which would keep a permit from the other tasks of that key.
    async fn stand_back(&self, mut turn: Turn<'_>) -> Result<()> {
        if !lines::is_branch(&self.line) || turn.usage.waits_until(&self.line).is_none() {
            return Ok(());
        }
        turn.usage.leave(&self.line);
        turn.commit(Changes::new()).await
    }

    /// Keeps the place of the line at its bucket.
    async fn wait(&self, mut turn: Turn<'_>, limit: &Arc<Limit>) -> Result<Round> {
        let is_shared = turn.usage.waiting().any(|line| !self.limiter.buckets.lines.is_own(line));
        let rate = limit.bounds.rate;
        let lacks_only_a_slot = turn.usage.free(Bounds { at_once: None, ..limit.bounds }) > 0;
        let wait = match rate.and_then(|rate| turn.usage.next_start(rate)) {
            Some(time) => Duration::from_millis((time - turn.now).unsigned_abs()),
            None if is_shared => SHARED_POLL,
            // Each look of a crowded worker costs several commits.
            None if lacks_only_a_slot && self.limiter.buckets.lines.is_crowded() => {
                let wait = POLL.saturating_mul(2_u32.saturating_pow(turn.usage.polls));
                turn.usage.polls = turn.usage.polls.saturating_add(1);
                wait.min(limit.bounds.lease).min(DEFAULT_LEASE)
            }
            None => rate.map_or(POLL, |rate| rate.period.min(POLL)),
        };
        let (end, back_at) = (self.limiter.buckets.env.deadline(wait), turn.now + millis(wait));
        if turn
            .usage
            .waits_until(&self.line)
            .is_none_or(|until| until < back_at + millis(GRACE / 4))
        {
            turn.usage.wait(&self.line, back_at + millis(GRACE));
            turn.commit(Changes::new()).await?;
        }
        let wait = end.saturating_duration_since(self.limiter.buckets.env.now());
        Ok(Round::Blocked(wait, is_shared.then(|| Arc::clone(&limit.freed))))
    }

    /// Deletes the alarm of an empty line. A task that is parked meanwhile changes its version. The bucket is part of the
    /// commit, because the versions begin again if another worker deletes the alarm first.
    async fn close(&self) -> Result<Round> {
        let Limiter { buckets, parking, .. } = &*self.limiter;
        let mut turn = buckets.open(lines::bucket_of(&self.line)).await?;
        let alarm = buckets.store.item(LIMIT_LINE, &self.line).await?;
        if !parking.first(&self.line, 1).await?.is_empty() {
            return Ok(Round::Progress);
        }
        if alarm.is_some() || turn.usage.waits_until(&self.line).is_some() {
            let expected = alarm.map_or(Expected::Absent, |alarm| Expected::Version(alarm.version));
            turn.usage.leave(&self.line);
            turn.commit(
                Changes::new().item(ItemChange::delete(LIMIT_LINE, &*self.line).expect(expected)),
            )
            .await?;
        }
        Ok(Round::Closed)
    }

    async fn set_aside(&self, item: Item) -> Result<Round> {
        let aside = ItemChange::put(PARKED_TASK, format!("{SET_ASIDE}{}", item.key), item.data);
        let changes = Changes::new()
            .item(ItemChange::delete(PARKED_TASK, item.key).expect(Expected::Version(item.version)))
            .item(aside.in_lane(self.limiter.parking.lane.clone()));
        self.limiter.buckets.store.commit(changes).await.map(|()| Round::Progress)
    }
}
