use std::{
    fmt,
    future::{Ready, ready},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{
    future::BoxFuture,
    stream::{self, BoxStream},
};
use postrider_core::{
    Capabilities, Consumer, ConsumerOptions, Env, Error, ErrorKind, Exchange, Existing, Health,
    Plan, Publisher, PublisherOptions, Queue, QueueInfo, Result, Topology, Transport,
    TransportEvent,
    browse::Browser,
    check_name,
    connection::{FIRST_PAUSE, wait_for_broker},
};

use crate::{
    broker::Broker, connection::Connection, consumer::Deliveries, publisher::InMemoryPublisher,
    url::Url,
};

/// A connection to a [`Broker`] inside this process.
///
/// Closes when it, its publishers and its consumers are dropped, without waiting for deliveries to
/// be settled as [`close`](Transport::close) does.
pub struct InMemory(pub(crate) Arc<Connection>);

impl InMemory {
    /// Connects to an in-memory broker. All connections to `memory://shop` share one broker;
    /// `memory://` creates a new one. With `?strict=amqp` or `?strict=amqp10`, this connection
    /// [refuses what RabbitMQ refuses](crate::Strictness). The option `wait_for_broker` is accepted, but only
    /// `postrider::connect` waits for a stopped broker, because this function does not block.
    ///
    /// Must be called in a Tokio runtime, which also runs the broker's timers.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for other URLs and outside a runtime, [`ErrorKind::Unavailable`] if
    /// the broker is stopped.
    pub fn connect(url: &str) -> Result<Self> {
        Self::connect_with(url, Env::system())
    }

    /// Like [`connect`](Self::connect), with time, randomness and identity from `env`. A new broker
    /// also uses `env`.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    pub fn connect_with(url: &str, env: Env) -> Result<Self> {
        Self::open(url, env, false)
    }

    fn open(url: &str, env: Env, is_of_program: bool) -> Result<Self> {
        let Url { base, name, strictness, .. } = Url::parse(url)?;
        let broker =
            if name.is_empty() { Broker::new(env.clone()) } else { Broker::named(name, &env) };
        Connection::open(&broker, base.to_owned(), env, strictness, is_of_program).map(Self)
    }

    /// Like [`connect_with`](Self::connect_with), but waits for a stopped broker. `patience` is the default of the URL's
    /// `wait_for_broker`. For `postrider::connect`.
    #[doc(hidden)]
    pub async fn connect_waiting(url: &str, env: Env, patience: Duration) -> Result<Self> {
        let parsed = Url::parse(url)?;
        let patience = parsed.wait_for_broker.unwrap_or(patience);
        let connect = || ready(Self::open(url, env.clone(), true));
        wait_for_broker(&env, parsed.base, patience, FIRST_PAUSE, connect).await
    }

    /// Connects to the given broker.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    pub fn connect_to(broker: &Broker) -> Result<Self> {
        let env = broker.shared().env().clone();
        Connection::open(broker, "memory://".to_owned(), env, None, false).map(Self)
    }

    /// Returns the broker of this connection.
    #[must_use]
    pub fn broker(&self) -> &Broker {
        self.0.broker()
    }

    /// Simulates a connection loss with immediate recovery.
    pub fn drop_connection(&self) {
        self.lose_connection();
        self.restore_connection();
    }

    /// Simulates a connection loss until [`restore_connection`](Self::restore_connection).
    ///
    /// - Unsettled messages are redelivered and count as failed attempts.
    /// - Exclusive queues are deleted with their messages.
    /// - Held confirms resolve as [`Unknown`](postrider_core::Verdict::Unknown).
    /// - Publishes wait for the connection.
    pub fn lose_connection(&self) {
        self.0.lose("the connection was dropped");
    }

    /// Restores a lost connection with its topology and consumers. Exclusive queues are empty.
    pub fn restore_connection(&self) {
        self.0.restore();
    }
}

impl fmt::Debug for InMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("InMemory").field(&self.0.url()).finish()
    }
}

#[async_trait]
impl Transport for InMemory {
    fn url(&self) -> &str {
        self.0.url()
    }

    fn env(&self) -> &Env {
        self.0.env()
    }

    fn capabilities(&self) -> &Capabilities {
        self.0.capabilities()
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        self.0.ready("plan").await?;
        self.0.plan(topology)
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        self.0.ready("declare").await?;
        self.0.declare(topology)
    }

    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        self.0.ready("adopt").await?;
        self.0.adopt_queue(&wanted.name)
    }

    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        self.0.ready("adopt").await?;
        self.0.adopt_exchange(&wanted.name)
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
        check_name("has_exchange", name)?;
        self.0.ready("has_exchange").await?;
        Ok(name.is_empty() || self.broker().shared().registry().exchange(name).is_some())
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.0.ready("remove").await?;
        self.0.remove(topology)
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.0.ready("queue_info").await?;
        self.0.queue_info(queue)
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.0.ready("purge").await?;
        let queue = self.0.existing_queue("purge", queue)?;
        Ok(self.0.broker().shared().update(&queue, |state, _| state.purge()))
    }

    fn browser(&self) -> Option<&dyn Browser> {
        Some(self)
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.0.ready("publisher").await?;
        Ok(Arc::new(InMemoryPublisher::new(self.0.clone(), options)?))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        self.0.ready("consume").await?;
        check_name("consume", queue)?;
        options.check()?;
        if options.start.is_some() {
            return Err(Error::new(
                ErrorKind::Invalid,
                "consume",
                "a start position needs a stream queue, which the in-memory broker does not support",
            )
            .with_context("queue", queue.to_owned()));
        }
        if options.exclusive {
            self.0.check_exclusive_consumer(queue)?;
        }
        let consumer = self.0.consume(queue, &options)?;
        Ok(Consumer::new(Deliveries::new(self.0.clone(), consumer)))
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.0.events().subscribe()
    }

    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        let deletions = self.broker().shared().deletions().subscribe();
        Some(Box::pin(stream::unfold(deletions, |mut deletions| async move {
            deletions.changed().await.ok().map(|()| ((), deletions))
        })))
    }

    /// A test that records messages expects all of them.
    fn may_be_bypassed(&self) -> bool {
        !self.broker().shared().recorder().is_on()
    }

    fn health(&self) -> Health {
        self.0.health()
    }

    /// Settlements take effect at once.
    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        let consumers = Vec::<(_, Ready<()>)>::new();
        Some(Box::pin(self.0.unconfirmed.flush(consumers, deadline)))
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.0.close(deadline).await
    }
}
