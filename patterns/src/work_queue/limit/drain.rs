//! Runs the tasks of one line as fast as their limit allows.

use std::{future::pending, sync::Arc, time::Duration};

use postrider_core::{Envelope, ErrorKind, Escaped, Result};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit},
    time::sleep,
};

use super::{
    Limit, Limited, Limiter,
    definition::DEFAULT_LEASE,
    gates::{BACKOFF, Turn},
    lines,
    parked::Parked,
    resumed::Resumed,
    rules::Gate,
    usage::millis,
};
use crate::{
    consumer::Intake,
    error::HandlerError,
    store::{
        Changes, Expected, Item, ItemChange, decode, decode_envelope,
        kinds::{LIMIT_LINE, PARKED_TASK},
    },
};

/// The most tasks in one commit.
const MAX_TASKS: usize = 128;

/// A worker that frees a slot wakes the line itself. Polling finds the slots of workers that have stopped or crashed.
const POLL: Duration = Duration::from_secs(1);

/// If lines of several queues take turns, the worker that frees a slot may not have the next line.
const SHARED_POLL: Duration = Duration::from_millis(50);

/// How long a line keeps its place at the gate after it should have returned.
const GRACE: Duration = Duration::from_secs(2);

/// A line that must wait longer waits in the store.
const MAX_SLEEP: Duration = Duration::from_secs(2);

/// Even then it is looked at after this time, because a deploy may have changed its limit.
const MAX_ALARM: Duration = Duration::from_secs(300);

pub(super) struct Drain {
    pub(super) limiter: Arc<Limiter>,
    pub(super) intake: Intake<Limited>,
    pub(super) line: String,
}

enum Round {
    Progress,
    Closed,
    /// With the limit if another line waits for it.
    Blocked(Duration, Option<Arc<Limit>>),
    /// The worker stops or is paused.
    Halted,
}

/// A parked task, with the gate that the limits of this worker give it. That can differ from the gate of its line.
struct Candidate {
    item: Item,
    task: Parked,
    envelope: Arc<Envelope>,
    gate: Result<Option<Gate>, HandlerError>,
}

impl Candidate {
    fn gate(&self) -> Option<&Gate> {
        self.gate.as_ref().ok()?.as_ref()
    }
}

impl Drain {
    pub(super) async fn run(self, woken: Arc<Notify>) {
        let Limiter { gates, stopping, .. } = &*self.limiter;
        let (lines, line, mut backoff) = (&gates.lines, &self.line, BACKOFF);
        let mut is_failing = false;
        while !stopping.is_cancelled() && !self.intake.is_paused() {
            let was_touched = lines.take_touched(line);
            let round = self.round().await;
            if round.is_ok() {
                (backoff, is_failing) = (BACKOFF, false);
            }
            match round {
                Ok(Round::Progress)
                    if lines.room() == 0 && self.set_alarm(Duration::ZERO).await =>
                {
                    break;
                }
                Ok(Round::Progress) => {}
                Ok(Round::Closed) if lines.retire(line) => return,
                Ok(Round::Closed) => {}
                Ok(Round::Blocked(wait, shared)) => {
                    // While tasks arrive, each would start another drain.
                    if (lines.is_crowded() || (wait > MAX_SLEEP && !was_touched))
                        && self.set_alarm(wait.min(MAX_ALARM)).await
                        && lines.retire(line)
                    {
                        return;
                    }
                    let freed = async {
                        match &shared {
                            Some(limit) => limit.freed.notified().await,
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
                    gates.pause_after_conflict().await
                }
                Err(error) => {
                    if !is_failing {
                        tracing::warn!(error = %Escaped(&error), "parked tasks not resumed; retrying");
                    }
                    is_failing = true;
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

    async fn set_alarm(&self, time: Duration) -> bool {
        let alarm = self.limiter.parking.alarm(&self.line, time);
        self.limiter.gates.store.commit(Changes::new().item(alarm)).await.is_ok()
    }

    async fn round(&self) -> Result<Round> {
        let Limiter { gates, parking, stopping, .. } = &*self.limiter;
        // First, so that no permit waits for a handler while another worker could use it.
        let Some(Some(slot)) = stopping.run_until_cancelled(self.intake.slot()).await else {
            return Ok(Round::Halted);
        };
        let Some(item) = parking.first(&self.line, 1).await?.pop() else {
            drop(slot);
            return self.close().await;
        };
        let first = match self.candidate(item.clone()) {
            Ok(first) => first,
            Err(error) => {
                tracing::error!(key = item.key, error = %Escaped(&error), "parked task unreadable; it is set aside");
                return self.set_aside(item).await;
            }
        };
        let gate = first.gate().cloned();
        let (turn, share) = match &gate {
            Some(gate) => {
                let turn = gates.open(gate.id).await?;
                let share = turn.usage.share(&self.line, gate.limit.bounds);
                if share == 0 {
                    drop(slot);
                    return self.wait(turn, &gate.limit).await;
                }
                (Some(turn), MAX_TASKS.min(share as usize))
            }
            None => (None, MAX_TASKS),
        };
        let mut slots = self.intake.more_slots(share - 1).await;
        slots.push(slot);
        let mut candidates = vec![first];
        if slots.len() > 1 {
            let items = parking.first(&self.line, slots.len()).await?;
            let id = gate.as_ref().map(|gate| gate.id);
            let readable = items.into_iter().map_while(|item| self.candidate(item).ok());
            candidates = readable.take_while(|it| it.gate().map(|gate| gate.id) == id).collect();
        }
        if !candidates.is_empty() {
            slots.truncate(candidates.len());
            self.resume(candidates, turn.zip(gate), slots).await?;
        }
        Ok(Round::Progress)
    }

    fn candidate(&self, item: Item) -> Result<Candidate> {
        let task: Parked = decode(&item.data)?;
        let envelope = Arc::new(decode_envelope(&task.envelope)?);
        let Limiter { rules, parking, .. } = &*self.limiter;
        let gate = rules.gate_of(&envelope, &self.intake.process().inner, &parking.lane);
        Ok(Candidate { item, task, envelope, gate })
    }

    /// Takes tasks out of the line, in the commit that grants their permits.
    async fn resume(
        &self,
        candidates: Vec<Candidate>,
        limited: Option<(Turn<'_>, Gate)>,
        slots: Vec<OwnedSemaphorePermit>,
    ) -> Result<()> {
        let gates = &self.limiter.gates;
        let lease = limited.as_ref().map_or(DEFAULT_LEASE, |(_, gate)| gate.limit.bounds.lease);
        let (mut changes, mut taken) = (Changes::new(), Vec::new());
        for Candidate { item, task, envelope, gate } in candidates {
            let (resumed, take) = Resumed::take(&self.limiter, item, task, lease);
            changes = changes.and(take);
            taken.push((resumed, envelope, gate.err()));
        }
        let permits = match limited {
            Some((mut turn, gate)) => {
                turn.usage.leave(&self.line);
                turn.usage.wait(&self.line, turn.now + millis(GRACE));
                turn.grant(&gate.limit, taken.len() as u32, changes).await
            }
            None => gates.store.commit(changes).await.map(|()| Vec::new()),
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
            let ticket = refusal.map_or_else(|| Ok(permits.next()), Err);
            let worker = (Arc::clone(&self.limiter), self.intake.clone());
            gates.tasks.spawn(resumed.run(worker, envelope, ticket, slot));
        }
        Ok(())
    }

    /// Keeps the place of the line at its gate.
    async fn wait(&self, mut turn: Turn<'_>, limit: &Arc<Limit>) -> Result<Round> {
        let is_shared = turn.usage.waiting().any(|line| line != self.line);
        let rate = limit.bounds.rate;
        let wait = match rate.and_then(|rate| turn.usage.next_start(rate)) {
            Some(time) => Duration::from_millis((time - turn.now).unsigned_abs()),
            None if is_shared => SHARED_POLL,
            None => rate.map_or(POLL, |rate| rate.period.min(POLL)),
        };
        let (end, back_at) = (self.limiter.gates.env.deadline(wait), turn.now + millis(wait));
        if turn
            .usage
            .waits_until(&self.line)
            .is_none_or(|until| until < back_at + millis(GRACE / 4))
        {
            turn.usage.wait(&self.line, back_at + millis(GRACE));
            turn.commit(Changes::new()).await?;
        }
        let wait = end.saturating_duration_since(self.limiter.gates.env.now());
        Ok(Round::Blocked(wait, is_shared.then(|| Arc::clone(limit))))
    }

    /// Deletes the alarm of an empty line. A task that is parked meanwhile changes its version. The gate is part of the
    /// commit, because the versions begin again if another worker deletes the alarm first.
    async fn close(&self) -> Result<Round> {
        let Limiter { gates, parking, .. } = &*self.limiter;
        let mut turn = gates.open(lines::gate_of(&self.line)).await?;
        let alarm = gates.store.item(LIMIT_LINE, &self.line).await?;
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
        let aside = ItemChange::put(PARKED_TASK, format!("unreadable/{}", item.key), item.data);
        let changes = Changes::new()
            .item(ItemChange::delete(PARKED_TASK, item.key).expect(Expected::Version(item.version)))
            .item(aside.in_lane(self.limiter.parking.lane.clone()));
        self.limiter.gates.store.commit(changes).await.map(|()| Round::Progress)
    }
}
