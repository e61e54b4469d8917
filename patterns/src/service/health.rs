use std::{
    collections::BTreeSet,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use postrider_core::{
    ConnectionState, Env, Error, Health, MissingResource, Transport, sync::lock, watch,
};
use tokio::time::sleep;

use super::{
    inventory::Inventory,
    problems,
    remote::Pauses,
    snapshot::{Problem, ProblemKind, Severity},
};
use crate::{
    config::RejectedSetting,
    consumer::{Defaults, Gauge, RunStats, State, is_about_queue},
    io::{ExchangeWatch, standby},
};

/// Failed checks after which a part counts as stalled. Together, they take the whole time limit.
const STALL_CHECKS: u32 = 5;

/// Reports the health of a service. Clones share their state.
///
/// Its `health` and `snapshot` do no I/O. A background task reads the queues and stores every 4 seconds.
#[derive(Debug, Clone)]
pub struct ServiceMonitor {
    service: Arc<str>,
    pub(super) transport: Arc<dyn Transport>,
    loops: Arc<[LoopMonitor]>,
    inventory: Arc<Inventory>,
    phase: Arc<watch::Sender<ServicePhase>>,
    pub(super) pauses: Pauses,
}

/// Health of a service.
///
/// The JSON of `/health` describes the connection in `node`, `connect_error` and `refused`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServiceHealth {
    /// Current phase.
    pub phase: ServicePhase,
    /// State of the connection.
    pub connection: ConnectionState,
    /// The [node](Health::node) of the open connection.
    pub node: Option<String>,
    /// Why the last attempt to reconnect failed.
    pub connect_error: Option<String>,
    /// Whether attempts to reconnect [have been refused](Health::is_refused) for a long time.
    pub is_refused: bool,
    /// Whether a store cannot work again without a restart.
    pub(super) has_closed_store: bool,
    /// Queues, exchanges, bindings and consumers that are not restored after a lost connection, and those for dead
    /// letters that are not restored after their deletion. Also a deleted exchange, until its consumers are bound again.
    pub missing: Vec<MissingResource>,
    /// Auxiliary queues and their consumers that are not restored, such as those for cancellations, discovery and
    /// configuration. They are not in [`missing`](Self::missing), and the service is ready without them.
    pub degraded: Vec<MissingResource>,
    /// Dead-letter queues, exchanges and bindings that were found missing since the start, such as
    /// `queue 'dead_letter_orders'`. They stay listed after they are restored, because dead letters may be lost.
    /// Also the exchanges of events, commands, queries and sagas, whose stopped consumers have lost their bindings.
    /// Delay queues are listed for an hour, and are a [problem](Self::problems) for that time.
    pub vanished: Vec<String>,
    /// Consume loops in the order of their parts, one for each queue.
    pub parts: Vec<PartHealth>,
    /// What needs attention, the most severe first. The [snapshot](ServiceMonitor::snapshot) has the same problems.
    ///
    /// Some problems show late:
    ///
    /// - Background work tries a failed item again only after its lease. So its problem can begin, and end, about a minute late.
    /// - Above 1,000 sagas or parked tasks, an idle instance reports the last count of a busy one. A change by an operator can
    ///   therefore show after up to 17 minutes for each 10,000 items.
    /// - Among more than 1,000 waiting tasks, one without a handler is reported at once if an earlier release had that handler.
    ///   Otherwise the search for it takes about a second for each waiting task.
    pub problems: Vec<Problem>,
}

/// Phase of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum ServicePhase {
    /// The service consumes messages.
    #[default]
    Running,
    /// The service finishes its messages and consumes no new ones.
    Draining,
    /// The service has stopped.
    Stopped,
}

impl ServicePhase {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Draining => "draining",
            Self::Stopped => "stopped",
        }
    }
}

/// Health of a consume loop.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PartHealth {
    /// Name of the part.
    pub part: String,
    /// Name of the queue.
    pub queue: String,
    /// Current state.
    pub state: PartState,
    /// Counters of the loop.
    pub stats: RunStats,
    /// Number of messages that are being handled.
    pub unsettled: u64,
    /// Why the part makes no progress although it runs, such as an unavailable store or a failing event.
    pub problem: Option<String>,
}

/// State of a consume loop.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum PartState {
    /// The loop consumes messages.
    Consuming,
    /// The controlled router waits for its first rules.
    Held,
    /// The loop receives nothing, although messages are waiting.
    ///
    /// The state begins after [`stalled_after`](super::Service::stalled_after), and ends when the loop receives a message.
    Stalled,
    /// The loop pauses until a dead letter is stored, usually because the dead-letter queue is full.
    Paused {
        /// The paused queue.
        queue: String,
        /// The dead-letter queue that rejects messages.
        dead_letter_queue: String,
        /// The error of the first attempt to store the dead letter.
        reason: String,
    },
    /// The loop has ended, possibly with an error.
    ///
    /// Only a restart of the service ends this state.
    Ended(Option<Arc<Error>>),
}

impl PartState {
    pub(super) const fn as_str(&self) -> &'static str {
        match self {
            Self::Consuming => "consuming",
            Self::Held => "held",
            Self::Stalled => "stalled",
            Self::Paused { .. } => "paused",
            Self::Ended(_) => "ended",
        }
    }
}

impl ServiceHealth {
    /// Returns whether the service works without a restart: no part is stalled or has ended, the connection is not
    /// [refused](Self::is_refused), and no store has lost its file or has [refused](crate::Store::refusal_timeout) for too long.
    /// Outages of the broker or a store, and missing resources, do not count.
    #[must_use]
    pub fn is_live(&self) -> bool {
        let is_working =
            |state: &PartState| !matches!(state, PartState::Stalled | PartState::Ended(_));
        match self.phase {
            ServicePhase::Running => {
                !self.is_refused
                    && !self.has_closed_store
                    && self.parts.iter().all(|part| is_working(&part.state))
            }
            ServicePhase::Draining => true,
            ServicePhase::Stopped => false,
        }
    }

    /// Returns whether all parts consume, the connection is open and not blocked, no resource is missing, and all stores
    /// accept changes.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.phase == ServicePhase::Running
            && self.parts.iter().all(|part| matches!(part.state, PartState::Consuming))
            && self.connection == ConnectionState::Connected
            && self.missing.is_empty()
            && self.problems.iter().all(|problem| problem.severity != Severity::Down)
    }
}

#[derive(Debug)]
struct LoopMonitor {
    part: String,
    gauge: Gauge,
    taken: AtomicU64,
    /// Consecutive checks with waiting messages but no deliveries.
    failed_checks: AtomicU32,
}

impl ServiceMonitor {
    pub(super) fn new(service: &str, transport: &Arc<dyn Transport>, inventory: Inventory) -> Self {
        let loops = inventory.parts.iter().flat_map(|part| {
            part.gauges.iter().map(|gauge| LoopMonitor::new(&part.name, gauge.clone()))
        });
        Self {
            service: service.into(),
            transport: Arc::clone(transport),
            loops: loops.collect(),
            inventory: Arc::new(inventory),
            phase: Arc::default(),
            pauses: Pauses::default(),
        }
    }

    pub(super) fn with_pauses(self, pauses: Pauses) -> Self {
        Self { pauses, ..self }
    }

    /// Returns the name of the service.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.service
    }

    pub(super) fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    pub(super) fn env(&self) -> &Env {
        self.transport.env()
    }

    pub(super) fn phase_guard(&self) -> PhaseGuard {
        PhaseGuard(Arc::clone(&self.phase))
    }

    /// Waits forever if the service has no parts.
    pub(super) async fn wait_for_all_ends(&self) -> Option<(String, Arc<Error>)> {
        if self.loops.is_empty() {
            return pending().await;
        }
        let ends = join_all(self.loops.iter().map(LoopMonitor::ended)).await;
        ends.into_iter().flatten().next()
    }

    /// The queue of an ephemeral subscription is replaceable, too, but a part consumes it.
    fn is_auxiliary(&self, missing: &MissingResource) -> bool {
        let is_its_queue =
            |it: &LoopMonitor| missing.entity.ends_with(&format!("'{}'", it.gauge.queue));
        let operations = Defaults::of(&self.transport).naming.operations_exchange();
        (missing.is_replaceable || missing.entity.contains(&format!("'{operations}")))
            && !self.loops.iter().any(is_its_queue)
    }

    /// Returns the current health, without I/O.
    #[must_use]
    pub fn health(&self) -> ServiceHealth {
        let Health {
            state,
            node,
            connect_error,
            is_refused,
            missing,
            consumers,
            vanished: lost,
            obstacle,
            ..
        } = self.transport.health();
        let (degraded, mut missing): (Vec<_>, Vec<_>) =
            missing.into_iter().partition(|it| self.is_auxiliary(it));
        // Also for servers that share the transport, but are no part of this service.
        for queue in consumers.iter().filter_map(|it| standby::original(&it.queue)) {
            missing.retain(|it| !is_about_queue(&it.entity, queue));
        }
        let mut vanished: BTreeSet<_> = lost.iter().map(|it| format!("queue '{it}'")).collect();
        for LoopMonitor { gauge, .. } in &*self.loops {
            for queue in &*lock(&gauge.counters.on_standby) {
                missing.retain(|it| !is_about_queue(&it.entity, queue));
            }
            missing.extend(gauge.counters.vanished.missing());
            vanished.extend(gauge.counters.vanished.since_start());
        }
        for watch in ExchangeWatch::vanished(&*self.transport) {
            // The transport knows why an exchange cannot be declared.
            let is_new = |new: &MissingResource| missing.iter().all(|it| it.entity != new.entity);
            let new = watch.missing().filter(is_new);
            missing.extend(new);
            vanished.insert(watch.entity());
        }
        let mut health = ServiceHealth {
            phase: *self.phase.borrow(),
            connection: state,
            node,
            connect_error,
            is_refused,
            has_closed_store: self.inventory.has_closed_store(),
            missing,
            degraded,
            vanished: vanished.into_iter().collect(),
            parts: self.loops.iter().map(LoopMonitor::health).collect(),
            problems: Vec::new(),
        };
        // During a shutdown, parts end as they should.
        if health.phase == ServicePhase::Running {
            let of_broker =
                [problems::of_delay_queues(&lost), obstacle.as_deref().map(problems::of_obstacle)];
            self.add_problems(&mut health, of_broker.into_iter().flatten());
        }
        health
    }

    fn add_problems(&self, health: &mut ServiceHealth, of_broker: impl Iterator<Item = Problem>) {
        let mut sampled = self.inventory.problems();
        sampled.extend(self.loops.iter().flat_map(LoopMonitor::obstacles));
        sampled.extend(self.loops.iter().flat_map(LoopMonitor::mismatches));
        for part in &mut health.parts {
            let is_cause = |it: &&Problem| {
                it.part.as_ref() == Some(&part.part)
                    && it.severity == Severity::Degraded
                    && it.kind != ProblemKind::Backlog
            };
            let own = || sampled.iter().find(is_cause).cloned();
            part.problem =
                self.inventory.store_problem(&part.part).or_else(own).map(|it| it.message);
        }
        health.problems = problems::of_health(health);
        health.problems.extend(of_broker);
        health
            .problems
            .extend(RejectedSetting::all(&self.transport).iter().map(problems::of_setting));
        health.problems.extend(sampled.into_iter().chain(self.pauses.problems()));
        health.problems.sort_by_key(|problem| (problem.severity, problem.kind));
    }
}

#[derive(Debug)]
pub(super) struct PhaseGuard(Arc<watch::Sender<ServicePhase>>);

impl PhaseGuard {
    pub(super) fn start_draining(&self) {
        self.0.send_replace(ServicePhase::Draining);
    }
}

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        self.0.send_replace(ServicePhase::Stopped);
    }
}

/// Detects stalls, and records the errors that end loops.
pub(super) async fn watch(monitor: ServiceMonitor, stalled_after: Duration) {
    let ends: Vec<_> = monitor.loops.iter().map(|it| it.record_end(monitor.env())).collect();
    tokio::join!(join_all(ends), detect_stalls(&monitor, stalled_after));
}

async fn detect_stalls(monitor: &ServiceMonitor, stalled_after: Duration) {
    loop {
        sleep(stalled_after / (STALL_CHECKS - 1)).await;
        for consume_loop in &*monitor.loops {
            if !consume_loop.is_idle() || !monitor.pauses.switch(&consume_loop.part).is_open() {
                consume_loop.failed_checks.store(0, Ordering::Relaxed);
                continue;
            }
            let info = monitor.transport.queue_info(&consume_loop.gauge.queue).await;
            // A failed lookup is no stall.
            let has_messages = info.is_ok_and(|info| info.is_some_and(|info| info.ready > 0));
            // A restart would not remove an obstacle, and would interrupt the other parts.
            let is_free = |health: Health| health.is_ready() && health.obstacle.is_none();
            consume_loop.note(has_messages && is_free(monitor.transport.health()));
        }
    }
}

impl LoopMonitor {
    fn new(part: &str, gauge: Gauge) -> Self {
        Self {
            part: part.to_owned(),
            gauge,
            taken: AtomicU64::new(0),
            failed_checks: AtomicU32::new(0),
        }
    }

    async fn ended(&self) -> Option<(String, Arc<Error>)> {
        let mut state = self.gauge.state.clone();
        match state.wait_for(|state| matches!(state, State::Ended(_))).await.as_deref() {
            Ok(State::Ended(Some(error))) => Some((self.part.clone(), Arc::clone(error))),
            _ => None,
        }
    }

    async fn record_end(&self, env: &Env) {
        if let Some((_, error)) = self.ended().await {
            self.gauge.counters.last_failure.set(env.timestamp(), error);
        }
    }

    /// Returns whether the loop has capacity but received nothing since the last check.
    fn is_idle(&self) -> bool {
        let counters = &self.gauge.counters;
        let has_capacity = self
            .gauge
            .capacity
            .is_some_and(|all| counters.unsettled(&counters.stats()) < counters.capacity(all));
        let received = counters.received();
        let is_quiet = self.taken.swap(received, Ordering::Relaxed) == received;
        let is_running = matches!(*self.gauge.state.borrow(), State::Running);
        has_capacity && is_quiet && is_running && counters.paused.first().is_none()
    }

    fn note(&self, is_starved: bool) {
        let before = self.failed_checks.load(Ordering::Relaxed);
        let now = if is_starved { before.saturating_add(1) } else { 0 };
        self.failed_checks.store(now, Ordering::Relaxed);
        if now == STALL_CHECKS {
            let (part, queue) = (&self.part, &*self.gauge.queue);
            tracing::error!(
                part,
                queue,
                "part is stalled: messages are waiting, but none is delivered"
            );
        }
    }

    fn mismatches(&self) -> impl Iterator<Item = Problem> {
        self.gauge.counters.tolerance.notices().into_iter().map(|what| {
            let message = format!("{} has read {what}, so values may be wrong; add a conversion, or remove `strict_versions(false)`", self.part);
            Problem::new(Severity::Notice, ProblemKind::Part, message).of_part(&self.part).about(&self.gauge.queue)
        })
    }

    fn obstacles(&self) -> impl Iterator<Item = Problem> {
        self.gauge.counters.obstacles.all().into_iter().map(|obstacle| {
            let message = format!("messages of {} wait: {}", self.part, obstacle.reason);
            let problem = Problem::new(Severity::Degraded, ProblemKind::Part, message);
            let is_of_loop = obstacle.queue.is_empty();
            let queue: &str = if is_of_loop { &self.gauge.queue } else { &obstacle.queue };
            problem.of_part(&self.part).about(queue)
        })
    }

    fn health(&self) -> PartHealth {
        let counters = &self.gauge.counters;
        let stats = counters.stats();
        let state = match (&*self.gauge.state.borrow(), counters.paused.first()) {
            (State::Ended(error), _) => PartState::Ended(error.clone()),
            (State::Held, _) => PartState::Held,
            (State::Running, Some(paused)) => PartState::Paused {
                queue: paused.queue.to_string(),
                dead_letter_queue: paused.dead_letter_queue.clone(),
                reason: paused.reason.clone(),
            },
            _ if self.failed_checks.load(Ordering::Relaxed) >= STALL_CHECKS => PartState::Stalled,
            _ => PartState::Consuming,
        };
        PartHealth {
            part: self.part.clone(),
            queue: self.gauge.queue.to_string(),
            state,
            stats,
            unsettled: counters.unsettled(&stats),
            problem: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::consumer::{Count, Counters};

    fn loops(capacity: u64) -> (LoopMonitor, watch::Sender<State>) {
        let (state, receiver) = watch::channel(State::Running);
        let counters = Arc::new(Counters::default());
        let gauge =
            Gauge { queue: "q".into(), counters, state: receiver, capacity: Some(capacity) };
        (LoopMonitor::new("worker q", gauge), state)
    }

    #[test]
    fn reports_a_stall_until_the_next_delivery() {
        let (part, _state) = loops(2);
        for check in 1..=STALL_CHECKS {
            assert!(part.is_idle());
            part.note(true);
            assert_eq!(matches!(part.health().state, PartState::Stalled), check == STALL_CHECKS);
        }
        part.gauge.counters.add(Count::Received);
        assert!(!part.is_idle(), "a message was received");
        part.note(false);
        assert!(matches!(part.health().state, PartState::Consuming));
    }

    #[test]
    fn a_busy_part_or_an_empty_queue_is_not_stalled() {
        let (part, _state) = loops(1);
        part.note(true);
        part.note(false);
        assert_eq!(part.failed_checks.load(Ordering::Relaxed), 0);
        part.gauge.counters.add(Count::Received);
        for _ in 0..2 * STALL_CHECKS {
            assert!(!part.is_idle(), "it has no capacity");
        }
        assert_eq!(part.health().unsettled, 1);
    }

    #[test]
    fn a_sequential_part_has_a_capacity_of_one() {
        let (part, _state) = loops(16);
        part.gauge.counters.set_sequential(true);
        part.gauge.counters.add(Count::Received);
        for _ in 0..2 * STALL_CHECKS {
            assert!(!part.is_idle(), "it has no capacity");
        }
        part.gauge.counters.set_sequential(false);
        assert!(part.is_idle());
    }

    #[test]
    fn an_ended_part_is_not_stalled() {
        let (part, state) = loops(1);
        state.send_replace(State::Ended(None));
        assert!(!part.is_idle());
        part.note(true);
        assert!(matches!(part.health().state, PartState::Ended(None)));
    }
}
