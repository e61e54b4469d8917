//! The queue of a service limits its own length, because a limit in the server would not slow down
//! clients. Requests to all servers and cancellations are routed by an exchange, so that clients
//! need no list of servers.

mod active_calls;
mod completion;
mod crowd;
mod method;
mod once;
mod processor;
mod queues;
mod reply_publisher;
mod request_mark;
mod run;
mod silent_callers;
mod start;
mod stream_sender;
mod withdraw;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::Stream;
use postrider_core::{Error, ErrorKind, QueueKind, Result};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use self::completion::Completion;
use self::method::Method;
use super::{Request, bus::Bus, check_limits};
use crate::{
    consumer::{Context, Middleware, MiddlewareStack, Settings},
    error::HandlerError,
    idempotency::IdempotencyStore,
    message::check_name_part,
    middleware::Defaults,
    store::Store,
    version::{Accepts, HandlerTable, Versions},
};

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
    has_door: bool,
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
            has_door: true,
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
        self.add(accepts, Method::unary(versions, handler))
    }

    /// For `ServiceBuilder::decide`: declares that the method of `R` commits all its effects together with its reply. After any
    /// failure, its withdrawal then shows that nothing must be undone. `is_pure`: a run that does not commit has no effect at all.
    #[doc(hidden)]
    pub fn atomic<R: Request>(mut self, is_pure: bool) -> Self {
        if let Some(accepts) = self.methods.accepts_mut(R::METHOD, R::PARAMS_VERSION) {
            (accepts.is_atomic, accepts.is_pure) = (true, is_pure);
        }
        self
    }

    /// Makes all commands of `send` pass the broker, for example because a queue of your own is bound to them.
    ///
    /// By default, a command for `ServiceBuilder::decide` that is sent on this server's connection goes straight to a free handler.
    pub const fn always_through_broker(mut self) -> Self {
        self.has_door = false;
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
    /// [a week](Self::idempotency_retention). All servers of the service must use the same store. Each [`Tenant`](crate::store::Tenant) has its own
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
    /// [`InMemoryIdempotencyStore`](crate::idempotency::InMemoryIdempotencyStore), so a repeat is handled again by another server, or after a restart.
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
    /// [`idempotent_with`](Self::idempotent_with); see [`DurableIdempotencyStore::with_retention`](crate::idempotency::DurableIdempotencyStore::with_retention). A store of
    /// [`idempotency_store`](Self::idempotency_store) keeps its own retention.
    pub const fn idempotency_retention(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    /// Adds a middleware around the methods, inside those added before. Unknown methods,
    /// undecodable requests and stored replies bypass it, except for [`Middleware::settled`]. A command for `ServiceBuilder::decide`
    /// that has no chosen key can pass it before its stored reply is found.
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

    /// Sets the maximum number of unacknowledged requests from each of its queues. Default: three times the concurrency, at
    /// most 1,000, and 10,000 more while commands wait for a busy [entity](Request::ENTITY_TYPE).
    pub fn prefetch(mut self, requests: u16) -> Self {
        self.settings.prefetch = Some(requests);
        self
    }

    /// Sets the maximum length of each queue of the service, from 1 to 2^63 - 1. Further calls fail with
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
