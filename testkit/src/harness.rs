//! Connects the [behaviour suite](crate::behaviour) to a broker and causes faults. All errors fail the test.

#![allow(clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "see the module")]

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use postrider_core::{Error, ErrorKind, Result, Transport};

use crate::{proxy::FaultProxy, raw::RawLogin};

/// Clock and runtime of the tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Clock {
    /// System clock, with two worker threads.
    Real,
    /// Tokio's paused clock, with one thread. Only for brokers inside the test process.
    Virtual,
}

/// Fault that a test can cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Fault {
    /// A connection breaks, by [`ConnectionFaults::cut`].
    ConnectionLoss,
    /// The broker blocks publishers because it is low on memory or disk space.
    Alarm,
    /// The broker accepts publishes but sends no confirms.
    HeldConfirms,
    /// The broker stops and loses transient data.
    Outage,
    /// The broker is killed and loses unwritten data.
    Crash,
    /// The network fails, by a [`FaultProxy`] to [`TestBroker::address`].
    Network,
    /// The broker rejects a login, by [`TestBroker::connect_with`], or revokes permissions, by
    /// [`ConnectionFaults::permit`].
    Refusal,
    /// Another client publishes malformed messages, with [`TestBroker::raw_login`].
    MalformedMessages,
    /// A durable classic queue crashes and restarts with its messages.
    QueueCrash,
    /// A durable classic queue is down.
    QueueOutage,
    /// A quorum queue has lost the majority of its members.
    QuorumLoss,
    /// Another cluster node is down, with the queues of [`TestBroker::declare_on_other_node`].
    NodeOutage,
}

impl Fault {
    /// Whether it affects all clients of the broker.
    pub(crate) fn is_broker_wide(self) -> bool {
        matches!(
            self,
            Self::Alarm | Self::HeldConfirms | Self::Outage | Self::Crash | Self::NodeOutage
        )
    }

    /// Whether its tests disturb other processes on the same broker. Those of the network can change the
    /// heartbeat of the broker, and a queue that is down can delay listings.
    pub(crate) fn is_disruptive(self) -> bool {
        self.lasts() || self == Self::Network
    }

    /// Whether it lasts until [`TestBroker::end`].
    pub(crate) fn lasts(self) -> bool {
        self.is_broker_wide() || matches!(self, Self::QueueOutage | Self::QuorumLoss)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "fault {self:?}")
    }
}

/// Transport and broker under test.
#[async_trait]
pub trait BrokerHarness: fmt::Debug + Send + Sync + 'static {
    /// Prefix of the test names, for example `memory-virtual`.
    fn name(&self) -> &str;

    /// Clock of the tests.
    fn clock(&self) -> Clock;

    /// Supported faults. Tests that need others are listed as not applicable.
    fn faults(&self) -> &[Fault];

    /// Returns the broker for a test that causes `faults`. Tests can share a broker: they use different
    /// names, and those with broker-wide faults run alone.
    async fn broker(&self, faults: &[Fault]) -> Result<Arc<dyn TestBroker>>;

    /// Timeout of one test in real time. Default: 60 seconds.
    fn time_limit(&self) -> Duration {
        Duration::from_secs(60)
    }

    /// Tolerance for delays and expiry. Default: 5 milliseconds on a virtual clock, 1 second on a
    /// real one.
    fn timing_tolerance(&self) -> Duration {
        match self.clock() {
            Clock::Virtual => Duration::from_millis(5),
            Clock::Real => Duration::from_secs(1),
        }
    }

    /// Whether other work, such as a compiler, can delay the tests. If so, upper time limits on a real clock are only checked
    /// on request, as by [`assert_at_most`](crate::wait::assert_at_most). Default: `false`, which always checks them.
    fn is_under_load(&self) -> bool {
        false
    }

    /// Divides the size of load tests, for slow brokers. Default: 1.
    fn divisor(&self) -> usize {
        1
    }

    /// How many connections a load test holds at the same time. Their total stays the same. Default: 50.
    fn concurrent_connections(&self) -> usize {
        50
    }
}

/// Broker of one test.
#[async_trait]
pub trait TestBroker: Send + Sync {
    /// Opens a connection.
    async fn connect(&self) -> Result<Connection>;

    /// Opens a connection with other settings, for [`Fault::Network`] and [`Fault::Refusal`].
    async fn connect_with(&self, _options: &ConnectOptions) -> Result<Connection> {
        Err(unsupported("connect", "connection settings"))
    }

    /// Creates an empty durable queue that any connection can use. The suite calls this for a transport
    /// without the capability `topology`, and [`delete`](Self::delete) after each test.
    async fn create_queue(&self, _name: &str) -> Result<()> {
        let what = "`create_queue`, which a transport without the capability `topology` needs";
        Err(unsupported("create_queue", what))
    }

    /// Address of the broker, for [`Fault::Network`].
    fn address(&self) -> Option<SocketAddr> {
        None
    }

    /// Login for publishers of malformed messages, for [`Fault::MalformedMessages`].
    fn raw_login(&self) -> Option<RawLogin> {
        None
    }

    /// Declares a durable queue that depends on the node of [`Fault::NodeOutage`]: a classic queue
    /// on that node, or a quorum queue with one of its two members there.
    async fn declare_on_other_node(&self, _queue: &str, _is_quorum: bool) -> Result<()> {
        Err(unsupported("declare", "other nodes"))
    }

    /// Lists open connections of this test and queues with `prefix`. The suite polls it after a test
    /// until the list is empty.
    async fn left_over(&self, _prefix: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Deletes the queues and exchanges with `prefix`, except queues with an ID in their name: they are
    /// exclusive and disappear with their connection.
    async fn delete(&self, _prefix: &str) -> Result<()> {
        Ok(())
    }

    /// Starts a broker-wide fault.
    async fn begin(&self, fault: Fault) -> Result<()> {
        Err(unsupported("begin", fault))
    }

    /// Starts a fault of one queue.
    async fn begin_on(&self, fault: Fault, _queue: &str) -> Result<()> {
        Err(unsupported("begin", fault))
    }

    /// Ends a fault on all queues. Does nothing if it has ended already.
    async fn end(&self, fault: Fault) -> Result<()> {
        Err(unsupported("end", fault))
    }
}

fn unsupported(operation: &'static str, what: impl fmt::Display) -> Error {
    let detail = format!("the harness does not support {what}");
    Error::new(ErrorKind::Unsupported, operation, detail)
}

/// Breaks one connection.
#[async_trait]
pub trait ConnectionFaults: Send + Sync {
    /// Breaks the connection without informing the transport.
    async fn cut(&self) -> Result<()>;

    /// Breaks one of the transport's network connections, the next one on each call. Default:
    /// [`cut`](Self::cut).
    async fn cut_part(&self) -> Result<()> {
        self.cut().await
    }

    /// Breaks the connection for good, as if its process was killed. Default: [`cut`](Self::cut), which does not show whether
    /// the messages of a transport return without its help.
    async fn crash(&self) -> Result<()> {
        self.cut().await
    }

    /// Grants or revokes all permissions of the connection's user, for [`Fault::Refusal`].
    async fn permit(&self, _allowed: bool) -> Result<()> {
        Err(unsupported("permit", "permissions"))
    }
}

#[async_trait]
impl ConnectionFaults for FaultProxy {
    async fn cut(&self) -> Result<()> {
        Self::cut(self);
        Ok(())
    }

    async fn crash(&self) -> Result<()> {
        self.refuse();
        Self::cut(self);
        Ok(())
    }
}

#[cfg(feature = "rabbitmq")]
#[async_trait]
impl ConnectionFaults for postrider_transport_inmemory::InMemory {
    async fn cut(&self) -> Result<()> {
        self.drop_connection();
        Ok(())
    }
}

/// Connection settings that differ from the transport's defaults.
#[derive(Debug, Clone, Default)]
pub struct ConnectOptions {
    /// Address of a proxy.
    pub address: Option<SocketAddr>,
    /// Heartbeat in whole seconds.
    pub heartbeat: Option<Duration>,
    /// Password.
    pub password: Option<String>,
    /// Virtual host.
    pub virtual_host: Option<String>,
}

/// Connection that tests can break.
#[derive(Clone)]
pub struct Connection {
    /// Transport under test.
    pub transport: Arc<dyn Transport>,
    wire: Arc<dyn ConnectionFaults>,
}

impl Connection {
    /// Creates a connection that `wire` can break.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, wire: Arc<dyn ConnectionFaults>) -> Self {
        Self { transport, wire }
    }

    /// Calls [`ConnectionFaults::cut`].
    pub async fn cut(&self) {
        self.wire.cut().await.expect("breaking the connection");
    }

    /// Calls [`ConnectionFaults::cut_part`].
    pub async fn cut_part(&self) {
        self.wire.cut_part().await.expect("breaking a part of the connection");
    }

    pub(crate) async fn crash(&self) {
        self.wire.crash().await.expect("breaking the connection for good");
    }

    /// Calls [`ConnectionFaults::permit`].
    pub async fn permit(&self, allowed: bool) {
        self.wire.permit(allowed).await.expect("changing permissions");
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("transport", &self.transport).finish_non_exhaustive()
    }
}
