//! Connections to RabbitMQ.
//!
//! Each is a pair of broker connections. One only publishes, because a broker under a resource alarm stops reading from
//! it. The other consumes and administers, because an exclusive queue can only be consumed on the connection that
//! declared it.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{
    StreamExt,
    future::{join, try_join},
};
use lapin::{Channel, ConnectionProperties, tcp::AsyncTcpStream, uri::AMQPUri};
use postrider_amqp::{
    Administration, Call, Client, Connection, ConnectionStatus, Connector, ConsumerState, Endpoint,
    Node, PublisherLink, QueueRequest, Turns, Version, connect_error, connection_lost, no_answer,
    wait_for_answer,
};
use postrider_core::{Capabilities, Env, Envelope, Error, ErrorKind, ReplyMode, Result};
use tokio::{
    sync::{OnceCell, oneshot},
    time::{timeout, timeout_at},
};
use tokio_util::task::TaskTracker;

use crate::{
    consumer,
    error::{handshake_error, translate},
    exchange_cache::ExchangeCache,
    publisher::PublisherChannel,
    requests::Requests,
    wire::{Greeting, LapinRuntime, Wire, disable_logs},
};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request waits for the channel of others before it opens one.
const BUSY_TIMEOUT: Duration = Duration::from_millis(20);

/// Timeout for the end of the consumers of a lost connection.
const CONSUMERS_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection is replaced when fewer channel numbers are left, or half of them if that is less.
const MIN_FREE_CHANNELS: u16 = 256;

/// Bytes of a frame that are reserved for properties, and for the death history that the broker adds.
const HEADER_MARGIN: usize = 16 * 1024;

#[derive(Clone)]
pub(crate) struct Amqp091Connector {
    pub(crate) broker: AMQPUri,
    pub(crate) endpoint: Endpoint,
    /// Whether its connections only delete a queue; see `deletion.rs`.
    pub(crate) is_separate: bool,
}

impl fmt::Debug for Amqp091Connector {
    /// Omits the URI, which contains the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Amqp091Connector").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

struct BrokerConnection {
    lapin: lapin::Connection,
    wire: Arc<Wire>,
}

impl Amqp091Connector {
    async fn open(
        &self,
        node: &Node,
        purpose: &str,
        status: &Arc<ConnectionStatus>,
    ) -> Result<BrokerConnection> {
        let socket = node.connect().await?;
        let env = self.endpoint.env.clone();
        let (wire, stream) = Wire::start(socket, status.clone(), self.heartbeat(), env);
        let runtime = LapinRuntime::of(&stream);
        let stream = Mutex::new(Some(stream));
        // lapin calls it in the thread that reads and writes.
        let connect = async move |_: AMQPUri, _| {
            disable_logs();
            let stream = stream.lock().unwrap_or_else(PoisonError::into_inner).take();
            let stream =
                stream.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotConnected))?;
            Ok(AsyncTcpStream::Plain(stream))
        };
        let name = format!("{} ({purpose})", self.endpoint.connection_name);
        let properties = ConnectionProperties::default()
            .with_connection_name(name.into())
            .with_client_property("product".into(), "Postrider".into())
            .with_client_property("version".into(), env!("CARGO_PKG_VERSION").into());
        let mut broker = self.broker.clone();
        let login = &mut broker.authority.userinfo;
        login.username = node.user().unwrap_or(&login.username).to_owned();
        login.password = node.password().unwrap_or(&login.password).to_owned();
        let opening = lapin::Connection::connector(broker, runtime, connect, properties).await;
        match opening {
            Ok(lapin) => {
                end_after_error(&lapin, status.clone());
                let timeout = Duration::from_secs(lapin.configuration().heartbeat().into());
                wire.send_heartbeats(timeout).map_err(connect_error)?;
                Ok(BrokerConnection { lapin, wire })
            }
            Err(error) => Err(handshake_error(&wire, status, translate("connect", error))),
        }
    }

    async fn open_both(&self, node: Node, epoch: u64) -> Result<Arc<Amqp091Connection>> {
        let status = Arc::new(ConnectionStatus::new(epoch));
        // The first error ends both, because the other connection may be waiting for a server that never answers.
        let (publishing, consuming) = try_join(
            self.open(&node, "publishing", &status),
            self.open(&node, "consuming", &status),
        )
        .await?;
        let Some(Greeting::Amqp091(Some(version))) = consuming.wire.greeting() else {
            join(publishing.close(), consuming.close()).await;
            let why = "the server is not RabbitMQ, or its version is unknown";
            return Err(Error::new(ErrorKind::Unsupported, "connect", why));
        };
        Ok(Arc::new(Amqp091Connection {
            requests: Requests::new(status.clone(), consuming.wire.clone()),
            turns: Turns::default(),
            separate_connector: (!self.is_separate)
                .then(|| Arc::new(Self { is_separate: true, ..self.clone() }) as _),
            status,
            version,
            env: self.endpoint.env.clone(),
            frame_max: publishing.lapin.configuration().frame_max() as usize,
            publishing,
            consuming,
            exchanges: ExchangeCache::default(),
            closed: OnceCell::new(),
            consumers: TaskTracker::new(),
            failed_channels: AtomicU16::new(0),
        }))
    }
}

#[async_trait]
impl Connector for Amqp091Connector {
    fn protocol(&self) -> &'static str {
        "AMQP 0.9.1"
    }

    fn heartbeat(&self) -> Option<Duration> {
        let seconds = self.broker.query.heartbeat.filter(|seconds| *seconds > 0)?;
        Some(Duration::from_secs(seconds.into()))
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        self.endpoint.open(epoch, |node| self.open_both(node, epoch)).await
    }
}

/// After an error of its own, lapin fails all calls, but keeps the socket until its thread next wakes.
fn end_after_error(lapin: &lapin::Connection, status: Arc<ConnectionStatus>) {
    let (events, state) = (lapin.events_listener(), lapin.status().clone());
    tokio::spawn(async move {
        let mut events = std::pin::pin!(events.take_until(status.lost()));
        while let Some(event) = events.next().await {
            if let lapin::Event::Error(error) = event
                && state.errored()
            {
                status.set_cause(format!("the connection failed: {error}"));
                status.end();
            }
        }
    });
}

impl BrokerConnection {
    async fn close(&self) {
        if self.lapin.status().connected() {
            // A blocked or broken connection does not answer.
            let _late = timeout(CLOSE_TIMEOUT, self.lapin.close(200, "OK".into())).await;
        }
        self.wire.close();
    }
}

pub(crate) struct Amqp091Connection {
    status: Arc<ConnectionStatus>,
    version: Version,
    pub(crate) env: Env,
    /// The negotiated maximum frame size in bytes.
    frame_max: usize,
    publishing: BrokerConnection,
    consuming: BrokerConnection,
    exchanges: ExchangeCache,
    requests: Arc<Requests>,
    turns: Turns,
    separate_connector: Option<Arc<dyn Connector>>,
    closed: OnceCell<()>,
    consumers: TaskTracker,
    /// The number of channels that ended with an error. lapin cannot reuse their numbers.
    failed_channels: AtomicU16,
}

impl fmt::Debug for Amqp091Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Amqp091Connection")
            .field("epoch", &self.status.epoch())
            .finish_non_exhaustive()
    }
}

impl Amqp091Connection {
    pub(crate) fn is_lost(&self) -> bool {
        self.status.is_lost()
    }

    pub(crate) const fn frame_max(&self) -> usize {
        self.frame_max
    }

    pub(crate) const fn publishing_wire(&self) -> &Arc<Wire> {
        &self.publishing.wire
    }

    pub(crate) const fn consuming_wire(&self) -> &Arc<Wire> {
        &self.consuming.wire
    }

    pub(crate) const fn exchanges(&self) -> &ExchangeCache {
        &self.exchanges
    }

    pub(crate) const fn requests(&self) -> &Arc<Requests> {
        &self.requests
    }

    /// `None` if this is a separate connection itself.
    pub(crate) const fn separate_connector(&self) -> Option<&Arc<dyn Connector>> {
        self.separate_connector.as_ref()
    }

    pub(crate) const fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Checks whether an exchange exists, in the cache first.
    pub(crate) async fn has_exchange_cached(&self, call: Call, name: &str) -> Result<bool> {
        if let Some(exists) = self.exchanges.get(name, self.env.now()) {
            return Ok(exists);
        }
        let lookup = timeout_at(call.deadline, self.exchanges.lookup.lock()).await;
        let _lookup = lookup.map_err(|_| no_answer(call.operation))?;
        if let Some(exists) = self.exchanges.get(name, self.env.now()) {
            return Ok(exists);
        }
        let exists = self.has_exchange(call, name).await?;
        self.exchanges.insert(name, exists, self.env.now());
        Ok(exists)
    }

    // Channels

    pub(crate) async fn publishing_channel(&self, call: Call) -> Result<Channel> {
        self.open_channel(&self.publishing, call).await
    }

    pub(crate) async fn consuming_channel(&self, call: Call) -> Result<Channel> {
        self.open_channel(&self.consuming, call).await
    }

    /// lapin repeats the error of a failed channel for later channels with its number, so this tries the next one.
    async fn open_channel(&self, connection: &BrokerConnection, call: Call) -> Result<Channel> {
        loop {
            let opening = connection.lapin.create_channel();
            match wait_for_answer(&self.status, call, opening).await? {
                Ok(channel) => return Ok(channel),
                Err(error) if error.is_amqp_soft_error() && !self.is_lost() => {}
                Err(error) => return Err(translate(call.operation, error)),
            }
        }
    }

    /// Ends the connection when it runs out of channel numbers.
    pub(crate) fn count_failed_channel(&self) {
        let failed = self.failed_channels.fetch_add(1, Ordering::AcqRel);
        let max = self.consuming.lapin.configuration().channel_max();
        if failed >= max.saturating_sub(MIN_FREE_CHANNELS).max(max / 2) {
            self.status.set_cause("too many channels ended with errors");
            self.status.end();
        }
    }

    /// Sends a request on a channel of its own. `about` is set if the broker may wait for the node of a queue.
    pub(crate) async fn administer<T, F>(
        &self,
        call: Call,
        about: Option<(QueueRequest, &str)>,
        request: impl FnOnce(Channel) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = lapin::Result<T>> + Send + 'static,
    {
        let turn = match about {
            Some((kind, queue)) => Some(self.turns.take(&self.status, call, kind, queue).await?),
            None => None,
        };
        let current = timeout(BUSY_TIMEOUT, self.requests.current.lock()).await;
        let channel = match self.requests.take_spare() {
            Some(channel) => channel,
            None => self.consuming_channel(call).await?,
        };
        let (requests, request) = (self.requests.clone(), request(channel.clone()));
        let (sender, answer) = oneshot::channel();
        tokio::spawn(async move {
            let answer = requests.answer(call.operation, &channel, request).await;
            drop(turn);
            let unused = if answer.is_ok() { requests.keep_spare(channel) } else { Some(channel) };
            let _abandoned = sender.send(answer);
            if let Some(channel) = unused {
                requests.close(&channel).await;
            }
        });
        let mut answer = std::pin::pin!(wait_for_answer(&self.status, call, answer));
        let prompt = timeout(BUSY_TIMEOUT, &mut answer).await;
        drop(current);
        let answer = match prompt {
            Ok(answer) => answer?,
            Err(_elapsed) => answer.await?,
        };
        answer.unwrap_or_else(|_| Err(connection_lost(call.operation)))
    }

    /// lapin may never complete `answer` after the connection is lost.
    pub(crate) async fn wait_for<T>(
        &self,
        call: Call,
        answer: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T> {
        wait_for_answer(&self.status, call, answer).await?.map_err(|error| {
            if error.is_amqp_soft_error() {
                self.count_failed_channel();
            }
            translate(call.operation, error)
        })
    }

    /// Does nothing if the connection is lost.
    pub(crate) async fn close_channel(&self, channel: &Channel) {
        let _late = timeout(CLOSE_TIMEOUT, self.requests.close(channel)).await;
    }

    /// Keeps the channel until the connection is closed.
    pub(crate) fn retire(&self, channel: &Channel) {
        self.requests.retire(channel);
    }

    pub(crate) fn spawn_consumer(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.consumers.spawn(task);
    }

    async fn close_both(&self) {
        self.status.end();
        let _late = timeout(CONSUMERS_TIMEOUT, self.consumers_ended()).await;
        join(self.publishing.close(), self.consuming.close()).await;
        self.requests.clear();
    }
}

#[async_trait]
impl Connection for Amqp091Connection {
    fn status(&self) -> &ConnectionStatus {
        &self.status
    }

    fn version(&self) -> Version {
        self.version
    }

    fn capabilities(&self) -> Capabilities {
        self.version.capabilities()
    }

    /// Checks that the headers fit into one frame.
    fn check_envelope(&self, operation: &'static str, envelope: &Envelope) -> Result<()> {
        let (size, max) =
            (envelope.message.headers.wire_bytes(), self.frame_max.saturating_sub(HEADER_MARGIN));
        if size <= max {
            return Ok(());
        }
        let why = format!("the headers have {size} bytes; the maximum is {max}");
        let error = Error::new(ErrorKind::Invalid, operation, why);
        Err(error.with_context("address", envelope.address.to_string()))
    }

    fn check_reply_mode(&self, mode: ReplyMode) -> Result<()> {
        if mode == ReplyMode::TemporaryQueue {
            return Ok(());
        }
        let why = "AMQP 0.9.1 supports replies through queues only";
        let error = Error::new(ErrorKind::Unsupported, "replies", why);
        Err(error.with_context("mode", format!("{mode:?}")))
    }

    async fn consume(self: Arc<Self>, call: Call, consumer: &Arc<ConsumerState>) -> Result<()> {
        consumer::consume(self, call, consumer).await
    }

    async fn open_publisher(
        self: Arc<Self>,
        call: Call,
        _: &Arc<Client>,
        window: usize,
    ) -> Result<Arc<dyn PublisherLink>> {
        Ok(PublisherChannel::open(self, call, window, true).await?)
    }

    async fn open_unconfirmed_publisher(
        self: Arc<Self>,
        call: Call,
        _: &Arc<Client>,
        window: usize,
    ) -> Result<Arc<dyn PublisherLink>> {
        Ok(PublisherChannel::open(self, call, window, false).await?)
    }

    async fn renew_token(&self, call: Call, token: &str) -> Result<()> {
        // The publishing one last, because it is not read during a resource alarm.
        for BrokerConnection { lapin, .. } in [&self.consuming, &self.publishing] {
            self.wait_for(call, lapin.update_secret(token.into(), "renewal".into())).await?;
        }
        Ok(())
    }

    fn close_spare(&self) {
        self.requests.close_spare();
    }

    async fn consumers_ended(&self) {
        self.consumers.close();
        self.consumers.wait().await;
    }

    /// Concurrent calls wait for the first, because lapin leaks a task if a connection is closed twice.
    async fn close(&self) {
        self.closed.get_or_init(|| self.close_both()).await;
    }

    fn abandon(&self) {
        let wires = [&self.consuming.wire, &self.publishing.wire];
        // Both first, because the end of one wakes the consumers.
        wires.iter().for_each(|wire| wire.outgoing().abort());
        wires.iter().for_each(|wire| wire.close());
    }
}
