use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{
    future::{BoxFuture, join_all},
    stream::BoxStream,
};
use postrider_core::{
    Address, Capabilities, Consumer, ConsumerOptions, Env, Error, ErrorKind, Escaped, Exchange,
    Existing, Health, Plan, Publisher, PublisherOptions, Queue, QueueInfo, QueueKind, Replies,
    ReplyAddress, ReplyMode, ReplyOptions, Result, Topology, Transport, TransportEvent, amqp_rules,
    check_name,
    connection::{may_pass, wait_for_broker},
};
use tokio::time::{sleep, timeout};

use crate::{
    Client, ClientHandle, Connection, Connector, ConsumerState, Options,
    admin::{Admin, prune_record},
    blocked_runtime::warn_if_blocked,
    consumer::{ChangingReplies, Deliveries},
    delay::strays,
    error::{is_about_limit, is_about_missing_process},
    existing, lost_exchange,
    permission::with_advice,
    protocol::Call,
    provisioned,
    publisher::AmqpPublisher,
    recovery::attach,
    supervisor::supervise,
};

/// The maximum number of retries if the broker resets the first connection.
const MAX_RESETS: u32 = 4;

/// A failed operation can precede the detection of a lost connection.
const LOSS_TIME: Duration = Duration::from_millis(100);

/// How long a new consumer waits for dropped ones of its queue.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a deletion waits for them. It is short, because the node of the queue may be down.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a new consumer waits for the process of a quorum queue. RabbitMQ lists a new queue before it starts that.
const QUEUE_START_TIMEOUT: Duration = Duration::from_secs(2);

/// Not shorter, because the broker logs each refusal.
const QUEUE_START_PAUSE: Duration = Duration::from_millis(250);

const RESET_PAUSE: Duration = Duration::from_millis(50);

/// Brokers reset some connections if many clients connect simultaneously.
async fn connect_first(connector: &dyn Connector, env: &Env) -> Result<Arc<dyn Connection>> {
    for _ in 0..MAX_RESETS {
        match connector.connect(1).await {
            Err(error) if is_reset(&error) => {
                sleep(RESET_PAUSE.mul_f64(1.0 + env.random_unit())).await;
            }
            connection => return connection,
        }
    }
    connector.connect(1).await
}

fn is_reset(error: &Error) -> bool {
    // Another node has refused the login, which can take seconds each time.
    if error.kind() != ErrorKind::Unavailable && may_pass(error) {
        return false;
    }
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let mut io = causes.filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    io.any(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
}

/// Whether an operation failed because its connection was lost, so that it can be repeated.
async fn was_interrupted<T>(connection: &dyn Connection, outcome: &Result<T>) -> bool {
    outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable)
        && timeout(LOSS_TIME, connection.status().lost()).await.is_ok()
}

/// A [`Transport`] over AMQP, which is restored when its connection is lost.
pub struct AmqpTransport(Arc<ClientHandle>);

impl AmqpTransport {
    /// Opens the first connection. `url` appears in errors and logs, and must not contain a
    /// password.
    ///
    /// # Errors
    ///
    /// The errors of [`Connector::connect`].
    pub async fn open(
        url: String,
        connector: Arc<dyn Connector>,
        options: Options,
    ) -> Result<Self> {
        let (env, patience) = (&options.env, options.wait_for_broker);
        let connect = || connect_first(&*connector, env);
        let connection =
            wait_for_broker(env, &url, patience, options.max_reconnect_pause, connect).await;
        let connection = connection.map_err(|error| error.with_context("url", &*url))?;
        tracing::debug!(url, node = connection.status().node(), "connected");
        let client = Client::new(url, options, connector, connection.clone());
        let supervised = client.clone();
        let (heartbeat, opened) = (client.connector().heartbeat(), client.env().now());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = warn_if_blocked(supervised.env(), supervised.url(), heartbeat, opened) => {}
                () = supervise(&supervised, connection) => {}
            }
            supervised.set_disconnected();
        });
        let handle = Arc::new(ClientHandle::new(client.clone()));
        let (weak, shutdown) = (Arc::downgrade(&handle), client.shutdown().clone());
        let watching = strays::watch(client, move || weak.upgrade().map(Self));
        tokio::spawn(shutdown.run_until_cancelled_owned(watching));
        Ok(Self(handle))
    }

    fn client(&self) -> &Arc<Client> {
        self.0.client()
    }

    fn advised(&self, error: Error) -> Error {
        with_advice(self.client().name_limit(error), self.capabilities().provisioned)
    }

    /// Returns what is restored after a lost connection.
    async fn declare_on(&self, admin: &Admin<'_>, topology: &Topology) -> Result<Topology> {
        admin.restore_targets(self.client(), topology).await?;
        if self.capabilities().provisioned {
            return provisioned::declare(self.client(), admin, topology).await;
        }
        admin.declare(topology).await.map(|()| topology.clone())
    }

    /// Waits for a connection to a broker that can look up queues.
    async fn managed_connection(&self, call: Call) -> Result<Arc<dyn Connection>> {
        let connection = self.client().connection(call).await?;
        connection.topology_refusal(call.operation).map_or(Ok(connection), Err)
    }

    #[cfg(test)]
    pub(crate) const fn handle(&self) -> &Arc<ClientHandle> {
        &self.0
    }

    /// Returns `None` if the broker has closed the connection because of a limit. Try again then, until `call` fails.
    async fn consume(
        &self,
        call: Call,
        queue: &str,
        options: ConsumerOptions,
        replies: Option<ChangingReplies>,
    ) -> Result<Option<Consumer>> {
        let connection = self.client().connection(call).await?;
        if options.timeout.is_some() && !connection.version().cancels_slow_consumers() {
            let why = "a consumer can set its consumer timeout only on RabbitMQ 4.3 or later; remove the \
                       option, and set the timeout on the broker";
            return Err(Error::new(ErrorKind::Unsupported, "consume", why)
                .with_context("queue", queue.to_owned()));
        }
        let consumer = ConsumerState::new(&self.0, queue, options, replies);
        // Stops the consumer if this call is cancelled.
        let deliveries = Deliveries::new(self.0.clone(), consumer.clone());
        // In a task, because only a consumer that is fully attached returns its messages when it stops.
        let attaching = tokio::spawn({
            let connection = connection.clone();
            async move { attach(&connection, call, &consumer).await }
        });
        let attached = attaching.await.map_err(|error| {
            Error::new(ErrorKind::Internal, "consume", "the task of the consumer has ended")
                .with_source(error)
        })?;
        if !was_interrupted(&*connection, &attached).await {
            attached.map_err(|error| self.advised(error))?;
        } else if is_about_limit(&connection.status().cause()) {
            // Restoring this consumer would end each further connection, and the caller would not learn why.
            drop(deliveries);
            sleep(LOSS_TIME).await;
            return Ok(None);
        }
        // After a loss, the supervisor attaches the consumer.
        Ok(Some(Consumer::new(deliveries)))
    }
}

impl fmt::Debug for AmqpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AmqpTransport").field(&self.client().url()).finish()
    }
}

#[async_trait]
impl Transport for AmqpTransport {
    fn url(&self) -> &str {
        self.client().url()
    }

    fn env(&self) -> &Env {
        self.client().env()
    }

    fn capabilities(&self) -> &Capabilities {
        self.client().capabilities()
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        let call = self.client().call("plan");
        loop {
            let connection = self.client().connection(call).await?;
            let admin = Admin::new(&*connection, call);
            let plan = match self.capabilities().provisioned {
                true => provisioned::plan(&admin, topology).await,
                false => admin.plan(topology).await,
            };
            if !was_interrupted(&*connection, &plan).await {
                return plan.map_err(|error| self.client().name_limit(error));
            }
        }
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        let call = self.client().call("declare");
        let (connection, declared) = loop {
            let connection = self.client().connection(call).await?;
            let declared = self.declare_on(&Admin::new(&*connection, call), topology).await;
            if !was_interrupted(&*connection, &declared).await {
                break (connection, declared);
            }
        };
        let declared = match declared.map_err(|error| self.advised(error)) {
            Ok(declared) => declared,
            Err(error) => {
                lost_exchange::report(self.client(), topology, &error).await;
                return Err(error);
            }
        };
        if connection.topology_refusal(call.operation).is_some() {
            return Ok(());
        }
        let needs_pruning = {
            let mut record = self.client().record();
            record.add(&declared);
            record.needs_pruning()
        };
        self.client().declared().notify_waiters();
        if needs_pruning && let Err(error) = prune_record(self.client(), &connection).await {
            // The next declaration tries it again.
            tracing::debug!(error = %Escaped(&error), "cannot check for deleted queues and exchanges");
        }
        Ok(())
    }

    async fn adopt_queue(&self, wanted: &Queue) -> Result<Existing<Queue>> {
        let call = self.client().call("adopt");
        loop {
            let connection = self.managed_connection(call).await?;
            let found = existing::adopt_queue(self.client(), &*connection, call, wanted).await;
            if !was_interrupted(&*connection, &found).await {
                return found.map_err(|error| self.advised(error));
            }
        }
    }

    async fn adopt_exchange(&self, wanted: &Exchange) -> Result<Existing<Exchange>> {
        let call = self.client().call("adopt");
        loop {
            let connection = self.managed_connection(call).await?;
            let admin = Admin::new(&*connection, call);
            let found = existing::adopt_exchange(self.client(), &admin, wanted).await;
            if !was_interrupted(&*connection, &found).await {
                return found.map_err(|error| self.advised(error));
            }
        }
    }

    async fn has_exchange(&self, name: &str) -> Result<bool> {
        let call = self.client().call("has_exchange");
        check_name(call.operation, name)?;
        if name.is_empty() {
            return Ok(true);
        }
        let found = self.managed_connection(call).await?.poll_exchange(call, name).await;
        found.map_err(|error| self.client().name_limit(error.with_context("exchange", name)))
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        let call = self.client().call("remove");
        let connection = self.client().connection(call).await?;
        if let Some(refusal) = connection.topology_refusal(call.operation) {
            return Err(refusal);
        }
        // First, so that deleted resources are not restored.
        let recorded = self.client().record().topology().clone();
        self.client().record().remove(topology);
        // If a queue ends while its consumer is stopping, RabbitMQ ends the session, which other consumers may share.
        let stopping = topology.queues.iter().map(|it| self.client().finish_stopping(&it.name));
        let _late = timeout(REMOVAL_TIMEOUT, join_all(stopping)).await;
        let removed = Admin::new(&*connection, call).remove(topology).await;
        if removed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Locked) {
            let mut record = self.client().record();
            record.add(&recorded);
            // A lock that was lost with its connection must not be acquired again after its release.
            if let [locked] = &topology.queues[..] {
                record.remove_queue(&locked.name);
            }
        }
        if removed.is_ok() {
            topology.queues.iter().for_each(|queue| self.client().notify_removed(&queue.name));
        }
        removed.map_err(|error| self.client().name_limit(error))
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        let call = self.client().call("queue_info");
        loop {
            let connection = self.client().connection(call).await?;
            if let Some(refusal) = connection.topology_refusal(call.operation) {
                return Err(refusal);
            }
            let found = Admin::new(&*connection, call).queue(queue).await;
            if !was_interrupted(&*connection, &found).await {
                let found = found.map_err(|error| self.client().name_limit(error))?;
                return Ok(found.map(|queue| queue.info));
            }
        }
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        let call = self.client().call("purge");
        let connection = self.client().connection(call).await?;
        if let Some(refusal) = connection.topology_refusal(call.operation) {
            return Err(refusal);
        }
        let purged = Admin::new(&*connection, call).purge(queue).await;
        purged.map_err(|error| self.client().name_limit(error))
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.client().connection(self.client().call("publisher")).await?;
        Ok(Arc::new(AmqpPublisher::open(self.0.clone(), options).await?))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        check_name("consume", queue)?;
        options.check()?;
        let error = |kind, why| {
            Err(Error::new(kind, "consume", why).with_context("queue", queue.to_owned()))
        };
        let declared = self.client().record().queue(queue).map(|queue| queue.kind);
        if options.start.is_some() && declared.is_some_and(|kind| kind != QueueKind::Stream) {
            return error(ErrorKind::Invalid, "only stream queues have a start position");
        }
        if options.start.is_some() && !self.capabilities().streams {
            return error(ErrorKind::Unsupported, "this broker does not support stream queues");
        }
        if options.exclusive {
            amqp_rules::check_exclusive_consumer(queue, declared, self.capabilities())?;
        }
        if let Some(connection) = self.client().current_connection() {
            connection.check_address("consume", &Address::queue(queue.to_owned()))?;
        }
        // Otherwise later messages would overtake those that a dropped consumer has prefetched.
        let _late = timeout(HANDOVER_TIMEOUT, self.client().finish_stopping(queue)).await;
        let deadline = self.env().deadline(QUEUE_START_TIMEOUT);
        let may_start = |error: &Error| {
            is_about_missing_process(error.message()) && self.env().now() < deadline
        };
        let call = self.client().call("consume");
        loop {
            match self.consume(call, queue, options.clone(), None).await {
                Err(error) if may_start(&error) => sleep(QUEUE_START_PAUSE).await,
                Err(error) => return Err(error),
                Ok(Some(consumer)) => return Ok(consumer),
                Ok(None) => {}
            }
        }
    }

    async fn replies(&self, options: ReplyOptions) -> Result<Replies> {
        if options.mode == ReplyMode::ExclusiveQueue {
            return Replies::by_exclusive_queue(self, options).await;
        }
        let connection = self.client().connection(self.client().call("replies")).await?;
        connection.check_reply_mode(options.mode)?;
        let consumer_options = options.consumer().with_name(options.name.clone());
        consumer_options.check()?;
        let (call, mode, auto_ack) =
            (self.client().call("consume"), options.mode, options.auto_ack);
        loop {
            let (sender, address) = ReplyAddress::changing();
            let replies = Some(ChangingReplies { mode, auto_ack, address: sender });
            let consuming = self.consume(call, &options.name, consumer_options.clone(), replies);
            if let Some(consumer) = consuming.await? {
                return Ok(Replies::new(consumer, address));
            }
        }
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.client().events().subscribe()
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        let health = self.client().health();
        self.client().history().add_to(health)
    }

    fn flush_pending(&self, deadline: Duration) -> Option<BoxFuture<'_, Result<()>>> {
        Some(Box::pin(self.client().flush_pending(deadline)))
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.client().close(deadline).await
    }
}
