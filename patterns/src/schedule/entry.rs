//! Commits the ticks of one schedule.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::FutureExt;
use postrider_core::{Env, Error, ErrorKind, Escaped, Result};
use tokio::{sync::watch, time::Instant};
use uuid::Uuid;

use super::{
    action::Clients,
    builder::Checked,
    info::{Definition, Run, Skip, SkipReason},
    policy::{MAX_LATENESS, Missed, Overlap},
    presence::{FasterClocks, Instances},
    record::{Record, Request},
    slot::Slot,
    tick::{Tick, tick_id},
};
use crate::{
    background::Backoff,
    consumer::{Count, Counters, brief, panic_message},
    store::{Changes, Tenant},
};

const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// How often a tick that waits for the previous run looks at it.
const OVERLAP_INTERVAL: Duration = Duration::from_secs(1);

/// The ticks of one turn, so that a long catch-up does not delay other schedules.
const MAX_TICKS: usize = 100;

/// Why a tick was not committed.
enum TickFailure {
    /// The function of the schedule has panicked, with this message.
    Panicked(String),
    Failed(Error),
}

/// What the schedules of an instance share.
pub(super) struct Shared {
    pub(super) clients: Clients,
    pub(super) tenant: Tenant,
    pub(super) service: Option<String>,
    /// With the clock of the store.
    pub(super) env: Env,
    pub(super) counters: Arc<Counters>,
    pub(super) presence_key: String,
    pub(super) faster_clocks: FasterClocks,
}

/// Why a schedule does not run as this instance defines it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Trouble {
    Failing(String),
    /// Other instances run this definition.
    Waiting(Definition),
    /// Its ticks wait or are skipped, because this run has not ended.
    Overlapping(Uuid),
}

/// The troubles of schedules, with their names.
pub(crate) type Troubles = watch::Receiver<Vec<(String, Trouble)>>;

/// A schedule in a running instance.
pub(super) struct Entry {
    pub(super) schedule: Checked,
    pub(super) slot: Slot,
    /// Whether the slot has had this definition since it was chosen.
    pub(super) is_settled: bool,
    pub(super) trouble: Option<Trouble>,
    backoff: Backoff,
    /// When this instance tries a failed tick again.
    retry_at: Option<Instant>,
}

impl Entry {
    pub(super) fn new(schedule: Checked) -> Self {
        let slot = Slot::new(&schedule.name, &schedule.name);
        Self {
            schedule,
            slot,
            is_settled: false,
            trouble: None,
            backoff: FAILURE_BACKOFF,
            retry_at: None,
        }
    }

    pub(super) fn key(&self, shared: &Shared) -> String {
        shared.tenant.item_key(&self.slot.name)
    }

    /// The name for operators.
    pub(super) fn listed_as(&self) -> &str {
        self.slot.label.as_ref().unwrap_or(&self.slot.name)
    }

    /// Brings the record up to date and, if `may_run`, commits what is due. Returns the time until there is more to do.
    ///
    /// # Errors
    ///
    /// Those of the store, with `Conflict` if another process has changed the item.
    pub(super) async fn turn(
        &mut self,
        shared: &Shared,
        record: &mut Record,
        may_run: bool,
    ) -> Result<Duration> {
        if let Some(trouble) = self.register(shared, record).await? {
            // A crash is noticed only by looking again.
            let wait = if matches!(trouble, Trouble::Waiting(_)) {
                Duration::MAX
            } else {
                OVERLAP_INTERVAL
            };
            self.report(Some(trouble));
            return Ok(wait);
        }
        let mut wait = Duration::MAX;
        if may_run {
            if let Some(request) = record.requested {
                self.run_manually(shared, record, request).await?;
            }
            if !record.is_paused {
                wait = self.run_due(shared, record).await?;
            }
        }
        let overlapping = self.overlapping_run(record, shared.env.timestamp()).filter(|_| may_run);
        let trouble =
            record.failure.clone().map(Trouble::Failing).or(overlapping.map(Trouble::Overlapping));
        self.report(trouble.filter(|_| !record.is_paused));
        Ok(wait)
    }

    /// Returns the run that has held up the latest tick, unless it is young.
    fn overlapping_run(&self, record: &Record, now: DateTime<Utc>) -> Option<Uuid> {
        let is_skipped =
            |skip: &Skip| skip.reason == SkipReason::Overlap && Some(skip.time) == record.handled;
        let is_held_up = match self.schedule.overlap {
            Overlap::Allow => false,
            Overlap::Skip => record.last_skip.as_ref().is_some_and(is_skipped),
            Overlap::Wait => record.next.is_some_and(|next| now - next > MAX_LATENESS),
        };
        let run = record
            .last_run
            .as_ref()
            .filter(|run| is_held_up && now - run.committed_at > MAX_LATENESS)?;
        Some(*record.overtaken_runs.first().unwrap_or(&run.id))
    }

    /// Puts the own definition in force, unless a running instance has the stored one. Returns why it cannot run yet.
    ///
    /// So the releases of a rolling deploy never both run, and neither needs to know which is newer.
    async fn register(&mut self, shared: &Shared, record: &mut Record) -> Result<Option<Trouble>> {
        let Shared { clients, tenant, service, env, presence_key, faster_clocks, .. } = shared;
        let Checked { name, definition, timing, .. } = &self.schedule;
        let (store, now, before) = (&*clients.store, env.timestamp(), record.clone());
        if before.definition.as_ref() != Some(definition) {
            if let Some(other) = &before.definition {
                let instances =
                    Instances::read(store, tenant, now).await?.of_service(service.as_ref());
                if instances.definitions(&self.slot.name).any(|it| it == other) {
                    return Ok(Some(Trouble::Waiting(other.clone())));
                }
            } else if let Some(first) = self.slot.first.clone().filter(|_| record.version == 0) {
                *record = first;
            }
            record.redefine(definition);
        }
        if record.is_ahead(timing, now) {
            if record.stored.is_none()
                && faster_clocks.are_running(store, tenant, presence_key, env).await?
            {
                let why = "the clock of another instance is more than a minute ahead, and decides its ticks; synchronise the clocks";
                return Ok(Some(Trouble::Failing(why.to_owned())));
            }
            tracing::warn!(schedule = name, next = ?record.next, "schedule set back; a clock was wrong");
            record.rewind(now);
        }
        record.plan(timing, now);
        if !self.is_settled {
            record.label.clone_from(&self.slot.label);
        }
        let services = self.slot.services.clone().into_iter().fold(Changes::new(), Changes::item);
        if *record != before || !services.is_empty() {
            self.commit(shared, record, services).await?;
            tracing::info!(schedule = name, %definition, next = ?record.next, "schedule planned");
        }
        (self.is_settled, self.slot.services) = (true, None);
        Ok(None)
    }

    /// A manual run is tried once, so that it does not surprise after the cause of its failure was removed.
    async fn run_manually(
        &self,
        shared: &Shared,
        record: &mut Record,
        Request { id, time }: Request,
    ) -> Result<()> {
        self.schedule.action.prepare(&shared.clients).await;
        record.requested = None;
        let tick = self.tick(id, time, true);
        let mut passed = record.clone();
        passed.overtaken_runs = self.unfinished_runs(shared, record).await?;
        self.run(shared, record, passed, &tick).await.map(drop)
    }

    async fn run_due(&mut self, shared: &Shared, record: &mut Record) -> Result<Duration> {
        let Shared { env, clients, tenant, .. } = shared;
        if record.failure.is_none() {
            (self.backoff, self.retry_at) = (FAILURE_BACKOFF, None);
        }
        let Checked { name, timing, action, missed, overlap, .. } = &self.schedule;
        let now = env.timestamp();
        let Some(first) = record.next.filter(|next| *next <= now) else {
            return Ok(time_until(record.next, env));
        };
        if let Some(retry_at) = self.retry_at.filter(|at| *at > env.now()) {
            return Ok(retry_at - env.now());
        }
        action.prepare(clients).await;
        for time in timing.latest(first, now, missed.max_ticks()).into_iter().take(MAX_TICKS) {
            let mut passed = record.clone();
            passed.pass(time, timing);
            let is_too_late = *missed == Missed::Skip && now - time > MAX_LATENESS;
            let first_missed = record.next.filter(|next| is_too_late || *next < time);
            let mut skip = first_missed.map(|time| Skip { time, reason: SkipReason::Missed });
            let overlaps = !is_too_late && !self.unfinished_runs(shared, record).await?.is_empty();
            if overlaps && *overlap == Overlap::Wait {
                return Ok(OVERLAP_INTERVAL);
            } else if overlaps {
                skip = Some(Skip { time, reason: SkipReason::Overlap });
            }
            passed.last_skip = skip.clone().or(passed.last_skip);
            let tick = self.tick(tick_id(tenant, &self.slot.name, time), time, false);
            if is_too_late || overlaps {
                self.commit(shared, &mut passed, Changes::new()).await?;
                *record = passed;
            } else if !self.run(shared, record, passed, &tick).await? {
                let delay = self.backoff.next_delay();
                self.retry_at = Some(env.deadline(delay));
                return Ok(delay);
            }
            if let Some(Skip { time, reason }) = skip {
                shared.counters.add(Count::Ignored);
                tracing::warn!(schedule = name, %time, reason = reason.as_str(), "ticks skipped");
            }
        }
        Ok(time_until(record.next, env))
    }

    /// Returns the runs that a tick must not overlap.
    async fn unfinished_runs(&self, shared: &Shared, record: &Record) -> Result<Vec<Uuid>> {
        let mut unfinished = Vec::new();
        if self.schedule.overlap == Overlap::Allow {
            return Ok(unfinished);
        }
        let mut runs = record.overtaken_runs.clone();
        runs.extend(record.last_run.as_ref().map(|run| run.id));
        for id in runs {
            if self.schedule.action.is_unfinished(&shared.clients, id).await? {
                unfinished.push(id);
            }
        }
        Ok(unfinished)
    }

    fn tick(&self, id: Uuid, time: DateTime<Utc>, is_manual: bool) -> Tick {
        let Checked { name, timing, .. } = &self.schedule;
        Tick { schedule: name.clone(), time, local_time: timing.local(time), id, is_manual }
    }

    /// Commits a tick together with the record `passed`, which then replaces `record`. If the tick itself is at fault,
    /// stores that in `record` and returns false.
    async fn run(
        &self,
        shared: &Shared,
        record: &mut Record,
        mut passed: Record,
        tick: &Tick,
    ) -> Result<bool> {
        let Shared { clients, env, counters, .. } = shared;
        let &Tick { id, time, is_manual, .. } = tick;
        passed.last_run = Some(Run { id, time, committed_at: env.timestamp(), is_manual });
        (passed.failure, passed.label) = (None, self.slot.label.clone());
        if !is_manual {
            passed.overtaken_runs.clear();
        }
        let committed = async {
            let changes = self.changes(clients, tick).await?;
            self.commit(shared, &mut passed, changes).await.map_err(TickFailure::Failed)
        };
        let Err(failure) = committed.await else {
            *record = passed;
            counters.add(Count::Received);
            counters.add(Count::Acked);
            tracing::debug!(schedule = tick.schedule, %time, %id, "tick committed");
            return Ok(true);
        };
        let (problem, is_conflict) = match failure {
            TickFailure::Failed(error) if error.is_retryable() => return Err(error),
            TickFailure::Failed(error) => (brief(&error), error.kind() == ErrorKind::Conflict),
            TickFailure::Panicked(message) => {
                (brief(format!("its function panicked: {message}")), false)
            }
        };
        let stored = clients.store.item(record.kind(), &self.key(shared)).await?;
        if stored.is_none_or(|item| item.version != record.version) {
            return Err(Error::new(ErrorKind::Conflict, "commit", "another instance was faster"));
        }
        // A clock that was ahead has committed this task or saga already.
        if is_conflict && record.ahead >= Some(time) {
            self.commit(shared, &mut passed, Changes::new()).await?;
            *record = passed;
            return Ok(true);
        }
        counters.add(Count::Received);
        counters.add(Count::Retried);
        counters.last_failure.set(env.timestamp(), &problem);
        record.failure = Some(problem);
        self.commit(shared, record, Changes::new()).await.map(|()| false)
    }

    async fn changes(&self, clients: &Clients, tick: &Tick) -> Result<Changes, TickFailure> {
        let changes = AssertUnwindSafe(self.schedule.action.changes(clients, tick));
        match changes.catch_unwind().await {
            Ok(changes) => changes.map_err(TickFailure::Failed),
            Err(payload) => Err(TickFailure::Panicked(panic_message(&*payload).to_owned())),
        }
    }

    async fn commit(&self, shared: &Shared, record: &mut Record, run: Changes) -> Result<()> {
        shared
            .clients
            .store
            .commit(Changes::new().item(record.put(&self.key(shared))).and(run))
            .await?;
        record.version += 1;
        Ok(())
    }

    /// Logs a trouble when it is new.
    pub(super) fn report(&mut self, trouble: Option<Trouble>) {
        let schedule = &self.schedule.name;
        match &trouble {
            _ if trouble == self.trouble => return,
            Some(Trouble::Failing(error)) => {
                tracing::error!(schedule, error = %Escaped(error), "schedule is failing");
            }
            Some(Trouble::Waiting(other)) => tracing::warn!(
                schedule, other = %Escaped(other),
                "another definition of the schedule is in force until its instances stop"
            ),
            Some(Trouble::Overlapping(run)) => {
                tracing::warn!(schedule, %run, "schedule is held up by an unfinished run");
            }
            None => {}
        }
        self.trouble = trouble;
    }
}

fn time_until(time: Option<DateTime<Utc>>, env: &Env) -> Duration {
    time.map_or(Duration::MAX, |time| (time - env.timestamp()).to_std().unwrap_or_default())
}
