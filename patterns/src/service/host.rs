use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result, Topology, Transport, is_reserved_name};
use tokio_util::sync::CancellationToken;

#[cfg(feature = "admin")]
use super::admin;
use super::{
    asyncapi::{AsyncApi, Contract},
    background::Background,
    health::{self, ServiceMonitor},
    inventory::Inventory,
    part::{Part, RunningPart},
    plan::{PartPlan, ServicePlan},
    remote::{Agent, Pauses},
    running::{RunningService, stop_all},
    sampling::Sampler,
    validation,
};
use crate::{
    consumer::Defaults,
    discovery::Announcement,
    error::HandlerError,
    event_sourcing::Projection,
    outbox::OutboxRelay,
    pubsub::{EventBus, Subscription},
    routing::{Aggregator, Router, Splitter},
    rpc::RpcServer,
    saga::{RunningSagas, Sagas},
    schedule::Scheduler,
    store::Store,
    streaming::StreamReceiver,
    work_queue::Worker,
};

/// Default consumer timeout of RabbitMQ.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Servers, subscriptions and workers that run in one process. A service that only publishes has no parts.
#[must_use = "call start"]
pub struct Service {
    name: String,
    transport: Arc<dyn Transport>,
    /// In the order of their phases.
    parts: Vec<Box<dyn Part>>,
    announcements: Vec<Announcement>,
    stores: Vec<Arc<dyn Store>>,
    contract: Contract,
    stop_deadline: Duration,
    stalled_after: Duration,
    consumer_timeout: Duration,
    has_operations: bool,
    #[cfg(feature = "admin")]
    admin: Option<std::net::SocketAddr>,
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
            contract: Contract::new(),
            stop_deadline: Duration::from_secs(30),
            stalled_after: Duration::from_secs(60),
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

    /// Adds a router, named `router {queues}`.
    pub fn router(self, router: Router) -> Self {
        self.add(router)
    }

    /// Adds a splitter, named `splitter {queues}`.
    pub fn splitter(self, splitter: Splitter) -> Self {
        self.add(splitter)
    }

    /// Adds an aggregator, named `aggregator {queues}`.
    pub fn aggregator(self, aggregator: Aggregator) -> Self {
        self.add(aggregator)
    }

    /// Adds a stream receiver, named `streams {queue}`.
    pub fn receiver(self, receiver: StreamReceiver) -> Self {
        self.add(receiver)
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
        self.add(projection)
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
    /// `run` receives a future that completes when the service stops. The future that it returns may then run until
    /// half of the [stop deadline](Self::stop_deadline), and the other parts continue until it ends. If it ends earlier than the service, the service is no longer live.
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
    pub fn store(mut self, store: &Arc<dyn Store>) -> Self {
        self.parts.iter_mut().for_each(|part| part.set_default_store(store));
        self.stores.push(Arc::clone(store));
        self
    }

    /// Announces the service for discovery, from the start of all parts until shutdown.
    ///
    /// The health is unhealthy if a part has ended or is stalled, or a store is unavailable. It is degraded if a part is
    /// paused or waits for its first rules, a resource is missing, or a projection, saga or outbox makes no progress.
    /// Changes are announced within a second. Call this repeatedly to announce several names.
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

    fn add(mut self, mut part: impl Part + 'static) -> Self {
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

    /// Sets the time after which a part counts as stalled if it receives nothing although messages are waiting.
    /// Default: 60 seconds.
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
    /// service runs. With port 0, [`RunningService::admin_address`] returns the chosen port. There is no authentication,
    /// so only your orchestrator should reach it. Default: none.
    ///
    /// `/metrics` contains the metrics of the whole program, if it has not installed a recorder of the crate `metrics`.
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

    fn describe(&self, plan: &ServicePlan) -> AsyncApi {
        AsyncApi::new(self.contract.clone(), plan.topology(), &self.transport)
    }

    /// Declares the durable subscriptions, so that they miss no event of another part. Then starts all parts in order, and
    /// sagas, outbox relays and background parts last. If one fails, the others are stopped.
    ///
    /// Not cancellation safe: if the future is dropped, started parts stop, and declared queues remain.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`], before anything is declared, for: two parts with the same name, the same queue or
    ///   conflicting declarations; a prefetch below the concurrency; a part that may hold messages longer than the
    ///   consumer timeout.
    /// - [`ErrorKind::Unavailable`] if the admin address cannot be bound.
    /// - Errors of the parts, with the name of the part.
    pub async fn start(mut self) -> Result<RunningService> {
        self.transport = Defaults::sharing_a_queue(&self.transport);
        let plan = self.plan()?;
        for part in &plan.parts {
            if part.handler_timeout.is_some_and(|timeout| timeout > self.stop_deadline) {
                tracing::warn!(
                    part = part.part,
                    "the stop deadline is shorter than the handler timeout; unfinished messages will be \
                     requeued"
                );
            }
        }
        let asyncapi = self.describe(&plan);
        // Bound before anything is declared, because the port may be in use.
        #[cfg(feature = "admin")]
        let listener = match self.admin {
            Some(address) => Some(admin::Listener::bind(address, &plan, &self.transport).await?),
            None => None,
        };
        let refusals = self.parts.iter().map(|part| (part.name(), part.pause_refusal()));
        let pauses = Pauses::new(&self.name, refusals);
        let agent =
            if self.has_operations { Agent::start(&self.transport, &pauses).await } else { None };
        let Self {
            name,
            transport,
            parts,
            announcements,
            stores,
            stop_deadline,
            stalled_after,
            ..
        } = self;
        let declarations: Vec<_> = parts.iter().map(|part| part.declare()).collect();
        for (declaration, plan) in declarations.into_iter().zip(&plan.parts) {
            declaration.await.map_err(|error| failed(&name, &plan.part, error))?;
        }
        let mut running_parts = Vec::with_capacity(plan.parts.len());
        for (part, plan) in parts.into_iter().zip(plan.parts) {
            let (phase, stores) =
                (part.phase(), part.plan(&transport).map(|plan| plan.stores).unwrap_or_default());
            match pauses.switch(&plan.part).during(part.start(Arc::clone(&transport))).await {
                Ok(started) => running_parts.push(RunningPart { phase, plan, stores, started }),
                Err(error) => {
                    stop_all(running_parts, stop_deadline, &CancellationToken::new()).await;
                    return Err(failed(&name, &plan.part, error));
                }
            }
        }
        let mut sampler = Sampler::new(&transport);
        let inventory = Inventory::new(&name, &transport, &running_parts, &stores, &mut sampler);
        let monitor = ServiceMonitor::new(&name, &transport, inventory).with_pauses(pauses);
        let watching = health::watch(monitor.clone(), stalled_after);
        let watcher = tokio::spawn(async move {
            tokio::join!(watching, sampler.run());
        });
        let mut running =
            RunningService::new(running_parts, stop_deadline, monitor, watcher, asyncapi);
        for announcement in announcements {
            let part = announcement_name(&announcement);
            match announcement.start(&transport).await {
                Ok(announcer) => running.announced(announcer),
                Err(error) => {
                    running.stop().await;
                    return Err(failed(&name, &part, error));
                }
            }
        }
        if let Some(agent) = agent {
            running.reachable(agent).await;
        }
        tracing::info!(service = name, broker = transport.url(), "service started");
        #[cfg(feature = "admin")]
        let running = match listener {
            Some(listener) => running.with_admin(listener),
            None => running,
        };
        Ok(running)
    }
}

/// Patterns adopt the broker's own exchanges.
fn check(topology: &Topology) -> Result<()> {
    let mut declared = topology.clone();
    declared.exchanges.retain(|it| !is_reserved_name(&it.name));
    declared.check()
}

fn announcement_name(announcement: &Announcement) -> String {
    format!("announcement {}", announcement.service_name())
}

fn failed(service: &str, part: &str, error: Error) -> Error {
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
