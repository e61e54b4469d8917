//! Collects the parts of a [`Service`].

mod entities;
mod handlers;
mod sagas;
#[cfg(any(feature = "sqlx09-postgres", feature = "sqlx09-sqlite"))]
mod tables;

use std::{collections::BTreeMap, fmt};

pub use self::entities::{EntityCommand, EntityHandler};
#[cfg(any(feature = "sqlx09-postgres", feature = "sqlx09-sqlite"))]
pub use self::tables::{SqlDatabase, SqlProjection};
use super::{Postrider, client::no_store};
use crate::{
    Error, OutboxRelay, Result, RpcServer, RunningService, Sagas, Schedule, Scheduler, Service,
    Subscription, Worker,
    saga::steps::StepSaga,
    service::{IdleReport, ServiceReport},
};

/// Builds a [`Service`] from [handlers](super::Handler) that share the state `S`.
///
/// Each handler joins the worker, subscription or server of its message. The methods with these names change their options.
/// If the client has a store, workers and servers use it, and the service relays its outbox.
///
/// # Example
///
/// ```
/// use postrider::prelude::*;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Task)]
/// #[task("resize")]
/// struct Resize { photo: String }
///
/// async fn resize(task: Resize, context: Context) -> anyhow::Result<()> {
///     Ok(println!("{} at attempt {}", task.photo, context.attempt()))
/// }
///
/// fn photos(post: &Postrider) -> ServiceBuilder {
///     post.service("photos")
///         .task(resize)
///         .worker(Resize::QUEUE, |worker| worker.concurrency(2))
///         .configure(|service| service.stop_deadline(Duration::from_secs(60)))
/// }
/// ```
#[must_use = "call start or run_until_signal"]
pub struct ServiceBuilder<S = ()> {
    state: S,
    parts: Parts,
}

#[derive(Debug)]
struct Parts {
    name: String,
    post: Postrider,
    service: Service,
    workers: BTreeMap<String, Worker>,
    subscriptions: BTreeMap<String, Subscription>,
    servers: BTreeMap<Server, RpcServer>,
    /// `None` without a store, like the relay.
    sagas: Option<Sagas>,
    saga_names: Vec<String>,
    has_sagas: bool,
    relay: Option<OutboxRelay>,
    schedules: Vec<Schedule>,
    has_run_time_schedules: bool,
    /// That of the first part that could not be added.
    error: Option<Error>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Server {
    Calls(String),
    Commands,
    Queries,
}

impl Postrider {
    /// Begins a service. All processes that use this name share its events and commands. It must not contain a dot.
    pub fn service(&self, name: impl Into<String>) -> ServiceBuilder {
        let (name, store) = (name.into(), self.store().ok());
        let service = store.into_iter().fold(Service::new(&name, self.transport()), Service::store);
        #[cfg(feature = "sealed")]
        let service = self.keyring().into_iter().fold(service, Service::keyring);
        let sagas = store.map(|store| Sagas::new(self.transport(), store));
        #[cfg(feature = "sealed")]
        let sagas = sagas.map(|sagas| self.keyring().into_iter().fold(sagas, Sagas::keyring));
        let parts = Parts {
            service,
            name,
            post: self.clone(),
            workers: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            servers: BTreeMap::new(),
            sagas,
            saga_names: Vec::new(),
            has_sagas: false,
            relay: store.map(|store| OutboxRelay::new(store).resting()),
            schedules: Vec::new(),
            has_run_time_schedules: false,
            error: None,
        };
        ServiceBuilder { state: (), parts }
    }
}

impl<S> ServiceBuilder<S> {
    /// Sets the [`State`](super::State) of the handlers that are added after this call. Each message gets a clone.
    pub fn state<T: Clone + Send + Sync + 'static>(self, state: T) -> ServiceBuilder<T> {
        ServiceBuilder { state, parts: self.parts }
    }

    /// Changes the worker of a queue, such as `Resize::QUEUE`.
    pub fn worker(mut self, queue: &str, change: impl FnOnce(Worker) -> Worker) -> Self {
        update(&mut self.parts.workers, queue.to_owned(), || Worker::new(queue), change);
        self
    }

    /// Changes a durable subscription of this service. That of [`event`](Self::event) has the name `events`.
    pub fn subscription(
        mut self,
        name: &str,
        change: impl FnOnce(Subscription) -> Subscription,
    ) -> Self {
        let new = || Subscription::durable(&self.parts.name, name);
        update(&mut self.parts.subscriptions, name.to_owned(), new, change);
        self
    }

    /// Makes `name` an [ephemeral](Subscription::ephemeral) subscription, and adds no handler. Call it before
    /// [`event_in`](Self::event_in).
    ///
    /// # Panics
    ///
    /// If the subscription has handlers or options already.
    #[track_caller]
    pub fn ephemeral(mut self, name: &str) -> Self {
        let earlier =
            self.parts.subscriptions.insert(name.to_owned(), Subscription::ephemeral(name));
        assert!(earlier.is_none(), "call `ephemeral` before the handlers and options of '{name}'");
        self
    }

    /// Changes the server that answers the calls to `service`.
    pub fn server(self, service: &str, change: impl FnOnce(RpcServer) -> RpcServer) -> Self {
        self.any_server(Server::Calls(service.to_owned()), change)
    }

    /// Changes the server of commands.
    pub fn command_server(self, change: impl FnOnce(RpcServer) -> RpcServer) -> Self {
        self.any_server(Server::Commands, change)
    }

    /// Changes the server of queries.
    pub fn query_server(self, change: impl FnOnce(RpcServer) -> RpcServer) -> Self {
        self.any_server(Server::Queries, change)
    }

    fn any_server(mut self, key: Server, change: impl FnOnce(RpcServer) -> RpcServer) -> Self {
        let Parts { name, post, servers, .. } = &mut self.parts;
        let durable = |server| post.store().into_iter().fold(server, RpcServer::idempotent_with);
        let new = match &key {
            Server::Calls(service) => durable(RpcServer::new(service)),
            Server::Commands => durable(RpcServer::commands(&*name)),
            Server::Queries => RpcServer::queries(&*name),
        };
        update(servers, key, || new, change);
        self
    }

    /// Changes the options of the sagas. They need a store.
    pub fn sagas(mut self, change: impl FnOnce(Sagas) -> Sagas) -> Self {
        (self.parts.sagas, self.parts.has_sagas) = (self.parts.sagas.map(change), true);
        self
    }

    /// Returns the sagas, to [verify](Sagas::verify) them or to [schedule](Schedule::start_saga) one.
    ///
    /// # Errors
    ///
    /// As [`Postrider::store`].
    pub fn saga_functions(&self) -> Result<&Sagas> {
        self.parts.sagas.as_ref().ok_or_else(no_store)
    }

    /// Changes the relay of the outbox, which runs if the client has a store.
    pub fn outbox(mut self, change: impl FnOnce(OutboxRelay) -> OutboxRelay) -> Self {
        self.parts.relay = self.parts.relay.map(change);
        self
    }

    /// Leaves the outbox to another service of the store. Sagas and schedules still relay it.
    pub fn without_outbox(mut self) -> Self {
        self.parts.relay = None;
        self
    }

    /// Adds a schedule. It needs a store.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.parts.schedules.push(schedule);
        self
    }

    /// Commits the ticks of the schedules that any program of the tenant has [set](Postrider::set_schedule). It needs a store.
    pub const fn run_time_schedules(mut self) -> Self {
        self.parts.has_run_time_schedules = true;
        self
    }

    /// Changes the options of the service, or adds other parts, such as a router.
    pub fn configure(mut self, change: impl FnOnce(Service) -> Service) -> Self {
        self.parts.service = change(self.parts.service);
        self
    }

    /// Returns the service without starting it, for its [plan](Service::plan) or its AsyncAPI document. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`Postrider::store`] if it has sagas, schedules, entities or rows, and as [`Postrider::event_bus`] if it has subscriptions.
    pub async fn build(self) -> Result<Service> {
        self.parts.build().await
    }

    /// Starts the service, which runs until the result is stopped or dropped. Not cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`build`](Self::build) and [`Service::start`].
    pub async fn start(self) -> Result<RunningService> {
        self.build().await?.start().await
    }

    /// Starts the service, and [stops](RunningService::stop) it gracefully at Ctrl-C or SIGTERM, also during the start. Not
    /// cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`build`](Self::build) and [`Service::run_until_signal`].
    pub async fn run_until_signal(self) -> Result<ServiceReport> {
        Service::build_and_run_until_signal(self.build()).await
    }

    /// Starts the service, [runs all work that is due](Service::run_until_idle), and stops it. For tests on your own database. Not
    /// cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`build`](Self::build) and [`Service::run_until_idle`]. The failures of handlers are in the report.
    #[doc(alias = "drain", alias = "burst")]
    pub async fn run_until_idle(self) -> Result<IdleReport> {
        self.build().await?.run_until_idle().await
    }

    /// As [`run_until_idle`](Self::run_until_idle), and also stops gracefully at Ctrl-C or SIGTERM. For a worker that should exit when
    /// its queues are empty.
    ///
    /// # Errors
    ///
    /// As [`build`](Self::build) and [`Service::run_until_idle_or_signal`].
    pub async fn run_until_idle_or_signal(self) -> Result<IdleReport> {
        self.build().await?.run_until_idle_or_signal().await
    }
}

impl Parts {
    async fn build(self) -> Result<Service> {
        self.error.map_or(Ok(()), Err)?;
        let Self { post, mut service, .. } = self;
        let events = self.subscriptions.get(sagas::AWAITED);
        let sagas = self.sagas.map(|it| events.into_iter().fold(it, Sagas::events_from));
        service = self.workers.into_values().fold(service, Service::worker);
        service = self.servers.into_values().fold(service, Service::rpc);
        for subscription in self.subscriptions.into_values() {
            service = service.subscription(post.event_bus().await?, subscription);
        }
        if !self.schedules.is_empty() || self.has_run_time_schedules {
            let store = post.store().map_err(|error| error.with_context("part", "scheduler"))?;
            let mut scheduler =
                self.schedules.into_iter().fold(Scheduler::new(store), Scheduler::schedule);
            if self.has_run_time_schedules {
                scheduler = scheduler.run_time_schedules();
            }
            service = service.scheduler(scheduler);
        }
        if self.has_sagas {
            let sagas = sagas.ok_or_else(|| no_store().with_context("part", "sagas"))?;
            let names = self.saga_names.into_iter().chain([StepSaga::NAME.to_owned()]);
            post.add_sagas(names, &sagas.handle());
            service = service.with_sagas(sagas);
        }
        Ok(self.relay.into_iter().fold(service, Service::outbox))
    }
}

fn update<K: Ord, T>(
    parts: &mut BTreeMap<K, T>,
    key: K,
    new: impl FnOnce() -> T,
    change: impl FnOnce(T) -> T,
) {
    let part = parts.remove(&key).unwrap_or_else(new);
    parts.insert(key, change(part));
}

impl<S> fmt::Debug for ServiceBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServiceBuilder").field(&self.parts).finish()
    }
}
