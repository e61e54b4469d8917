use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::future::{OptionFuture, join};
use postrider_core::{Error, ErrorKind, Exchange, Result, Topology, Transport};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    action::Clients,
    builder::{Checked, Schedule},
    client::Schedules,
    entry::{Entry, Shared, Troubles},
    instance::Instance,
    presence::FasterClocks,
    run_time::Runner,
};
use crate::{
    consumer::{
        ConsumerPlan, Counters, Defaults, Gauge, LoopControl, RunStats, Running, Settings, State,
        StopReport,
    },
    outbox::{Hold, OutboxRelay},
    store::{Store, Tenant, Use, admit, with_clock_of},
};

/// A store that takes longer does not delay the start.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits the ticks of [schedules](Schedule), and publishes them with an [`OutboxRelay`]. The parts of a service share one.
///
/// Start it in every instance of a program. None of them is a leader: all try to commit a tick, and one succeeds. If instances
/// define a schedule differently, the stored definition stays in force until the last instance that has it stops.
///
/// Prefer `ServiceBuilder::schedule`, which creates the scheduler.
#[derive(Debug, Clone)]
#[must_use = "call start"]
pub struct Scheduler {
    store: Arc<dyn Store>,
    schedules: Vec<Schedule>,
    has_run_time_schedules: bool,
    service: Option<String>,
    /// Whether another part of its service publishes the outbox.
    shares_relay: bool,
}

impl Scheduler {
    /// Creates a scheduler without schedules.
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self {
            store: Arc::clone(store),
            schedules: Vec::new(),
            has_run_time_schedules: false,
            service: None,
            shares_relay: false,
        }
    }

    /// Adds a schedule.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedules.push(schedule);
        self
    }

    /// Also commits the ticks of all schedules of the tenant that are [set at run time](Schedules::set), whichever program has
    /// set them. Default: it does not.
    pub const fn run_time_schedules(mut self) -> Self {
        self.has_run_time_schedules = true;
        self
    }

    pub(crate) fn of_service(self, name: &str) -> Self {
        Self { service: Some(name.to_owned()), ..self }
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    pub(crate) const fn share_relay(&mut self) {
        self.shares_relay = true;
    }

    fn check(&self, transport: &Arc<dyn Transport>) -> Result<Vec<Checked>> {
        let mut names = HashSet::new();
        let check = |schedule: &Schedule| {
            let checked = schedule
                .check(transport.capabilities())
                .map_err(|error| crate::io::naming_transport(error, transport.as_ref()))?;
            let Some(name) = checked.names().find(|name| !names.insert((*name).to_owned())) else {
                return Ok(checked);
            };
            let reason = format!("two schedules have the name '{name}'");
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

    /// Stores the schedules and starts to commit their ticks. Time comes from the [clock of the store](Store::clock), or else from
    /// the transport. A new schedule begins with its next tick. While the store is unavailable, the scheduler waits for it.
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
            entries.push(Entry::new(schedule));
        }
        if self.has_run_time_schedules {
            clients.queue().await?;
        }
        admit(&self.store, transport, Use::Write).await?;
        let relay = (!self.shares_relay).then(|| {
            OutboxRelay::new(&self.store)
                .resting()
                .start_after(transport, Hold::new(Duration::ZERO))
        });
        let relay = OptionFuture::from(relay).await.transpose()?;
        let (env, service) = (with_clock_of(&self.store, transport.env()), self.service);
        let counters = Arc::new(Counters::new("schedules"));
        let mut schedules = Schedules::new(&self.store, tenant.clone()).on(transport);
        schedules = service.iter().fold(schedules, |it, service| it.of_service(service));
        let shared = Arc::new(Shared {
            presence_key: tenant.item_key(&env.new_id().to_string()),
            faster_clocks: FasterClocks::default(),
            counters: Arc::clone(&counters),
            clients,
            tenant,
            service,
            env,
        });
        let (mut instance, runner) = (Instance::new(&shared, entries), Runner::new(&shared));
        let registering = async {
            instance.register().await?;
            OptionFuture::from(self.has_run_time_schedules.then(|| runner.register()))
                .await
                .transpose()
        };
        if let Ok(Err(error)) = timeout(REGISTER_TIMEOUT, registering).await
            && !error.is_retryable()
        {
            return Err(error);
        }
        let (troubles, control) =
            ([instance.troubles(), runner.troubles()], LoopControl::default());
        let LoopControl { state, stop, abort } = control.clone();
        let task = async move {
            let run_time =
                OptionFuture::from(self.has_run_time_schedules.then(|| runner.run(&stop)));
            abort.run_until_cancelled(join(instance.run(&stop), run_time)).await;
            state.send_replace(State::Ended(None));
            instance.leave().await;
        };
        let ticks = Running::spawn("schedules", counters, None, &control, task);
        Ok(RunningScheduler { ticks, relay, schedules, troubles })
    }
}

/// A running [`Scheduler`]. Dropping it stops it at once, which loses no tick.
#[derive(Debug)]
#[must_use = "dropping it stops the scheduler"]
pub struct RunningScheduler {
    ticks: Running,
    relay: Option<Running>,
    schedules: Schedules,
    troubles: [Troubles; 2],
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
        let relay = OptionFuture::from(self.relay.map(|it| it.stop_or(deadline, hurry)));
        tokio::join!(self.ticks.stop_or(deadline, hurry), relay).0
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        [&self.ticks].into_iter().chain(&self.relay).map(Running::gauge).collect()
    }

    /// Those of the program's schedules, and of the ones that were set at run time.
    pub(crate) fn troubles(&self) -> [Troubles; 2] {
        self.troubles.clone()
    }
}
