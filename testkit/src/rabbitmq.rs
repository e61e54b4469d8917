//! Tests on RabbitMQ.
//!
//! `scripts/brokers up --all` starts the brokers and prints the environment variables with their URLs.
//! A transport's test target calls [`main`] with a function that connects.

#[cfg(feature = "patterns")]
mod hostile_traffic;
mod management;
#[cfg(feature = "tls")]
pub mod tls;

use std::{
    env,
    fmt::Display,
    mem,
    net::{SocketAddr, ToSocketAddrs},
    process::ExitCode,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::{Env, Error, ErrorKind, Result, Transport};
use serde_json::json;
use tokio::{process::Command, sync::OnceCell, time::sleep};

#[cfg(feature = "patterns")]
pub use self::hostile_traffic::hostile_traffic;
pub use self::management::Management;
use crate::{
    behaviour,
    harness::{
        BrokerHarness, Clock, ConnectOptions, Connection, ConnectionFaults, Fault, TestBroker,
    },
    lock,
    proxy::{Direction, FaultProxy},
    raw::RawLogin,
};

const BROKERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/brokers");

const ALARM: &str = "{resource_limit, memory, node()}";

/// Cluster node that `scripts/brokers stop-member` stops.
const OTHER_NODE: &str = "prcluster3@localhost";

/// Restarts a classic queue with its messages.
const START_QUEUE: &str = "Process = rabbit_amqqueue_sup_sup:start_queue_process(node(), Queue), \
                           {new, _} = gen_server2:call(Process, {init, {self(), non_clean_shutdown}})";

/// Adds a second member that never starts to a quorum queue, which then has no majority. RabbitMQ
/// closes the connection of a new consumer after 65 seconds.
const ADD_MEMBER: &str =
    "{ok, _, _} = ra:add_member(amqqueue:get_pid(Queue), {absent_member, node()})";

const REMOVE_MEMBER: &str = "{resource, Host, queue, Name} = amqqueue:get_name(Queue), \
                             ok = rabbit_quorum_queue:force_shrink_member_to_current_member(Host, Name)";

const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// Connection settings for the transport under test.
#[derive(Debug, Clone)]
pub struct Login {
    /// Address of the broker or a proxy.
    pub address: SocketAddr,
    /// User, and name of the connection.
    pub user: String,
    /// Password.
    pub password: String,
    /// Virtual host.
    pub virtual_host: String,
    /// Heartbeat in whole seconds. Default: the transport's.
    pub heartbeat: Option<Duration>,
}

impl Login {
    /// Returns the URL with this scheme.
    #[must_use]
    pub fn url(&self, scheme: &str) -> String {
        let Self { address, user, password, virtual_host, heartbeat } = self;
        let virtual_host = virtual_host.replace('/', "%2f");
        let heartbeat = heartbeat
            .map_or_else(String::new, |heartbeat| format!("?heartbeat={}", heartbeat.as_secs()));
        format!("{scheme}://{user}:{password}@{address}/{virtual_host}{heartbeat}")
    }
}

/// RabbitMQ version under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    name: &'static str,
    version: &'static str,
    url_variable: &'static str,
    management_variable: &'static str,
}

impl Release {
    /// Newest supported version.
    pub const NEWEST: Self = Self {
        name: "rabbitmq-4.3",
        version: "4.3",
        url_variable: "POSTRIDER_AMQP_URL",
        management_variable: "POSTRIDER_AMQP_MANAGEMENT_URL",
    };

    /// Oldest supported version.
    pub const OLDEST: Self = Self {
        name: "rabbitmq-4.0",
        version: "4.0",
        url_variable: "POSTRIDER_AMQP_URL_40",
        management_variable: "POSTRIDER_AMQP_MANAGEMENT_URL_40",
    };

    /// The newest and the oldest version.
    pub const ALL: &[Self] = &[Self::NEWEST, Self::OLDEST];

    /// Cluster of the newest version, for [`Fault::NodeOutage`].
    const CLUSTER: Self = Self {
        name: "rabbitmq-cluster",
        version: "cluster",
        url_variable: "POSTRIDER_AMQP_URL_CLUSTER",
        management_variable: "POSTRIDER_AMQP_MANAGEMENT_URL_CLUSTER",
    };

    /// Second broker of the newest version, for disruptive faults.
    const SPARE: Self = Self {
        name: "rabbitmq-spare",
        version: "spare",
        url_variable: "POSTRIDER_AMQP_URL_SPARE",
        management_variable: "POSTRIDER_AMQP_MANAGEMENT_URL_SPARE",
    };

    /// Returns the harness of this version, with the arguments of [`main`].
    ///
    /// Unlike those of [`harnesses`], its tests do not depend on the environment: they fail if their broker does not run. For
    /// [`Fault::NodeOutage`], that is the cluster of `scripts/brokers`.
    #[must_use]
    pub fn harness(self, connect: Connect, heartbeat: Option<Duration>) -> Arc<dyn BrokerHarness> {
        Arc::new(RabbitMq::new(self, connect, heartbeat))
    }

    pub(crate) const fn name(self) -> &'static str {
        self.name
    }

    fn variable(self, name: &str) -> Result<String> {
        env::var(name).map_err(|_| {
            let up = format!("scripts/brokers up --version {}", self.version);
            let message = format!("{name} is not set; run `eval \"$({up})\"`");
            Error::new(ErrorKind::Unavailable, "connect", message)
        })
    }

    pub(crate) fn login(self) -> Result<RawLogin> {
        let url = self.variable(self.url_variable)?;
        let rest = url.split_once("://").map_or(&*url, |(_, rest)| rest);
        let (credentials, host) = rest.rsplit_once('@').unwrap_or(("guest:guest", rest));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let host = host.split('/').next().unwrap_or_default();
        let mut addresses = host.to_socket_addrs().map_err(|error| failed(host, error))?;
        let address = addresses.next().ok_or_else(|| failed(host, "no address"))?;
        Ok(RawLogin { address, user: user.to_owned(), password: password.to_owned() })
    }
}

/// Connects the transport under test. It should reconnect at least once a second.
pub type Connect = fn(Login) -> BoxFuture<'static, Result<Arc<dyn Transport>>>;

/// Runs the [behaviour suite](crate::behaviour) on all RabbitMQ versions in the environment. The test
/// target needs `harness = false`.
///
/// `heartbeat` is set on the broker for the tests of network faults and outages, in whole seconds. AMQP 1.0
/// needs this because clients cannot choose how long the broker waits. These tests use the broker of
/// `scripts/brokers up --version spare` if it runs.
#[must_use]
pub fn main(connect: Connect, heartbeat: Option<Duration>) -> ExitCode {
    behaviour::main(&harnesses(connect, heartbeat))
}

/// Returns the harnesses that [`main`] uses, for other test suites.
#[must_use]
pub fn harnesses(connect: Connect, heartbeat: Option<Duration>) -> Vec<Arc<dyn BrokerHarness>> {
    let oldest = Release::OLDEST;
    let mut releases = vec![Release::NEWEST];
    if env::var_os(oldest.url_variable).is_some() {
        releases.push(oldest);
    } else {
        eprintln!("skipping {}: {} is not set", oldest.name, oldest.url_variable);
    }
    let has_cluster = env::var_os(Release::CLUSTER.url_variable).is_some();
    let harness = |release| RabbitMq { has_cluster, ..RabbitMq::new(release, connect, heartbeat) };
    releases
        .into_iter()
        .map(|release| Arc::new(harness(release)) as Arc<dyn BrokerHarness>)
        .collect()
}

#[derive(Debug, Clone)]
struct RabbitMq {
    release: Release,
    connect: Connect,
    heartbeat: Option<Duration>,
    heartbeat_is_set: Arc<OnceCell<()>>,
    has_cluster: bool,
}

fn failed(what: &str, error: impl Display) -> Error {
    Error::new(ErrorKind::Internal, "control RabbitMQ", format!("{what}: {error}"))
}

/// Whether a name contains a UUID.
pub(crate) fn has_id(name: &str) -> bool {
    name.as_bytes().windows(36).any(|window| {
        let mut bytes = window.iter().enumerate();
        bytes.all(|(place, byte)| match place {
            8 | 13 | 18 | 23 => *byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
    })
}

impl RabbitMq {
    fn new(release: Release, connect: Connect, heartbeat: Option<Duration>) -> Self {
        Self { release, connect, heartbeat, heartbeat_is_set: Arc::default(), has_cluster: true }
    }

    async fn script(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new(BROKERS)
            .args(arguments)
            .args(["--version", self.release.version])
            .output()
            .await
            .map_err(|error| failed(BROKERS, error))?;
        if output.status.success() {
            return Ok(());
        }
        Err(failed(&arguments.join(" "), String::from_utf8_lossy(&output.stderr)))
    }

    /// Evaluates Erlang expressions on the broker.
    async fn eval(&self, expressions: &str) -> Result<()> {
        self.script(&["ctl", "eval", &format!("{expressions}.")]).await
    }

    /// Sets the heartbeat, which the broker forgets when it stops.
    async fn set_heartbeat(&self) -> Result<()> {
        let Some(heartbeat) = self.heartbeat else { return Ok(()) };
        let seconds = heartbeat.as_secs();
        self.eval(&format!("application:set_env(rabbit, heartbeat, {seconds})")).await
    }
}

#[async_trait]
impl BrokerHarness for RabbitMq {
    fn name(&self) -> &str {
        self.release.name
    }

    fn clock(&self) -> Clock {
        Clock::Real
    }

    fn faults(&self) -> &[Fault] {
        const FAULTS: &[Fault] = &[
            Fault::ConnectionLoss,
            Fault::HeldConfirms,
            Fault::Alarm,
            Fault::Outage,
            Fault::Crash,
            Fault::Network,
            Fault::Refusal,
            Fault::MalformedMessages,
            Fault::QueueCrash,
            Fault::QueueOutage,
            Fault::QuorumLoss,
            Fault::NodeOutage,
        ];
        let missing = match self.release {
            Release::NEWEST => usize::from(!self.has_cluster),
            // RabbitMQ 4.0 deletes a quorum queue that is shrunk to its last member.
            _ => 2,
        };
        &FAULTS[..FAULTS.len() - missing]
    }

    async fn broker(&self, faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        let is_disruptive = faults.iter().any(|fault| fault.is_disruptive());
        let has_spare =
            self.release == Release::NEWEST && env::var_os(Release::SPARE.url_variable).is_some();
        let harness = if faults.contains(&Fault::NodeOutage) {
            Self::new(Release::CLUSTER, self.connect, self.heartbeat)
        } else if is_disruptive && has_spare {
            Self { release: Release::SPARE, ..self.clone() }
        } else {
            self.clone()
        };
        let login = harness.release.login()?;
        let management =
            Management::new(&harness.release.variable(harness.release.management_variable)?);
        if is_disruptive {
            harness.heartbeat_is_set.get_or_try_init(|| harness.set_heartbeat()).await?;
        }
        let proxy = if faults.contains(&Fault::HeldConfirms) {
            let proxy = FaultProxy::start(login.address).await;
            Some(Arc::new(proxy.map_err(|error| failed("starting a proxy", error))?))
        } else {
            None
        };
        Ok(Arc::new(Broker {
            harness,
            login,
            proxy,
            management,
            users: Mutex::default(),
            failed_queues: Mutex::default(),
        }))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(300)
    }

    fn is_under_load(&self) -> bool {
        true
    }
}

struct Broker {
    harness: RabbitMq,
    login: RawLogin,
    proxy: Option<Arc<FaultProxy>>,
    management: Management,
    /// One for each connection, see [`Management`].
    users: Mutex<Vec<String>>,
    failed_queues: Mutex<Vec<(Fault, String)>>,
}

impl Broker {
    /// Evaluates an Erlang expression in which `Queue` is the record of a queue.
    async fn eval_on(&self, queue: &str, expression: &str) -> Result<()> {
        let name = format!("{{resource, <<\"/\">>, queue, <<\"{queue}\">>}}");
        let lookup = format!("{{ok, Queue}} = rabbit_amqqueue:lookup({name})");
        self.harness.eval(&format!("{lookup}, {expression}")).await
    }

    async fn end_on_queues(&self, fault: Fault, expression: &str) -> Result<()> {
        let failed = mem::take(&mut *lock(&self.failed_queues));
        let (ending, others): (Vec<_>, _) =
            failed.into_iter().partition(|(other, _)| *other == fault);
        *lock(&self.failed_queues) = others;
        for (_, queue) in ending {
            self.eval_on(&queue, expression).await?;
        }
        Ok(())
    }

    fn proxy(&self) -> Result<&FaultProxy> {
        self.proxy.as_deref().ok_or_else(|| failed("holding confirms", "the test has no proxy"))
    }
}

#[async_trait]
impl TestBroker for Broker {
    async fn connect(&self) -> Result<Connection> {
        self.connect_with(&ConnectOptions::default()).await
    }

    async fn connect_with(&self, options: &ConnectOptions) -> Result<Connection> {
        let user = format!("test-{}", Env::system().new_id());
        match self.management.make_user(&user).await {
            Ok(()) => lock(&self.users).push(user.clone()),
            Err(error) if self.management.is_reachable().await => return Err(error),
            // The broker is down, which the transport has to report.
            Err(_) => {}
        }
        let address = self.proxy.as_ref().map_or(self.login.address, |proxy| proxy.address());
        let login = Login {
            address: options.address.unwrap_or(address),
            user: user.clone(),
            password: options.password.clone().unwrap_or_else(|| user.clone()),
            virtual_host: options.virtual_host.clone().unwrap_or_else(|| "/".to_owned()),
            heartbeat: options.heartbeat,
        };
        let transport = (self.harness.connect)(login).await?;
        let management = self.management.clone();
        let proxy = self.proxy.clone();
        let faults = UserConnections { user, management, proxy, parts_cut: AtomicUsize::new(0) };
        Ok(Connection::new(transport, Arc::new(faults)))
    }

    fn address(&self) -> Option<SocketAddr> {
        Some(self.login.address)
    }

    fn raw_login(&self) -> Option<RawLogin> {
        Some(self.login.clone())
    }

    async fn declare_on_other_node(&self, queue: &str, is_quorum: bool) -> Result<()> {
        if !is_quorum {
            return self.management.declare_classic_queue_on(OTHER_NODE, queue).await;
        }
        let arguments = json!({ "x-queue-type": "quorum", "x-quorum-initial-group-size": 1 });
        self.management.declare_queue(queue, arguments).await?;
        let add_member = format!(
            "{{resource, Host, queue, Name}} = amqqueue:get_name(Queue), \
             ok = rabbit_quorum_queue:add_member(Host, Name, '{OTHER_NODE}', 10000)"
        );
        self.eval_on(queue, &add_member).await
    }

    async fn left_over(&self, prefix: &str) -> Result<Vec<String>> {
        let users = lock(&self.users).clone();
        let mut left = Vec::new();
        for user in users {
            let connections = self.management.connections(&user).await?;
            if connections.is_empty() {
                self.management.remove_user(&user).await?;
                let mut users = lock(&self.users);
                users.retain(|other| *other != user);
            }
            left.extend(connections.into_iter().map(|name| format!("connection '{name}'")));
        }
        let queues = self.management.queues().await?;
        let queues = queues.into_iter().filter(|queue| queue.starts_with(prefix));
        left.extend(queues.map(|queue| format!("queue '{queue}'")));
        Ok(left)
    }

    async fn delete(&self, prefix: &str) -> Result<()> {
        let delays = |name: &str| name.starts_with("postrider.delay.") && name.contains(prefix);
        let queues = self.management.queues().await?;
        if queues.iter().any(|queue| delays(queue)) {
            // Deleting a delay queue while it starts stops all dead-letter workers of the broker.
            sleep(Duration::from_millis(500)).await;
        }
        for queue in queues {
            if delays(&queue) || queue.strip_prefix(prefix).is_some_and(|name| !has_id(name)) {
                // Fails if the queue is exclusive.
                let _locked = self.management.delete_queue(&queue).await;
            }
        }
        for exchange in self.management.exchanges().await? {
            if delays(&exchange) || exchange.starts_with(prefix) {
                self.management.delete_exchange(&exchange).await?;
            }
        }
        Ok(())
    }

    async fn begin(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::HeldConfirms => self.proxy()?.stall(Direction::ToClient),
            Fault::Alarm => {
                self.harness.eval(&format!("rabbit_alarm:set_alarm({{{ALARM}, []}})")).await?;
            }
            Fault::Outage => self.harness.script(&["stop"]).await?,
            Fault::Crash => self.harness.script(&["kill"]).await?,
            Fault::NodeOutage => self.harness.script(&["stop-member"]).await?,
            other => return Err(failed("begin", other)),
        }
        Ok(())
    }

    async fn begin_on(&self, fault: Fault, queue: &str) -> Result<()> {
        let expression = match fault {
            Fault::QueueCrash => "exit(amqqueue:get_pid(Queue), kill)",
            Fault::QueueOutage => "exit(amqqueue:get_pid(Queue), shutdown)",
            Fault::QuorumLoss => ADD_MEMBER,
            other => return Err(failed("begin", other)),
        };
        if fault.lasts() {
            lock(&self.failed_queues).push((fault, queue.to_owned()));
        }
        self.eval_on(queue, expression).await
    }

    async fn end(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::HeldConfirms => self.proxy()?.heal(),
            Fault::Alarm => {
                self.harness.eval(&format!("rabbit_alarm:clear_alarm({ALARM})")).await?;
            }
            Fault::Outage | Fault::Crash => {
                self.harness.script(&["start"]).await?;
                self.harness.set_heartbeat().await?;
            }
            Fault::NodeOutage => self.harness.script(&["start-member"]).await?,
            Fault::QueueOutage => self.end_on_queues(fault, START_QUEUE).await?,
            Fault::QuorumLoss => self.end_on_queues(fault, REMOVE_MEMBER).await?,
            other => return Err(failed("end", other)),
        }
        Ok(())
    }
}

struct UserConnections {
    user: String,
    management: Management,
    proxy: Option<Arc<FaultProxy>>,
    parts_cut: AtomicUsize,
}

#[async_trait]
impl ConnectionFaults for UserConnections {
    async fn cut(&self) -> Result<()> {
        // If the broker closed the connection, the proxy would forward the confirms it holds.
        if let Some(proxy) = &self.proxy {
            proxy.cut();
            return Ok(());
        }
        let deadline = Env::system().now() + LIST_TIMEOUT;
        // The transport may be reconnecting.
        while self.management.connections(&self.user).await?.is_empty() {
            if Env::system().now() > deadline {
                return Err(failed("cut", "the user has no connection"));
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.management.close_all(&self.user).await
    }

    async fn cut_part(&self) -> Result<()> {
        let turn = self.parts_cut.fetch_add(1, Ordering::AcqRel);
        let deadline = Env::system().now() + LIST_TIMEOUT;
        loop {
            let mut parts = self.management.named_connections(&self.user).await?;
            parts.sort();
            let mut listed: Vec<_> = parts.iter().map(|(_, connection)| connection).collect();
            let mut open = self.management.connections(&self.user).await?;
            listed.sort();
            open.sort();
            // The list with names lags behind, and lost connections may still be closing.
            let is_current =
                listed.into_iter().eq(&open) && parts.windows(2).all(|pair| pair[0].0 != pair[1].0);
            if is_current && !parts.is_empty() {
                let (_, connection) = &parts[turn % parts.len()];
                if self.management.close(connection).await? {
                    return Ok(());
                }
            }
            if Env::system().now() > deadline {
                return Err(failed("cut_part", "the broker does not list the connections"));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn permit(&self, allowed: bool) -> Result<()> {
        self.management.permit(&self.user, "/", allowed).await
    }
}
