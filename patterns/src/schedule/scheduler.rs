use std::{collections::HashSet, sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Exchange, Result, Topology, Transport};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    action::Clients,
    builder::{Checked, Schedule},
    client::Schedules,
    entry::{Entry, Shared, Trouble},
    instance::Instance,
    record::Record,
};
use crate::{
    consumer::{
        ConsumerPlan, Counters, Defaults, Gauge, LoopControl, RunStats, Running, Settings, State,
        StopReport,
    },
    outbox::{Hold, OutboxRelay},
    store::{Identity, Membership, Offer, Store, Tenant, Work},
};

/// A store that takes longer does not delay the start.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits the ticks of [schedules](Schedule), and publishes them with an [`OutboxRelay`] of its own.
///
/// Start it in every instance of a program. None of them is a leader: all try to commit a tick, and one succeeds. If instances
/// define a schedule differently, the stored definition stays in force until the last instance that has it stops.
#[derive(Debug, Clone)]
#[must_use = "call start"]
pub struct Scheduler {
    store: Arc<dyn Store>,
    schedules: Vec<Schedule>,
}

impl Scheduler {
    /// Creates a scheduler without schedules.
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store), schedules: Vec::new() }
    }

    /// Adds a schedule.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedules.push(schedule);
        self
    }

    fn check(&self, transport: &Arc<dyn Transport>) -> Result<Vec<Checked>> {
        let mut names = HashSet::new();
        let check = |schedule: &Schedule| {
            let checked = schedule
                .check(transport.capabilities())
                .map_err(|error| crate::io::naming_transport(error, transport.as_ref()))?;
            if names.insert(checked.name.clone()) {
                return Ok(checked);
            }
            let reason = format!("two schedules have the name '{}'", checked.name);
            Err(Error::new(ErrorKind::Invalid, "start", reason))
        };
        self.schedules.iter().map(check).collect()
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let mut topology = Topology::new();
        if self.check(transport)?.iter().any(|schedule| schedule.action.publishes_events()) {
            let exchange = Defaults::of(transport).naming.event_exchange();
            topology = topology.exchange(Exchange::topic(exchange));
        }
        let plan = ConsumerPlan::new(topology, Vec::new(), Settings::default());
        Ok(plan.using([Arc::clone(&self.store)]))
    }

    /// Stores the schedules and starts to commit their ticks. Time comes from the [`Env`](postrider_core::Env) of the
    /// transport. A new schedule begins with its next tick. While the store is unavailable, the scheduler waits for it.
    ///
    /// Not cancellation safe: if the future is dropped, the schedules may be stored, and count as defined for a minute.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] for a wrong name, expression, time zone, interval or policy, for two schedules with the
    ///   same name, and for sagas that do not run or lack the function
    /// - [`ErrorKind::Unsupported`] if the broker does not support the options of a task
    /// - the errors of [`EventBus::new`](crate::EventBus::new) and [`Transport::publisher`], and lasting errors of the store
    pub async fn start(self, transport: &Arc<dyn Transport>) -> Result<RunningScheduler> {
        let (clients, tenant) = (Clients::new(transport, &self.store), Tenant::of(transport));
        let mut entries = Vec::new();
        for schedule in self.check(transport)? {
            let started = schedule.action.start(&clients).await;
            started.map_err(|error| error.with_context("schedule", schedule.name.clone()))?;
            entries.push(Entry::new(schedule, &tenant));
        }
        let names = entries.iter().map(|entry| entry.schedule.name.clone());
        let offer = Offer::new(Work::Schedules(Record::merge), names);
        let membership = Membership::join(&self.store, Identity::of(&**transport), offer).await;
        let relay = OutboxRelay::new(&self.store).resting();
        let relay = relay.start_after(transport, Hold::new(Duration::ZERO)).await?;
        let (env, counters) = (transport.env().clone(), Arc::new(Counters::new("schedules")));
        let schedules = Schedules::new(&self.store, tenant.clone()).with_env(&env);
        let shared = Shared { clients, tenant, env, counters: Arc::clone(&counters) };
        let mut instance = Instance::new(shared, entries);
        if let Ok(Err(error)) = timeout(REGISTER_TIMEOUT, instance.register()).await
            && !error.is_retryable()
        {
            return Err(error);
        }
        let (troubles, control) = (instance.troubles(), LoopControl::default());
        let LoopControl { state, stop, abort } = control.clone();
        let task = async move {
            abort.run_until_cancelled(instance.run(&stop)).await;
            state.send_replace(State::Ended(None));
            instance.leave().await;
        };
        let ticks = Running::spawn("schedules", counters, None, &control, task);
        Ok(RunningScheduler { ticks, relay, membership, schedules, troubles })
    }
}

/// A running [`Scheduler`]. Dropping it stops it at once, which loses no tick.
#[derive(Debug)]
#[must_use = "dropping it stops the scheduler"]
pub struct RunningScheduler {
    ticks: Running,
    relay: Running,
    membership: Membership,
    schedules: Schedules,
    troubles: watch::Receiver<Vec<(String, Trouble)>>,
}

impl RunningScheduler {
    /// The client that lists and controls the schedules of this tenant.
    #[must_use]
    pub const fn schedules(&self) -> &Schedules {
        &self.schedules
    }

    /// Returns what this instance has done. It counts committed runs as `acked`, failed attempts as `retried`, and skips
    /// as `ignored`. Ticks that were missed together are one skip.
    #[must_use]
    pub fn stats(&self) -> RunStats {
        self.ticks.stats()
    }

    /// Finishes the commits and messages in progress, at most until `deadline`. Other messages stay in the outbox for the
    /// next relay. If the future is dropped, the scheduler stops at once.
    pub async fn stop(self, deadline: Duration) -> StopReport {
        self.stop_or(deadline, &CancellationToken::new()).await
    }

    pub(crate) async fn stop_or(self, deadline: Duration, hurry: &CancellationToken) -> StopReport {
        let (ticks, relay) =
            (self.ticks.stop_or(deadline, hurry), self.relay.stop_or(deadline, hurry));
        let report = tokio::join!(ticks, relay).0;
        hurry.run_until_cancelled(self.membership.leave()).await;
        report
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        vec![self.ticks.gauge(), self.relay.gauge()]
    }

    pub(crate) fn troubles(&self) -> watch::Receiver<Vec<(String, Trouble)>> {
        self.troubles.clone()
    }
}
