use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{future::BoxFuture, stream::BoxStream};
use postrider_core::{
    Capabilities, ConsumerOptions, Delay, Env, Error, ErrorKind, Exchange, Existing, Health, Plan,
    Publisher, PublisherOptions, Queue, QueueInfo, Result, Topology, Transport, TransportEvent,
    browse::{Browsed, Browser, Place, reservation_options},
    check_name,
    connection::wait_for_broker,
    recording::{DatabaseId, Recording},
    sync::lock,
};
use postrider_postgres::{Hosts, Url};
use tokio::time::timeout;

use crate::{
    browsing,
    client::Client,
    consumer::{Consumer, Reader},
    migrations::{FILLED, TABLES},
    options::Options,
    publisher::PostgresPublisher,
    session::{Session, connect_writable},
    subscription::Subscription,
    supervisor::{Handle, activate},
    topology,
};

/// A transport that uses a schema in PostgreSQL as its broker.
///
/// It has four connections, however many publishers and consumers use it, and restores them when they are lost. Behind a
/// pooler it polls for messages.
pub struct Postgres {
    handle: Arc<Handle>,
    virtual_host: String,
    database: DatabaseId,
}

impl Postgres {
    /// Connects with the default [`Options`], and creates or updates the tables. Cancellation safe.
    ///
    /// The URL is that of the store, `postgres://user:password@host/database`. The tables are in the schema
    /// `postrider_broker`, or with the parameter `schema=shop` in `shop_broker`. If the user may not update existing tables,
    /// the transport logs a warning and uses them as they are. The parameters `wait_for_broker` and `refusal_timeout` set
    /// those [`Options`], in seconds.
    ///
    /// # Errors
    ///
    /// - `Invalid`: the URL is invalid
    /// - `Unavailable`: no writable server answers, or it has reached a limit on connections
    /// - `Unauthorized`: the login fails, or the user may not create the tables
    /// - `NotFound`: the database does not exist
    /// - `Unsupported`: the tables are too new for this release, or their schema was renamed or restored in part
    pub async fn connect(url: &str) -> Result<Self> {
        Self::connect_with(url, Options::default()).await
    }

    /// Like [`connect`](Self::connect), with options.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect), and `Invalid` if an option is out of range. Without
    /// [`migrate`](Options::migrate), `NotFound` if the tables are missing.
    pub async fn connect_with(url: &str, mut options: Options) -> Result<Self> {
        options.check()?;
        let url = Url::parse(url)?.with_secrets(options.secrets.clone());
        let schema = url.schema.of_broker()?;
        options.refusal_timeout = url.refusal_timeout.unwrap_or(options.refusal_timeout);
        let patience = url.wait_for_broker.unwrap_or(options.wait_for_broker);
        let connect = || async {
            let hosts = Hosts::checked(&url).await?;
            let session = Box::pin(Session::open(&hosts, &schema, &options, None)).await?;
            Ok((hosts, session))
        };
        let (env, max_pause) = (&options.env, options.max_reconnect_pause);
        let opened = wait_for_broker(env, &url.redacted, patience, max_pause, connect).await;
        let (hosts, session) = opened.map_err(|error| error.with_context("url", &*url.redacted))?;
        if session.is_pooled() {
            tracing::info!(
                lease = ?session.lease,
                "connected through a pooler: consumers poll, and messages of a killed process return after its lease"
            );
        }
        let (capabilities, link) = (capabilities(session.max_message_size), activate(session));
        let virtual_host = url.schema.custom_name().unwrap_or("/").to_owned();
        let client = Client::new(url.redacted, options, capabilities, link.clone());
        Ok(Self {
            handle: Handle::spawn(client, hosts, link),
            virtual_host,
            database: url.database,
        })
    }

    /// Applies the [`MIGRATIONS`](crate::MIGRATIONS) that a database lacks, and touches no queue. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect), and `Unauthorized` if the user may not update the tables.
    pub async fn migrate(url: &str) -> Result<()> {
        let url = Url::parse(url)?;
        let (hosts, schema) = (Hosts::new(&url)?, url.schema.of_broker()?);
        let apply = async {
            let mut connection = url.wait_for_server(|| connect_writable(&hosts)).await?;
            TABLES.verify(&connection.client, &schema, FILLED).await?;
            TABLES.apply(&mut connection.client, &schema).await
        };
        apply.await.map_err(|error| error.with_context("url", &*url.redacted))
    }

    /// Returns the number of [`MIGRATIONS`](crate::MIGRATIONS) that a database lacks, without applying them.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    pub async fn missing_migrations(url: &str) -> Result<usize> {
        let url = Url::parse(url)?;
        let (hosts, schema) = (Hosts::new(&url)?, url.schema.of_broker()?);
        let connect = || async { hosts.connect().await.map_err(|it| it.explain("connect")) };
        let connection = url.wait_for_server(connect).await?;
        TABLES.missing(&connection.client, &schema).await
    }

    fn client(&self) -> &Arc<Client> {
        &self.handle.client
    }

    async fn inspect(
        &self,
        operation: &'static str,
        exchanges: &[&str],
        queues: &[&str],
    ) -> Result<topology::Found> {
        let inspect = |session: Arc<Session>| async move {
            topology::inspect(&session, operation, exchanges.to_vec(), queues.to_vec(), &[]).await
        };
        self.client().run(operation, inspect).await
    }

    async fn subscribe(
        &self,
        queue: &str,
        options: ConsumerOptions,
    ) -> Result<postrider_core::Consumer> {
        let subscribe = |session: Arc<Session>| {
            let (client, queue, options) =
                (self.client().clone(), Arc::from(queue), options.clone());
            // In a task, so that the reader ends the subscription if the caller no longer waits.
            let task = tokio::spawn(async move {
                let subscription =
                    Subscription::open(&session, &client.events, &queue, &options).await?;
                let consumer = Consumer::new(subscription.clone(), options);
                client.add_consumer(&consumer);
                client.start(consumer.clone(), subscription);
                Ok(Reader(consumer))
            });
            let stopped =
                |_| Err(Error::new(ErrorKind::Closed, "consume", "the runtime has stopped"));
            async move { task.await.unwrap_or_else(stopped) }
        };
        let reader = self.client().run("consume", subscribe).await?;
        Ok(postrider_core::Consumer::new(reader.into_stream(self.handle.clone())))
    }

    /// Forgets temporary resources that are gone, so that the record does not grow forever.
    async fn prune_record(&self, session: &Session) {
        let Some(recorded) = lock(&self.client().record).overgrown() else { return };
        let (exchanges, queues) = topology::names(&recorded);
        let found = topology::inspect(session, "declare", exchanges, queues, &recorded.bindings);
        if let Ok(found) = found.await
            && !session.is_lost()
        {
            lock(&self.client().record).prune(recorded, &found);
        }
    }
}

fn capabilities(max_message_size: u64) -> Capabilities {
    let mut capabilities = Capabilities::minimal();
    capabilities.topology = true;
    capabilities.delayed_publish = Delay::Native;
    capabilities.delayed_retry = Delay::Native;
    capabilities.priority_levels = 32;
    capabilities.delivery_limit = true;
    capabilities.uncounted_release = true;
    capabilities.exact_attempts = true;
    capabilities.max_message_size = Some(max_message_size);
    capabilities.exclusive_consumers = true;
    capabilities.nested_headers = true;
    capabilities.reject_reason = true;
    capabilities.browsing = true;
    capabilities
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Postgres").field(&self.url()).finish()
    }
}

#[async_trait]
impl Transport for Postgres {
    fn url(&self) -> &str {
        &self.client().url
    }

    fn virtual_host(&self) -> String {
        self.virtual_host.clone()
    }

    fn messaging_system(&self) -> Cow<'static, str> {
        "postgresql".into()
    }

    fn env(&self) -> &Env {
        &self.client().options.env
    }

    fn capabilities(&self) -> &Capabilities {
        &self.client().capabilities
    }

    async fn plan(&self, wanted: &Topology) -> Result<Plan> {
        topology::check(wanted)?;
        let plan =
            |session: Arc<Session>| async move { topology::plan(&session, "plan", wanted).await };
        self.client().run("plan", plan).await
    }

    async fn declare(&self, wanted: &Topology) -> Result<()> {
        topology::check(wanted)?;
        let declare = |session: Arc<Session>| async move {
            let queue_ids = topology::declare(&session, wanted).await?;
            lock(&self.client().record).add(wanted, &queue_ids);
            self.prune_record(&session).await;
            Ok(())
        };
        self.client().run("declare", declare).await
    }

    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        let found = self.inspect("adopt", &[], &[&wanted.name]).await?;
        let Some(queue) = found.queue(&wanted.name) else { return Ok(Existing::Missing) };
        let adopted = Topology::new().queue(queue.clone());
        lock(&self.client().record).add(&adopted, &[found.queue_id(&wanted.name)]);
        Ok(Existing::Found(queue))
    }

    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        let found = self.inspect("adopt", &[&wanted.name], &[]).await?;
        let Some(exchange) = found.exchange(&wanted.name) else { return Ok(Existing::Missing) };
        lock(&self.client().record).add(&Topology::new().exchange(exchange.clone()), &[]);
        Ok(Existing::Found(exchange))
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
        let found = self.inspect("has_exchange", &[name], &[]).await?;
        Ok(name.is_empty() || found.exchange(name).is_some())
    }

    async fn remove(&self, unwanted: &Topology) -> Result<()> {
        let remove = |session: Arc<Session>| async move {
            topology::remove(&session, unwanted).await?;
            lock(&self.client().record).remove(unwanted);
            Ok(())
        };
        self.client().run("remove", remove).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        check_name("queue_info", queue)?;
        let count =
            |session: Arc<Session>| async move { topology::queue_info(&session, queue).await };
        self.client().run("queue_info", count).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        check_name("purge", queue)?;
        let deadline = self.env().deadline(self.client().options.operation_timeout);
        let session = self.client().session("purge", deadline).await?;
        topology::purge(&session, queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        Some(self)
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.client().check_open("publisher")?;
        Ok(Arc::new(PostgresPublisher::new(self.handle.clone(), &options, None)?))
    }

    fn recording_publisher(
        &self,
        options: PublisherOptions,
        recording: Arc<dyn Recording>,
    ) -> Option<Arc<dyn Publisher>> {
        if recording.database() != self.database {
            return None;
        }
        Some(Arc::new(PostgresPublisher::new(self.handle.clone(), &options, Some(recording)).ok()?))
    }

    async fn consumer(
        &self,
        queue: &str,
        options: ConsumerOptions,
    ) -> Result<postrider_core::Consumer> {
        check_name("consume", queue)?;
        options.check()?;
        if options.start.is_some() {
            let why = "a start position needs a stream queue, which PostgreSQL does not support";
            return Err(Error::new(ErrorKind::Invalid, "consume", why).with_context("queue", queue));
        }
        self.subscribe(queue, options).await
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.client().events.subscribe()
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        self.client().health()
    }

    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        Some(Box::pin(self.client().flush_pending(deadline)))
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        let client = self.client();
        if !client.begin_closing() {
            return Ok(());
        }
        let subscriptions = client.subscriptions();
        let drained = async {
            for subscription in &subscriptions {
                subscription.settled().await;
            }
            if let Some(link) = client.current_link() {
                link.outbox.idle().await;
            }
            client.flush().await;
        };
        let _checked_below = timeout(deadline, drained).await;
        let unsettled: usize = subscriptions.iter().map(|it| it.counts().1).sum();
        let is_confirmed = client.current_link().is_none_or(|link| link.outbox.is_idle());
        self.handle.stop().await;
        let why = match (unsettled, is_confirmed) {
            (0, true) => return Ok(()),
            (0, false) => "closed at the deadline with unconfirmed messages".to_owned(),
            _ => format!("closed at the deadline; {unsettled} unsettled deliveries were requeued"),
        };
        Err(Error::new(ErrorKind::TimedOut, "close", why).with_context("url", self.url()))
    }
}

#[async_trait]
impl Browser for Postgres {
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>> {
        check_name("browse", queue)?;
        let page = |session: Arc<Session>| async move {
            browsing::page(&session, queue, after, max_messages).await
        };
        self.client().run("browse", page).await
    }

    async fn reserve(&self, queue: &str) -> Result<postrider_core::Consumer> {
        check_name("reserve", queue)?;
        self.subscribe(queue, reservation_options()).await
    }

    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64> {
        check_name("delete", queue)?;
        let delete =
            |session: Arc<Session>| async move { browsing::delete(&session, queue, places).await };
        self.client().run("delete", delete).await
    }
}
