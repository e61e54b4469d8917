use std::{any::Any, iter::successors, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use postrider_core::{
    Capabilities, Consumer, ConsumerOptions, Env, Health, Plan, Publisher, PublisherOptions,
    QueueInfo, Replies, ReplyOptions, Result, Topology, Transport, TransportEvent, browse::Browser,
    clamp_setting, recording::Recording,
};

use super::Middleware;
use crate::{
    codec::{Codec, Limits},
    io::{ExchangeWatch, InstanceQueue, PublisherMiddleware, SharedQueue},
    message::Naming,
    store::Tenant,
};

/// Options of all patterns on a transport.
///
/// # Example: options of a program, and another codec for one bus
///
/// ```
/// use std::time::Duration;
/// use postrider::{Codec, Defaults, EventBus, Naming, WorkQueue};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let transport = Defaults::new()
///     .naming(Naming::default().prefixed("staging."))
///     .publish_timeout(Duration::from_secs(5))
///     .on(&transport);
/// let tasks = WorkQueue::new(&transport).await?;
///
/// let json = Defaults::of(&transport).codec(Codec::Json).on(&transport);
/// let bus = EventBus::new(&json).await?;
/// # drop((tasks, bus));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "call on"]
pub struct Defaults {
    pub(crate) naming: Naming,
    pub(crate) codec: Codec,
    pub(crate) limits: Limits,
    pub(crate) middleware: Vec<Arc<dyn Middleware>>,
    pub(crate) publisher_middleware: Vec<Arc<dyn PublisherMiddleware>>,
    /// The opposite of [`strict_versions`](Self::strict_versions).
    pub(crate) is_lenient: bool,
    publish_timeout: Option<Duration>,
    tenant: Option<String>,
    dead_letter_check_interval: Option<Duration>,
    /// Set for the parts of a service.
    shared_queue: Option<Arc<SharedQueue>>,
}

impl Defaults {
    /// Creates options with their default values.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the options of a transport.
    pub fn of(transport: &Arc<dyn Transport>) -> Self {
        Self::find(&**transport).cloned().unwrap_or_default()
    }

    pub(crate) fn find(transport: &dyn Transport) -> Option<&Self> {
        Configured::find(transport).map(|configured| &configured.defaults)
    }

    /// Sets the names of queues and exchanges. Programs that exchange messages need the same names. Default:
    /// [`Naming::default`].
    pub fn naming(mut self, naming: Naming) -> Self {
        self.naming = naming;
        self
    }

    /// Replaces the virtual host in the name of the [`Tenant`]. Set it to separate programs on different brokers with equal
    /// virtual hosts, or to keep the stored work of a program that moves to another virtual host. An empty name is ignored.
    pub fn tenant(mut self, name: impl Into<String>) -> Self {
        self.tenant = Some(name.into()).filter(|name| !name.is_empty());
        self
    }

    /// Sets the codec of messages. Received messages are decoded by their content type, and replies have the codec of
    /// the request. Default: MessagePack.
    pub fn codec(mut self, codec: Codec) -> Self {
        self.codec = codec;
        self
    }

    /// Sets whether handlers receive only the [versions](crate::version) that they know. It also applies to the
    /// projections of a service. Otherwise a handler without a conversion receives any version that it can decode.
    /// Default: true.
    ///
    /// It does not apply to entities, rows and tables. Without strictness, Postrider logs a warning for an unknown version, and
    /// shows a notice in the health for a day.
    pub fn strict_versions(mut self, is_strict: bool) -> Self {
        self.is_lenient = !is_strict;
        self
    }

    /// Sets the maximum size of bodies. Default: 16 MiB.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the time limit for sending a message, and for the broker's response. Default: 30 seconds.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.publish_timeout = Some(timeout);
        self
    }

    /// Sets how often consumers check their dead-letter queue with its exchange and binding, and declare missing ones
    /// again. Subscriptions and handlers of commands and queries restore deleted bindings as often. Intervals below 100
    /// milliseconds are raised to that. Default: 30 seconds.
    pub fn dead_letter_check_interval(mut self, interval: Duration) -> Self {
        let range = Duration::from_millis(100)..=Duration::MAX;
        self.dead_letter_check_interval =
            Some(clamp_setting("Defaults::dead_letter_check_interval", interval, range));
        self
    }

    pub(crate) fn check_interval(&self) -> Duration {
        self.dead_letter_check_interval.unwrap_or(Duration::from_secs(30))
    }

    /// Makes the patterns on the returned transport share their [instance queues](Self::instance_queue), where each would be
    /// an entry in the metadata of a cluster.
    pub(crate) fn sharing_a_queue(transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        if !transport.capabilities().cluster {
            return Arc::clone(transport);
        }
        Self { shared_queue: Some(Arc::default()), ..Self::of(transport) }.on(transport)
    }

    /// `topology` has the queue `name`, and all that it needs.
    pub(crate) fn instance_queue(
        transport: &Arc<dyn Transport>,
        topology: Topology,
        name: &str,
    ) -> InstanceQueue {
        let Self { naming, shared_queue, .. } = Self::of(transport);
        InstanceQueue::new(transport, &naming, topology, name).within(shared_queue)
    }

    pub(crate) fn watch(
        &self,
        transport: &Arc<dyn Transport>,
        exchange: &str,
    ) -> Arc<ExchangeWatch> {
        ExchangeWatch::of(transport, &self.naming, exchange, self.check_interval())
    }

    /// Adds a middleware to all subscriptions, workers, RPC servers, routers and splitters. It wraps their own
    /// middleware. The first one added is the outermost.
    ///
    /// All of them share its state: a [`ConcurrencyLimit`](crate::ConcurrencyLimit) applies to the sum of their
    /// handlers.
    pub fn with(mut self, middleware: impl Middleware) -> Self {
        self.middleware.push(Arc::new(middleware));
        self
    }

    /// Adds a middleware to the publishers of all event buses, work queues and RPC clients. It wraps their own middleware. The first
    /// one added is the outermost.
    pub fn with_publisher(mut self, middleware: impl PublisherMiddleware) -> Self {
        self.publisher_middleware.push(Arc::new(middleware));
        self
    }

    /// Returns the same connection with these options, which replace those of `transport`.
    #[must_use]
    pub fn on(self, transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        // Only the outermost layer can be replaced. Decorators around earlier options must stay.
        let outer = (&**transport as &dyn Any).downcast_ref::<Configured>();
        let inner = outer.map_or(transport, |outer| &outer.inner);
        let mut capabilities = inner.capabilities().clone();
        capabilities.is_wrapped_in_options |= !self.naming.prefix().is_empty()
            || self.tenant.is_some()
            || !self.middleware.is_empty()
            || !self.publisher_middleware.is_empty();
        Arc::new(Configured { inner: Arc::clone(inner), capabilities, defaults: self })
    }
}

impl Tenant {
    /// Returns the tenant of the patterns on a transport.
    #[must_use]
    pub fn of(transport: &Arc<dyn Transport>) -> Self {
        Self::find(&**transport)
    }

    /// Whether only this process can have the tenant of the transport.
    pub(crate) fn is_private(transport: &dyn Transport) -> bool {
        transport.messaging_system() == "memory"
            && Defaults::find(transport).is_none_or(|it| it.tenant.is_none())
    }

    pub(crate) fn find(transport: &dyn Transport) -> Self {
        let defaults = Defaults::find(transport);
        let name = defaults.and_then(|defaults| defaults.tenant.clone());
        let name = name.unwrap_or_else(|| transport.virtual_host());
        Self::new(&name, defaults.map_or("", |defaults| defaults.naming.prefix()))
    }
}

/// A transport with the options of its patterns.
#[derive(Debug)]
struct Configured {
    inner: Arc<dyn Transport>,
    capabilities: Capabilities,
    defaults: Defaults,
}

impl Configured {
    fn with_timeout(&self, mut options: PublisherOptions) -> PublisherOptions {
        if options.timeout == PublisherOptions::default().timeout {
            options.timeout = self.defaults.publish_timeout.unwrap_or(options.timeout);
        }
        options
    }

    fn find(transport: &dyn Transport) -> Option<&Self> {
        let mut layers = successors(Some(transport), |layer| layer.inner());
        layers.find_map(|layer| (layer as &dyn Any).downcast_ref())
    }
}

#[async_trait]
impl Transport for Configured {
    fn url(&self) -> &str {
        self.inner.url()
    }

    fn env(&self) -> &Env {
        self.inner.env()
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        self.inner.plan(topology).await
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        self.inner.declare(topology).await
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.inner.remove(topology).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.inner.queue_info(queue).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.inner.purge(queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        self.inner.browser()
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.inner.publisher(self.with_timeout(options)).await
    }

    fn recording_publisher(
        &self,
        options: PublisherOptions,
        recording: Arc<dyn Recording>,
    ) -> Option<Arc<dyn Publisher>> {
        self.inner.recording_publisher(self.with_timeout(options), recording)
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        self.inner.consumer(queue, options).await
    }

    async fn replies(&self, options: ReplyOptions) -> Result<Replies> {
        self.inner.replies(options).await
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.inner.events()
    }

    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        self.inner.deletions()
    }

    fn inner(&self) -> Option<&dyn Transport> {
        Some(&*self.inner)
    }

    fn may_be_bypassed(&self) -> bool {
        self.inner.may_be_bypassed()
    }

    fn health(&self) -> Health {
        self.inner.health()
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.inner.close(deadline).await
    }
}
