use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result, Topology, Transport, is_reserved_name};

use super::{
    asyncapi::{AsyncApi, Contract},
    background::Background,
    part::Part,
    plan::{PartPlan, ServicePlan},
    validation,
};
use crate::{
    discovery::Announcement,
    error::HandlerError,
    event_sourcing::Projection,
    outbox::OutboxRelay,
    pubsub::{EventBus, Subscription},
    rpc::RpcServer,
    saga::{RunningSagas, Sagas},
    schedule::Scheduler,
    store::Store,
    work_queue::Worker,
};

/// Default consumer timeout of RabbitMQ.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Servers, subscriptions and workers that run in one process. A service that only publishes has no parts.
///
/// Prefer `Postrider::service` to build one. `ServiceBuilder::configure` sets the options of this type.
#[must_use = "call start"]
pub struct Service {
    pub(super) name: String,
    pub(super) transport: Arc<dyn Transport>,
    /// In the order of their phases.
    pub(super) parts: Vec<Box<dyn Part>>,
    pub(super) announcements: Vec<Announcement>,
    pub(super) stores: Vec<Arc<dyn Store>>,
    #[cfg(feature = "sealed")]
    pub(super) keyring: Option<crate::sealed::Keyring>,
    contract: Contract,
    pub(super) stop_delay: Duration,
    pub(super) stop_deadline: Duration,
    pub(super) stalled_after: Duration,
    pub(super) max_catch_up: Duration,
    consumer_timeout: Duration,
    pub(super) has_operations: bool,
    #[cfg(feature = "admin")]
    pub(super) admin: Option<std::net::SocketAddr>,
}

impl Service {
    /// Creates a service without parts.
    pub fn new(name: impl Into<String>, transport: &Arc<dyn Transport>) -> Self {
        Self {
            name: name.into(),
            transport: Arc::clone(transport),
            parts: Vec::new(),
            announcements: Vec::new(),
            stores: Vec::new(),
            #[cfg(feature = "sealed")]
            keyring: None,
            contract: Contract::new(),
            stop_delay: Duration::ZERO,
            stop_deadline: Duration::from_secs(30),
            stalled_after: Duration::from_secs(60),
            max_catch_up: Duration::MAX,
            consumer_timeout: CONSUMER_TIMEOUT,
            has_operations: true,
            #[cfg(feature = "admin")]
            admin: None,
        }
    }

    /// Adds a subscription, named `subscription {name}`.
    pub fn subscription(self, bus: &EventBus, subscription: Subscription) -> Self {
        self.add((bus.clone(), subscription))
    }

    /// Adds a worker, named `worker {queue}`.
    pub fn worker(self, worker: Worker) -> Self {
        self.add(worker)
    }

    /// Adds an RPC server, named `rpc {service}`.
    pub fn rpc(self, server: RpcServer) -> Self {
        self.add(server)
    }

    /// Adds a relay of an outbox, named `outbox`.
    pub fn outbox(self, relay: OutboxRelay) -> Self {
        self.add(relay)
    }

    /// Adds schedules, named `scheduler`. They start after the workers, subscriptions and sagas. A schedule that fails is
    /// a problem of the service, which stays ready.
    pub fn scheduler(self, scheduler: Scheduler) -> Self {
        let scheduler = scheduler.of_service(&self.name);
        self.add(scheduler)
    }

    /// Adds a projection of events, named `projection {name}`.
    pub fn projection(self, projection: Projection) -> Self {
        let projection = projection.of_service(&self.name);
        self.add(projection)
    }

    /// Sets how long the start waits for a new [version](crate::event_sourcing::ViewRow::VERSION) of a projection to catch up.
    /// Default: no limit.
    ///
    /// It waits only while another version runs and answers the queries. During the wait, the service is live but not ready, and
    /// takes no messages. After the limit it starts, and its lists wait for the projection or time out.
    pub const fn max_catch_up(mut self, limit: Duration) -> Self {
        self.max_catch_up = limit;
        self
    }

    /// Adds sagas, named `sagas`. They start after the parts that handle messages. Handlers reach them through
    /// [`Sagas::handle`].
    pub fn with_sagas(self, sagas: Sagas) -> Self {
        self.add(sagas)
    }

    /// Adds sagas that run already, named `sagas`. The service reports their health and [stops](RunningSagas::stop) them.
    ///
    /// Prefer [`with_sagas`](Self::with_sagas). These sagas can publish events before the service has declared its
    /// subscriptions. Only a [backlog in their outbox](Sagas::outbox_grace) waits for it.
    pub fn sagas(self, sagas: &RunningSagas) -> Self {
        self.add((sagas.clone(), sagas.hold_outbox()))
    }

    /// Adds other code that runs as long as the service, for example an HTTP server.
    ///
    /// `run` receives a future that completes when the service stops, after its [delay](Self::stop_delay). The future that it
    /// returns may then run until half of the [stop deadline](Self::stop_deadline). The service answers its calls, and runs the
    /// tasks that it awaits, until it ends. If it ends earlier than the service, the service is no longer live.
    pub fn background<F>(
        self,
        name: impl Into<String>,
        run: impl FnOnce(BoxFuture<'static, ()>) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.add(Background::new(name.into(), run))
    }

    /// Adds a store that handlers use. The first one is also the default [store of workers](Worker::store). The service is not ready while it is unavailable or refuses changes, and
    /// reports messages that stay in its outbox. The stores of sagas, relays, projections and idempotent handlers are
    /// added with their parts.
    ///
    /// The check writes one item every 4 seconds, so do not add a store that is meant to be read-only.
    ///
    /// That item has the kind `postrider.probe`. The service becomes unready within 15 seconds in each of these cases:
    ///
    /// - The check fails twice in a row.
    /// - The check takes more than 8 seconds.
    /// - Any other write has failed on a full disk in the last 15 seconds.
    pub fn store(mut self, store: &Arc<dyn Store>) -> Self {
        self.parts.iter_mut().for_each(|part| part.set_default_store(store));
        self.stores.push(Arc::clone(store));
        self
    }

    /// Reports root keys that cannot be read, or that do not open the keys of the subjects, as a problem. The service is not ready
    /// while the store of the subjects is unavailable. Requires the feature `sealed`.
    ///
    /// An instance that was started with a wrong key file notices that at once. The others check 8 subjects a second for missing
    /// root keys, whereas `postrider keys status --keys` checks all.
    ///
    /// The check of a separate store for keys only reads, and its problems have the subject `subjects`.
    #[cfg(feature = "sealed")]
    pub fn keyring(mut self, keyring: &crate::sealed::Keyring) -> Self {
        self.keyring = Some(keyring.clone());
        self
    }

    /// Announces the service for discovery, from the start of all parts until shutdown.
    ///
    /// The health is unhealthy if a part has ended or is stalled, or a store is unavailable. It is degraded if a part is
    /// paused or waits for its first rules, a resource is missing, or a projection, saga, schedule or outbox makes no progress.
    /// Changes are announced within a second. Call this repeatedly to announce several names.
    ///
    /// It is also degraded while a kept command holds up its entity, or work waits for an absent tenant. A backlog does not change
    /// the announcement, because all instances share their queues.
    pub fn announce(mut self, announcement: Announcement) -> Self {
        self.announcements.push(announcement);
        self
    }

    /// Sets what the service sends, and the schemas of its messages, for its [AsyncAPI document](Self::asyncapi).
    /// Default: an empty contract.
    pub fn contract(mut self, contract: Contract) -> Self {
        self.contract = contract;
        self
    }

    pub(super) fn add(mut self, mut part: impl Part + 'static) -> Self {
        if let Some(store) = self.stores.first() {
            part.set_default_store(store);
        }
        let index = self.parts.partition_point(|earlier| earlier.phase() <= part.phase());
        self.parts.insert(index, Box::new(part));
        self
    }

    /// Sets the deadline of all parts for finishing their messages on shutdown. It should exceed the handler timeouts.
    /// Default: 30 seconds.
    pub const fn stop_deadline(mut self, deadline: Duration) -> Self {
        self.stop_deadline = deadline;
        self
    }

    /// Sets how long a service that stops still accepts HTTP requests and calls, although it is unready and takes no new tasks
    /// or events. A load balancer needs some seconds to notice the stop, as in Kubernetes.
    ///
    /// The [deadline](Self::stop_deadline) counts from the end of this delay. A second signal ends both. Default: zero.
    /// The delay is at least a second if an instance was [announced](Self::announce) on the connection of the service.
    pub const fn stop_delay(mut self, delay: Duration) -> Self {
        self.stop_delay = delay;
        self
    }

    /// Sets the time after which a part counts as stalled if it receives nothing although messages are waiting.
    /// Default: 60 seconds.
    ///
    /// Stream receivers, aggregators and ordered subscriptions never count as stalled, because some of their instances are normally
    /// idle. If a router's queue is `declared_elsewhere`, do not give the queue a single active consumer. Idle instances would
    /// count as stalled.
    pub const fn stalled_after(mut self, limit: Duration) -> Self {
        self.stalled_after = limit;
        self
    }

    /// Sets the consumer timeout that the broker is configured with. Parts that may hold messages longer are rejected.
    /// Default: 30 minutes, as in RabbitMQ.
    pub const fn consumer_timeout(mut self, limit: Duration) -> Self {
        self.consumer_timeout = limit;
        self
    }

    /// Sets whether the [tools of operators](crate::operations) can see the service and pause its parts, through the broker.
    /// Without the permissions for that, the service starts anyway and logs `feature disabled`. Default: true.
    pub const fn operations(mut self, is_enabled: bool) -> Self {
        self.has_operations = is_enabled;
        self
    }

    /// Serves `/health`, `/ready`, `/snapshot`, `/metrics`, `/plan` and `/asyncapi` over HTTP at this address while the
    /// service runs. With port 0, [`admin_address`](super::RunningService::admin_address) returns the chosen port. There is no
    /// authentication, so only your orchestrator should reach it. Default: none.
    ///
    /// `/metrics` contains the metrics of the whole program, if it has not installed a recorder of the crate `metrics`.
    ///
    /// Each connection serves one request, which must arrive within 2 seconds.
    #[cfg(feature = "admin")]
    pub const fn admin(mut self, address: std::net::SocketAddr) -> Self {
        self.admin = Some(address);
        self
    }

    /// Returns what the service will declare and consume, without I/O.
    ///
    /// # Errors
    ///
    /// The errors that [`start`](Self::start) returns before anything is declared.
    pub fn plan(&self) -> Result<ServicePlan> {
        let invalid = |why: String| {
            let error = Error::new(ErrorKind::Invalid, "start", why);
            Err(error.with_context("service", self.name.clone()))
        };
        if self.stalled_after.is_zero() {
            return invalid("`stalled_after` must not be zero".to_owned());
        }
        let mut parts = Vec::with_capacity(self.parts.len());
        for part in &self.parts {
            let name = part.name();
            let plan = part.plan(&self.transport);
            let plan = plan
                .and_then(|plan| check(&plan.topology).map(|()| plan))
                .map_err(|error| failed(&self.name, &name, error))?;
            parts.push((name, plan));
        }
        for announcement in &self.announcements {
            let name = announcement_name(announcement);
            let plan = announcement.plan(&self.transport);
            let plan = plan.map_err(|error| failed(&self.name, &name, error))?;
            parts.push((name, plan));
        }
        if let Some(why) = validation::find_problem(&parts, self.consumer_timeout) {
            return invalid(why);
        }
        let parts = parts.into_iter().map(|(name, plan)| PartPlan::new(name, plan));
        let (service, stop_deadline) = (self.name.clone(), self.stop_deadline);
        Ok(ServicePlan { service, stop_deadline, parts: parts.collect() })
    }

    /// Returns a document of AsyncAPI 3.0, without I/O. It has what the service handles, what its
    /// [contract](Self::contract) announces, and what has been sent on its connection.
    ///
    /// # Errors
    ///
    /// Those of [`plan`](Self::plan).
    pub fn asyncapi(&self) -> Result<serde_json::Value> {
        let plan = self.plan()?;
        Ok(self.describe(&plan).planned(plan))
    }

    pub(super) fn describe(&self, plan: &ServicePlan) -> AsyncApi {
        AsyncApi::new(self.contract.clone(), plan.topology(), &self.transport)
    }
}

/// Patterns adopt the broker's own exchanges.
fn check(topology: &Topology) -> Result<()> {
    let mut declared = topology.clone();
    declared.exchanges.retain(|it| !is_reserved_name(&it.name));
    declared.check()
}

pub(super) fn announcement_name(announcement: &Announcement) -> String {
    format!("announcement {}", announcement.service_name())
}

pub(super) fn failed(service: &str, part: &str, error: Error) -> Error {
    error.with_context("service", service.to_owned()).with_context("part", part.to_owned())
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service")
            .field("name", &self.name)
            .field("parts", &self.parts.iter().map(|part| part.name()).collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}
