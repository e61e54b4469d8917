//! The queue of a service limits its own length, because a limit in the server would not slow down
//! clients. Requests to all servers and cancellations are routed by an exchange, so that clients
//! need no list of servers.

mod active_calls;
mod completion;
mod method;
mod processor;
mod reply_publisher;
mod request_mark;
mod silent_callers;
mod stream_sender;
mod withdraw;

use std::{fmt, future::ready, sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt, stream};
use postrider_core::{
    Address, Binding, Consumer, ConsumerOptions, Error, ErrorKind, Escaped, Exchange, Overflow,
    PublisherOptions, QueueKind, Result, Topology, Transport,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::sync::CancellationToken;

pub use self::completion::Completion;
use self::{
    active_calls::ActiveCalls, method::Method, processor::Processor,
    reply_publisher::ReplyPublisher,
};
use super::{
    Request, bus::Bus, check_limits, control::Instance, owners::Owners, unconfirmed,
    withdraw::Withdraw,
};
use crate::{
    background::spawn_until,
    consumer::{
        ConsumerPlan, Context, Counters, DeadLetterWriter, FailedRequests, Middleware,
        MiddlewareStack, RequestQueue, Runner, Running, Settings, request_queue,
    },
    error::HandlerError,
    idempotency::{
        DurableIdempotencyStore, IdempotencyStore, InMemoryIdempotencyStore, Reaches, of_tenant,
    },
    io::{Need, if_permitted, keep_bound},
    message::{Naming, Route, RouteKind, check_name_part, dead_letter_topology},
    middleware::Defaults,
    store::{Store, Tenant},
    version::{Accepts, HandlerTable, Versions},
};

const CONTROL_PREFETCH: u16 = 1_000;

/// Commands for other entities can pass this many that wait for a busy one. More would leave other instances without work.
const ENTITY_PREFETCH: u16 = 256;

pub(crate) const MAX_WAITING: u64 = 10_000;

/// Handles requests to a service. Several servers share the requests of their service.
///
/// A handler's error is returned to the caller with its class, code and message. The message of an
/// [`Internal`](crate::ErrorClass::Internal) error, of a panic or of an [outage](HandlerError::is_outage) is only
/// logged, unless [`expose_details`](Self::expose_details) is set. A request without a reply address waits for the end of an
/// outage, because no caller can repeat it.
///
/// A request is acknowledged after the broker has stored its reply. If that fails, or the outcome
/// is unknown, the request is handled again. A reply to a caller that is gone is dropped and
/// counted in [`RunStats::replies_dropped`](crate::RunStats::replies_dropped). A request that
/// cannot be decoded is answered with an error and dead-lettered.
///
/// Cancelled and expired requests are not handled. A running handler is notified by
/// [`Context::cancellation`], and not aborted.
///
/// Prefer `ServiceBuilder::method`, which creates the server. `ServiceBuilder::server` sets the options of this type.
#[must_use = "call start"]
pub struct RpcServer {
    service: String,
    /// `None` for RPC.
    bus: Option<Bus>,
    settings: Settings,
    expose_details: bool,
    confirms: bool,
    max_waiting: u64,
    queue_kind: QueueKind,
    clock_tolerance: Duration,
    idempotency_store: Option<Arc<dyn IdempotencyStore>>,
    store: Option<Arc<dyn Store>>,
    retention: Option<Duration>,
    methods: HandlerTable<Method>,
    duplicates: Vec<String>,
    /// A method whose stored replies must reach all servers, unless memory was chosen.
    idempotent_method: Option<&'static str>,
    is_memory_chosen: bool,
    middleware: MiddlewareStack,
}

impl RpcServer {
    /// Creates a server without methods.
    pub fn new(service: impl Into<String>) -> Self {
        Self::with_bus(service.into(), None)
    }

    pub(crate) fn with_bus(service: String, bus: Option<Bus>) -> Self {
        Self {
            service,
            bus,
            settings: Settings::default(),
            expose_details: false,
            confirms: true,
            max_waiting: MAX_WAITING,
            queue_kind: QueueKind::Classic,
            clock_tolerance: Duration::ZERO,
            idempotency_store: None,
            store: None,
            retention: None,
            methods: HandlerTable::new(),
            duplicates: Vec::new(),
            idempotent_method: None,
            is_memory_chosen: false,
            middleware: MiddlewareStack::default(),
        }
    }

    /// Adds the method of a typed request. Each [version](crate::version) can have its own.
    pub fn method<R, F, Fut>(mut self, handler: F) -> Self
    where
        R: Request,
        F: Fn(R, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R::Reply, HandlerError>> + Send + 'static,
    {
        let versions = Versions::of_request();
        let mut accepts = Accepts::of(versions);
        if R::IDEMPOTENT && self.bus != Some(Bus::Queries) {
            self.idempotent_method = Some(R::METHOD);
        }
        accepts.entity_type = R::ENTITY_TYPE;
        if accepts.entity_type.is_some() {
            self.settings.min_default_prefetch = ENTITY_PREFETCH;
        }
        self.add(accepts, Method::unary(versions, handler))
    }

    /// For `ServiceBuilder::decide`: declares that the method of `R` commits all its effects together with its reply. After any
    /// failure, its withdrawal then shows that nothing must be undone.
    #[doc(hidden)]
    pub fn atomic<R: Request>(mut self) -> Self {
        if let Some(accepts) = self.methods.accepts_mut(R::METHOD, R::PARAMS_VERSION) {
            accepts.is_atomic = true;
        }
        self
    }

    /// For the crate `postrider`: declares where the method of `R` can have effects.
    #[doc(hidden)]
    pub fn reach<R: Request>(mut self, reach: crate::store::Reach) -> Self {
        if let Some(accepts) = self.methods.accepts_mut(R::METHOD, R::PARAMS_VERSION) {
            accepts.reach = reach;
        }
        self
    }

    /// Adds a method by name, with any type of parameters and reply.
    pub fn method_named<P, R, F, Fut>(self, name: impl Into<String>, handler: F) -> Self
    where
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(P, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
    {
        let versions = Versions::first();
        self.add(Accepts::named(name.into(), versions), Method::unary(versions, handler))
    }

    /// Adds the method of a typed request that returns a stream of items.
    ///
    /// Items are sent as fast as the caller reads them. An error ends the stream. The stream is
    /// dropped if the call is cancelled or the caller is gone, and counts towards the
    /// [`concurrency`](Self::concurrency) until its end.
    ///
    /// The request is acknowledged after the last item, so the stream must end within the broker's
    /// consumer timeout: 30 minutes by default in RabbitMQ.
    pub fn stream_method<R, S, F, Fut>(self, handler: F) -> Self
    where
        R: Request,
        S: Stream<Item = Result<R::Reply, HandlerError>> + Send + 'static,
        F: Fn(R, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, HandlerError>> + Send + 'static,
    {
        let versions = Versions::of_request();
        self.add(Accepts::of(versions), Method::streaming(versions, handler))
    }

    /// Adds a method by name, as [`stream_method`](Self::stream_method).
    pub fn stream_method_named<P, R, S, F, Fut>(self, name: impl Into<String>, handler: F) -> Self
    where
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        S: Stream<Item = Result<R, HandlerError>> + Send + 'static,
        F: Fn(P, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, HandlerError>> + Send + 'static,
    {
        let versions = Versions::first();
        self.add(Accepts::named(name.into(), versions), Method::streaming(versions, handler))
    }

    fn add(mut self, accepts: Accepts, method: Method) -> Self {
        self.duplicates.extend(self.methods.insert(accepts, method).err());
        self
    }

    /// Keeps the replies to [idempotent](crate::CallOptions::idempotent) requests in a durable store, by default for
    /// [a week](Self::idempotency_retention). All servers of the service must use the same store. Each [`Tenant`] has its own
    /// replies. Default: each server keeps them in memory. One with an [idempotent](Request::IDEMPOTENT) method does not start
    /// then, unless you [choose that](Self::idempotent_in_memory).
    ///
    /// A repeated request receives the stored reply, also after a crash. Errors are stored if they are not
    /// [retryable](crate::ErrorClass::is_retryable). Requests for a stream or to all servers are always handled.
    ///
    /// With a store, clients can also [withdraw](crate::RpcClient::withdraw) requests, and handlers can commit their
    /// effects together with the reply: see [`Context::completion`].
    pub fn idempotent_with(mut self, store: &Arc<dyn Store>) -> Self {
        self.store = Some(Arc::clone(store));
        self
    }

    /// Lets a server with [idempotent](Request::IDEMPOTENT) methods start without a store. It keeps their replies in an
    /// [`InMemoryIdempotencyStore`], so a repeat is handled again by another server, or after a restart.
    pub const fn idempotent_in_memory(mut self) -> Self {
        self.is_memory_chosen = true;
        self
    }

    /// Sets another store for replies. As [`idempotent_with`](Self::idempotent_with), which takes precedence.
    pub fn idempotency_store(mut self, store: Arc<dyn IdempotencyStore>) -> Self {
        self.idempotency_store = Some(store);
        self
    }

    /// Sets how long replies are kept. Default: 24 hours in memory, and a week in the store of
    /// [`idempotent_with`](Self::idempotent_with); see [`DurableIdempotencyStore::with_retention`]. A store of
    /// [`idempotency_store`](Self::idempotency_store) keeps its own retention.
    pub const fn idempotency_retention(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    /// Adds a middleware around the methods, inside those added before. Unknown methods,
    /// undecodable requests and stored replies bypass it, except for [`Middleware::settled`].
    ///
    /// Its errors are returned to the caller. A request that waits in a middleware counts towards
    /// the [`concurrency`](Self::concurrency). Shortly before the caller's deadline it fails with
    /// [`Throttled`](crate::ErrorClass::Throttled) and the code
    /// [`NOT_HANDLED`](crate::codes::NOT_HANDLED); a [`RateLimit`](crate::RateLimit) returns this
    /// error immediately. When the server stops, waiting requests return to the queue.
    ///
    /// # Example
    ///
    /// ```
    /// use std::time::Duration;
    /// use postrider::{Context, RpcServer, middleware::{ConcurrencyLimit, RateLimit}};
    ///
    /// let server = RpcServer::new("search")
    ///     .method_named("find", |text: String, _: Context| async move { Ok(text) })
    ///     .with(ConcurrencyLimit::new(4))
    ///     .with(RateLimit::new(1_000, Duration::from_secs(1)).burst(100));
    /// # drop(server);
    /// ```
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(middleware);
        self
    }

    /// Sets how many requests are handled concurrently. Default: 16.
    ///
    /// Above 1, a request no longer counts while a reply of up to 64 KiB waits for its confirm. Nor does a command while it
    /// waits for other commands of its [entity](Request::ENTITY_TYPE).
    pub fn concurrency(mut self, requests: usize) -> Self {
        self.settings.concurrency = requests;
        self
    }

    /// Sets the maximum number of unacknowledged requests. Default: three times the concurrency, at
    /// most 1,000. With commands to [entities](Request::ENTITY_TYPE), it is at least 256.
    pub fn prefetch(mut self, requests: u16) -> Self {
        self.settings.prefetch = Some(requests);
        self
    }

    /// Sets the maximum length of the service's queue, from 1 to 2^63 - 1. Further calls fail with
    /// [`RpcError::Throttled`](super::RpcError::Throttled). An existing queue keeps its
    /// length, with a warning, until it expires a minute after its last server. Default: 10,000.
    ///
    /// The same limit applies to the requests of `gather` that wait for one server. On RabbitMQ, a server within a service drops
    /// the oldest of those instead, unless you change this limit.
    pub fn max_waiting(mut self, requests: u64) -> Self {
        self.max_waiting = requests;
        self
    }

    /// Creates the service's queue as a quorum queue, which keeps its requests and works for all clients while a node of a
    /// cluster is down, but makes each call slower. An existing classic queue is used until it expires or is deleted.
    ///
    /// Default: a classic queue. While its node is down, servers and clients use a standby queue.
    pub const fn quorum_queue(mut self) -> Self {
        self.queue_kind = QueueKind::Quorum;
        self
    }

    /// Sets how far the clocks of clients may be behind the clock of this server. Deadlines are
    /// extended by this time. Default: zero.
    pub fn clock_tolerance(mut self, tolerance: Duration) -> Self {
        self.clock_tolerance = tolerance;
        self
    }

    /// Sets whether callers receive the messages of internal errors and panics. Default: false.
    pub fn expose_details(mut self, expose: bool) -> Self {
        self.expose_details = expose;
        self
    }

    /// Sets whether the broker confirms a reply before its request is acknowledged. Default: true.
    ///
    /// Without confirms, calls cost the broker less. If the connection of the server breaks, a request may then be
    /// acknowledged although its reply is lost, and the call times out. Replies to callers that are gone are not counted.
    /// Streamed replies and replies above 64 KiB are always confirmed. See also
    /// [`RpcClientBuilder::confirms`](super::RpcClientBuilder::confirms).
    pub fn confirms(mut self, confirms: bool) -> Self {
        self.confirms = confirms;
        self
    }

    /// Describes the service and its methods.
    #[must_use]
    pub fn describe(&self) -> ServiceDescription {
        let method =
            |name: &str| MethodDescription { name: name.to_owned(), streams: self.streams(name) };
        ServiceDescription {
            service: self.service.clone(),
            concurrency: self.settings.concurrency,
            max_waiting: self.max_waiting,
            methods: self.methods.names().map(method).collect(),
        }
    }

    fn streams(&self, name: &str) -> bool {
        self.methods.named(name).any(|(_, method)| method.streams())
    }

    /// The name in reports.
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.bus.map_or("rpc", Bus::name), self.service)
    }

    fn queue(&self, naming: &Naming) -> String {
        match self.bus {
            None => naming.rpc_queue(&self.service),
            Some(bus) => bus.queue(naming, &self.service),
        }
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let defaults = Defaults::of(transport);
        self.check(&defaults)?;
        let topology = self.topology(&defaults.naming, ConsumerPlan::ID);
        let other_keys = || self.idempotency_store.as_ref()?.backing_store();
        Ok(ConsumerPlan::new(topology, vec![self.queue(&defaults.naming)], self.settings)
            .handling(self.methods.names().map(|method| self.route(&defaults.naming, method)))
            .using(self.store.clone().or_else(other_keys))
            .using(self.middleware.stores(&defaults.middleware)))
    }

    fn route(&self, naming: &Naming, method: &str) -> Route {
        match self.bus {
            None => Route::new(RouteKind::Call, method, &Address::queue(self.queue(naming))),
            Some(bus) => {
                let address = Address::exchange(bus.exchange(naming), bus.routing_key(method));
                Route::new(bus.route_kind(), method, &address)
            }
        }
    }

    pub(crate) fn topology(&self, naming: &Naming, id: &str) -> Topology {
        self.shared_topology(naming).and(self.instance_topology(naming, id))
    }

    fn instance_topology(&self, naming: &Naming, id: &str) -> Topology {
        let instance =
            self.bus.is_none().then(|| Instance::new(naming, &self.service, id.to_owned()));
        instance
            .map_or_else(Topology::new, |it| it.topology(naming, &self.service, self.max_waiting))
    }

    /// A limit that the program has chosen needs a queue that rejects further requests.
    const fn shares_broadcast_queue(&self) -> bool {
        self.max_waiting == MAX_WAITING
    }

    /// Returns the consumers of control messages and of requests to all servers, if the server may have them. Streamed replies
    /// cannot do without.
    async fn open_instance(
        &self,
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        instance: &mut Instance,
    ) -> Result<Option<(Consumer, Consumer)>> {
        if self.bus.is_some() {
            return Ok(None);
        }
        let control = instance.control(naming, &self.service);
        let control =
            Defaults::instance_queue(transport, control, &instance.control_queue).addressed();
        let broadcast = instance.broadcast(naming, &self.service, self.max_waiting);
        let mut broadcast =
            Defaults::instance_queue(transport, broadcast, &instance.broadcast_queue);
        if !self.shares_broadcast_queue() {
            broadcast = broadcast.within(None);
        }
        let options = ConsumerOptions::default().with_prefetch(CONTROL_PREFETCH);
        let opened = async {
            Ok((control.open(options).await?, broadcast.open(self.settings.options()).await?))
        }
        .await;
        control.name().clone_into(&mut instance.control_queue);
        match self.methods.names().any(|name| self.streams(name)) {
            true => opened.map(Some),
            false => if_permitted(&**transport, "gathering and cancelling calls", opened),
        }
    }

    fn shared_topology(&self, naming: &Naming) -> Topology {
        let queue = self.queue(naming);
        let requests = request_queue(queue.clone(), self.queue_kind)
            .with_max_length(self.max_waiting)
            .with_overflow(Overflow::RejectPublish);
        let topology = Topology::new().queue(requests).and(dead_letter_topology(naming, &queue));
        let Some(bus) = self.bus else { return topology };
        let exchange = bus.exchange(naming);
        let topology = topology.exchange(Exchange::topic(exchange.clone()));
        self.methods.names().fold(topology, |topology, name| {
            topology.bind(Binding::queue(exchange.clone(), queue.clone(), bus.routing_key(name)))
        })
    }

    /// Declares the queues and exchanges of the service, and starts to handle requests.
    ///
    /// Cancellation safe: if the future is dropped, declared queues remain until they expire or the
    /// connection is closed.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if there are no methods, if a method was added twice, if a middleware
    ///   was added twice but [must not be](Middleware::resource_id), or if an option is out of range
    /// - [`ErrorKind::Mismatch`] if another service of the store has a command with the same name, for another type of entity
    /// - the errors of [`Transport::declare`], [`Transport::publisher`] and [`Transport::consumer`]
    pub async fn start(mut self, transport: &Arc<dyn Transport>) -> Result<Running> {
        let defaults = Defaults::of(transport);
        self.check(&defaults)?;
        let Defaults { naming, limits, middleware, .. } = &defaults;
        self.check_store()?;
        let (durable_keys, failed_requests) =
            (self.durable_keys(transport), self.failed_requests(transport));
        self.idempotency_store = match &durable_keys {
            Some(keys) => Some(Arc::new(keys.clone())),
            None => self.idempotency_store.map(|store| of_tenant(store, &Tenant::of(transport))),
        };
        let idempotency_store =
            self.idempotency_store.clone().unwrap_or_else(|| self.keys_in_memory());
        let (queue, store) = (self.queue(naming), idempotency_store.backing_store());
        let id = transport.env().new_id().to_string();
        match self.bus {
            Some(_) => {
                Need::BUS_HANDLER.check(&**transport)?;
                Need::bindings("a command or query handler").check(&**transport)?;
            }
            None => Need::RPC_SERVER.check(&**transport)?,
        }
        let handlers = self.methods.entries().iter().map(|(accepts, _)| accepts).collect();
        let of_commands = self.store.clone().filter(|_| self.bus == Some(Bus::Commands));
        let owners = Owners::start(of_commands, &self.service, handlers).await?;
        let topology = self.shared_topology(naming);
        let requests = RequestQueue::declare(transport, naming, &topology).await?;
        let mut instance = Instance::new(naming, &self.service, id);
        let instance_queues = self.open_instance(transport, naming, &mut instance).await?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let unconfirmed = unconfirmed::publisher(&**transport, self.confirms).await?;
        let counters = Arc::new(Counters::on(&**transport, &queue));
        let (calls, ended) = (Arc::new(ActiveCalls::default()), CancellationToken::new());
        let control = ended.clone().drop_guard();
        if let Some(bus) = self.bus {
            spawn_until(ended.clone(), Arc::clone(&owners).renew());
            let watch = defaults.watch(transport, &bus.exchange(naming));
            keep_bound(transport, watch, topology, defaults.check_interval(), &ended).await;
        }
        if self.bus != Some(Bus::Queries) {
            let keys = (Arc::clone(&idempotency_store), self.idempotency_store.is_some());
            let method = withdraw::method(&self.service, self.bus, keys, &owners, &self.methods);
            self = self.add(Accepts::of(Versions::<Withdraw>::of_request()), method);
        }
        let broadcast = match instance_queues {
            Some(queues) => Self::serve_instance(queues, &calls, ended),
            None => Consumer::new(stream::empty()),
        };
        // Last, because clients send requests as soon as the queue has a consumer.
        let requests = requests.consume(self.settings.options(), &counters).await?;
        let dead_letters =
            DeadLetterWriter::new(transport, publisher.clone(), naming, &queue, &counters)
                .may_drop();
        let replies = ReplyPublisher {
            transport: Arc::clone(transport),
            publisher,
            unconfirmed,
            env: transport.env().clone(),
            bus: self.bus,
            result_exchange: self
                .bus
                .filter(|bus| *bus == Bus::Commands)
                .map(|bus| bus.exchange(naming)),
            limits: *limits,
            expose_details: self.expose_details,
            counters: Arc::clone(&counters),
            silent_callers: Arc::default(),
        };
        let process = Processor {
            reaches: Reaches::new(store.clone(), transport.env()),
            service: self.service,
            owners,
            methods: self.methods,
            replies,
            idempotency_store,
            durable_keys,
            failed_requests,
            calls,
            instance,
            clock_tolerance: self.clock_tolerance,
            middleware: self.middleware.inside(middleware).on(transport),
            _control: control,
        };
        let mut runner = Runner::new(process, dead_letters, self.settings);
        runner.stores.extend(store);
        runner.admit(transport).await?;
        Ok(runner.run(Consumer::new(stream::select(requests, broadcast)), &queue))
    }

    fn durable_keys(&self, transport: &Arc<dyn Transport>) -> Option<DurableIdempotencyStore> {
        let keys = DurableIdempotencyStore::new(self.store.as_ref()?)
            .with_env(transport.env())
            .with_tenant(&Tenant::of(transport));
        Some(match self.retention {
            Some(retention) => keys.with_retention(retention),
            None => keys,
        })
    }

    fn failed_requests(&self, transport: &Arc<dyn Transport>) -> Arc<FailedRequests> {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);

        let default = if self.store.is_some() { 7 * DAY } else { DAY };
        let retention = self.retention.map_or(default, |time| time.min(default));
        let (tenant, env) = (Tenant::of(transport), transport.env().clone());
        Arc::new(FailedRequests::new(self.store.clone(), tenant, env, retention))
    }

    /// Not a part of the plan, which needs no store.
    fn check_store(&self) -> Result<()> {
        let has_store = self.store.is_some() || self.idempotency_store.is_some();
        let Some(method) = self.idempotent_method.filter(|_| !has_store && !self.is_memory_chosen)
        else {
            return Ok(());
        };
        let why = format!(
            "'{method}' is idempotent, but the server has no store, so another server would handle a repeat again; give the \
             client a store or set `idempotent_with`, or accept that with `idempotent_in_memory`"
        );
        Err(Error::new(ErrorKind::Invalid, "start", why)
            .with_context("service", self.service.clone()))
    }

    fn keys_in_memory(&self) -> Arc<dyn IdempotencyStore> {
        let keys = InMemoryIdempotencyStore::default();
        Arc::new(match self.retention {
            Some(retention) => keys.with_retention(retention),
            None => keys,
        })
    }

    /// Starts to receive cancellations until `ended`. Returns the requests to all servers.
    fn serve_instance(
        (control, broadcast): (Consumer, Consumer),
        calls: &Arc<ActiveCalls>,
        ended: CancellationToken,
    ) -> Consumer {
        let receive_control = active_calls::receive_control(control, Arc::clone(calls));
        spawn_until(ended, receive_control);
        // The server continues without requests to all servers.
        Consumer::new(broadcast.take_while(|delivery| {
            if let Err(error) = delivery {
                tracing::error!(
                    error = %Escaped(&error),
                    "server no longer receives requests to all servers"
                );
            }
            ready(delivery.is_ok())
        }))
    }

    fn check(&self, defaults: &Defaults) -> Result<()> {
        self.settings.check()?;
        self.middleware.inside(&defaults.middleware).check("start")?;
        check_limits("start", defaults.limits)?;
        let invalid = |why: String| {
            let error = Error::new(ErrorKind::Invalid, "start", why);
            Err(error.with_context("service", self.service.clone()))
        };
        if !(1..=i64::MAX as u64).contains(&self.max_waiting) {
            return invalid("max_waiting must be from 1 to 2^63 - 1".to_owned());
        }
        if self.methods.entries().is_empty() {
            return invalid("the server has no methods; add one".to_owned());
        }
        if !self.duplicates.is_empty() {
            let names = self.duplicates.join(", ");
            return invalid(format!("these methods were added twice: {names}"));
        }
        if self.bus.is_some() {
            for name in self.methods.names() {
                check_name_part("method", name)?;
                if self.streams(name) {
                    return invalid(format!("'{name}' returns a stream; only RPC supports this"));
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for RpcServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcServer")
            .field("service", &self.service)
            .field("methods", &self.methods.names().collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

/// Describes a service, for people and tools.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServiceDescription {
    /// The name of the service.
    pub service: String,
    /// The number of requests that a server handles concurrently.
    pub concurrency: usize,
    /// The maximum length of the queue.
    pub max_waiting: u64,
    /// The methods in alphabetical order.
    pub methods: Vec<MethodDescription>,
}

/// Describes a method of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MethodDescription {
    /// The name of the method.
    pub name: String,
    /// Whether the reply is a stream.
    pub streams: bool,
}
