//! Looks once at each place where the work of a service can wait.
//!
//! Work moves from projections and items to the outbox, and from there to the queues. A look reads them in that order, so it
//! misses nothing that moves meanwhile. Only a handler moves work backwards, and that counts as progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use postrider_core::{Env, Error, Result, Transport};

use super::before::Before;
use crate::{
    consumer::{Activity, Gauge, Ledger, RunStats, State, WorkFailure},
    error::HandlerError,
    event_sourcing::Projection,
    saga::SagaWatch,
    service::{
        RunningService,
        inventory::is_relay,
        part::Phase,
        remote::Pauses,
        sampling::{ProjectionWork, Work},
    },
    store::{
        Backlog, OutboxQuery, OutlookQuery, Store, Tenant,
        kinds::{
            LINE_HEAD, LINED_COMMAND, PARKED_TASK, RESUMED_TASK, SAGA, SAGA_MAIL, TASK_DISPATCH,
            TASK_MERGE,
        },
    },
};

/// How long nothing must happen if work may be on its way. It exceeds two polls of a store.
pub(super) const QUIET_TIME: Duration = Duration::from_secs(1);

/// The same if tasks wait for a limit. It exceeds the default lease of the slots that a dead worker holds.
const LIMIT_TIME: Duration = Duration::from_secs(20);

/// Items that become work when they are due, or when other work ends.
const WAITING_TASKS: [&str; 3] = [TASK_DISPATCH, LINED_COMMAND, LINE_HEAD];
const WAITING_SAGAS: [&str; 2] = [SAGA, SAGA_MAIL];

#[derive(Debug, Default)]
pub(super) struct Look {
    /// Describes work that is certainly due.
    pub(super) due: Option<String>,
    /// How long nothing must happen before it is certain that no further work is on its way.
    pub(super) patience: Duration,
    pub(super) blocked: Vec<WorkFailure>,
}

struct Loop {
    part: String,
    phase: Phase,
    gauge: Gauge,
    transport: Arc<dyn Transport>,
}

pub(super) struct Sources {
    transport: Arc<dyn Transport>,
    before: Before,
    loops: Vec<Loop>,
    projections: Vec<(String, ProjectionWork)>,
    sagas: Vec<SagaWatch>,
    /// The parts whose schedules still run.
    schedulers: Vec<String>,
    pauses: Pauses,
    ledger: Ledger,
}

impl Sources {
    pub(super) fn new(running: &RunningService, before: Before, ledger: &Ledger) -> Self {
        let monitor = running.monitor();
        let mut sources = Self {
            transport: Arc::clone(&monitor.transport),
            before,
            loops: Vec::new(),
            projections: Vec::new(),
            sagas: Vec::new(),
            schedulers: Vec::new(),
            pauses: monitor.pauses,
            ledger: ledger.clone(),
        };
        for part in running.parts().iter().filter(|part| part.phase != Phase::Background) {
            let name = &part.plan.part;
            let transport =
                part.started.transport().unwrap_or_else(|| Arc::clone(&sources.transport));
            sources.loops.extend(part.gauges().into_iter().map(|gauge| Loop {
                part: name.clone(),
                phase: part.phase,
                gauge,
                transport: Arc::clone(&transport),
            }));
            match part.started.work() {
                Some(Work::Projection(work)) => sources.projections.push((name.clone(), work)),
                Some(Work::Sagas(sagas)) => sources.sagas.push(sagas),
                Some(Work::Schedules(_)) => sources.schedulers.push(name.clone()),
                None => {}
            }
        }
        sources
    }

    pub(super) fn env(&self) -> &Env {
        self.transport.env()
    }

    fn stats(&self) -> RunStats {
        let stats = self.loops.iter().map(|it| it.gauge.counters.stats());
        stats.fold(RunStats::default(), RunStats::plus)
    }

    /// Adds the progress of relays, projections and schedules, and subtracts the messages that no handler has seen.
    pub(super) fn activity(&self) -> Activity {
        let (activity, stats) = (self.ledger.activity(), self.stats());
        Activity {
            progress: activity.progress + stats.acked + stats.dead_lettered,
            handled: activity
                .handled
                .saturating_sub(stats.duplicates + stats.cancelled + stats.ignored),
            ..activity
        }
    }

    /// Lets later ticks wait for the next run. A frequent schedule would otherwise never let this one end.
    pub(super) fn end_schedules(&mut self) {
        for part in self.schedulers.drain(..) {
            self.pauses.switch(&part).set(true);
        }
    }

    /// Messages can wait for as long as others rest in the process or circle, so with `is_held_up` they are not due.
    pub(super) async fn look(&mut self, is_held_up: bool) -> Result<Look> {
        let mut look = Look::default();
        look.doubt_if(!self.schedulers.is_empty());
        self.look_at_claims(&mut look).await?;
        for (part, projection) in &self.projections {
            look.at_projection(part, projection).await?;
        }
        for store in &self.before.stores {
            self.look_at_items(&**store, &mut look).await?;
            self.look_at_outbox(&**store, &mut look).await?;
        }
        for consume_loop in &self.loops {
            self.look_at_loop(consume_loop, is_held_up, &mut look).await?;
        }
        Ok(look)
    }

    async fn look_at_claims(&mut self, look: &mut Look) -> Result<()> {
        while let Some(claim) = self.before.claims.last() {
            let mut is_ours = claim.kind != SAGA;
            for sagas in &self.sagas {
                is_ours = is_ours || sagas.is_responsible(&claim.item.key).await?;
            }
            if is_ours && claim.stands_still().await? {
                look.due =
                    Some(format!("another process holds the {} '{}'", claim.kind, claim.item.key));
                break;
            }
            self.before.claims.pop();
        }
        Ok(())
    }

    async fn look_at_items(&self, store: &dyn Store, look: &mut Look) -> Result<()> {
        let of_sagas = WAITING_SAGAS.into_iter().filter(|_| !self.sagas.is_empty());
        let kinds: Vec<_> =
            WAITING_TASKS.into_iter().chain(of_sagas).map(OutlookQuery::new).collect();
        look.doubt_if(store.outlook(&kinds).await?.iter().any(|kind| kind.exists));
        let tenant = Tenant::of(&self.transport);
        let lanes = async |kind| {
            let backlog = store.backlog_up_to(kind, 1).await?.into_iter();
            Ok::<Vec<_>, Error>(backlog.filter(|tasks| tasks.lane.tenant == tenant).collect())
        };
        for Backlog { lane, .. } in [lanes(PARKED_TASK).await?, lanes(RESUMED_TASK).await?].concat()
        {
            let has_worker =
                self.loops.iter().any(|it| it.gauge.counters.demand.lane.get() == Some(&lane.name));
            if has_worker && look.blocked.iter().all(|known| known.source != lane.name) {
                look.block(failure(&lane.name, "tasks still wait for a limit", true));
                look.patience = LIMIT_TIME;
            }
        }
        if !lanes(TASK_MERGE).await?.is_empty() {
            look.due = Some("committed tasks wait for the check of their keys".to_owned());
        }
        Ok(())
    }

    async fn look_at_outbox(&self, store: &dyn Store, look: &mut Look) -> Result<()> {
        let query = OutboxQuery::new([Tenant::of(&self.transport), Tenant::default()], 1);
        let Some(first) = store.outbox(&query).await?.pop() else { return Ok(()) };
        let relays = self.loops.iter().filter(|it| is_relay(it.phase, &it.gauge));
        let mut failing = relays.map(|it| &it.gauge.counters).filter(|it| it.stats().retried > 0);
        match (failing.find_map(|counters| counters.last_failure.get()), first.message.envelope()) {
            (Some((_, error)), Ok(first)) => {
                let why = format!("it is not published to {}: {error}", first.address);
                look.block(failure("outbox", why, true).about(&first));
            }
            _ => look.due = Some("messages wait in the outbox".to_owned()),
        }
        Ok(())
    }

    async fn look_at_loop(
        &self,
        consume_loop: &Loop,
        is_held_up: bool,
        look: &mut Look,
    ) -> Result<()> {
        let Loop { part, gauge, transport, .. } = consume_loop;
        let state = gauge.state.borrow().clone();
        let obstacle = match state {
            State::Ended(Some(error)) => {
                let why = format!("a part has ended: {}", error.message());
                return Err(Error::new(error.kind(), "run", why).with_context("part", part.clone()));
            }
            State::Ended(None) => Some("the part has ended"),
            State::Held => Some("the part waits for its first rules"),
            State::Running => {
                self.pauses.switch(part).is_paused().then_some("an operator has paused the part")
            }
        };
        for queue in gauge.counters.consumed.get().into_iter().flatten() {
            let Some(info) = transport.queue_info(&queue.name).await? else { continue };
            let own = transport.health().consumers.into_iter().filter(|it| it.queue == queue.name);
            let (consumers, held) =
                own.fold((0, 0), |sum, it| (sum.0 + 1, sum.1 + it.buffered + it.unsettled));
            // The broker also counts messages and settlements that are on their way, but does not say whose they are.
            let unsettled =
                info.unsettled.filter(|count| *count == 0 || info.consumers <= consumers);
            // A message that became due while nothing ran counts as delayed until the broker has noticed it.
            let had_delayed =
                self.before.queues.get(&queue.name).is_some_and(|info| info.delayed != Some(0));
            look.doubt_if(unsettled.is_none() || (had_delayed && info.delayed != Some(0)));
            match obstacle {
                _ if info.ready + unsettled.unwrap_or(0) + held == 0 => {}
                Some(obstacle) => look.block(failure(
                    &queue.name,
                    format!("messages wait, because {obstacle}"),
                    false,
                )),
                None if is_held_up => look.doubt_if(true),
                None => look.due = Some(format!("messages wait in the queue '{}'", queue.name)),
            }
        }
        Ok(())
    }

    /// Finds the dead letters that no handler has caused, such as those of expired messages.
    pub(super) async fn other_dead_letters(&self) -> Result<Vec<WorkFailure>> {
        let (mut queues, mut failures) = (BTreeMap::new(), Vec::new());
        for Loop { gauge, transport, .. } in &self.loops {
            let consumed = gauge.counters.consumed.get().into_iter().flatten();
            let names: BTreeSet<_> =
                consumed.filter_map(|it| it.dead_letter_queue.as_ref()).collect();
            for name in names {
                queues.entry(name).or_insert((transport, 0)).1 +=
                    gauge.counters.stats().dead_lettered;
            }
        }
        for (name, (transport, own)) in queues {
            let before = self.before.queues.get(name).map_or(0, |info| info.ready);
            let count = transport.queue_info(name).await?.map_or(0, |info| info.ready);
            if count > before + own {
                let why = format!(
                    "new dead letters of the broker or of another instance: {}",
                    count - before - own
                );
                failures.push(failure(name, why, false));
            }
        }
        Ok(failures)
    }
}

fn failure(source: &str, why: impl Into<String>, will_retry: bool) -> WorkFailure {
    WorkFailure::new(source, HandlerError::internal(why.into()), will_retry)
}

impl Look {
    fn doubt_if(&mut self, may_have_work: bool) {
        if may_have_work {
            self.patience = self.patience.max(QUIET_TIME);
        }
    }

    /// The obstacle may be about to end, so it counts only after the quiet time.
    fn block(&mut self, failure: WorkFailure) {
        self.doubt_if(true);
        self.blocked.push(failure);
    }

    async fn at_projection(&mut self, part: &str, projection: &ProjectionWork) -> Result<()> {
        let ProjectionWork { name, store, pause } = projection;
        match Projection::status(store, name).await? {
            Some(status) if status.lag == 0 => {}
            _ if pause.is_paused() => {
                self.block(failure(
                    part,
                    "events wait, because an operator has paused the part",
                    false,
                ));
            }
            status => match status.and_then(|status| status.failure) {
                Some(failed) => self.block(failure(part, failed.error, true)),
                None => self.due = Some(format!("events wait for the projection '{name}'")),
            },
        }
        Ok(())
    }
}
