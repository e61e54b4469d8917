//! Tests on PostgreSQL as a broker (feature `postgres`).
//!
//! `scripts/brokers up --postgres` starts the server and prints `POSTRIDER_POSTGRES_URL`. Each test process uses a
//! database of its own, `postrider_test_N`, which a later run empties and reuses. The user of the URL must be allowed
//! to create databases.
//!
//! The server is never stopped or reconfigured, so other programs can share it. A proxy causes [`Fault::Outage`].
//! [`Fault::Crash`] and [`Fault::Refusal`] are not supported: they need a server that can be killed, and that checks
//! passwords.

mod database;

use std::{
    fmt::Display,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::{Env, Error, ErrorKind, Result, Transport};
use tokio::{sync::OnceCell, time::sleep};
use tokio_postgres::{Client, error::SqlState};

use self::database::Database;
use crate::{
    harness::{
        BrokerHarness, Clock, ConnectOptions, Connection, ConnectionFaults, Fault, TestBroker,
    },
    proxy::{Direction, FaultProxy},
    rabbitmq::has_id,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// Connects the transport under test to a URL, with a heartbeat or its default. It should reconnect at least once a
/// second.
pub type Connect =
    fn(url: String, heartbeat: Option<Duration>) -> BoxFuture<'static, Result<Arc<dyn Transport>>>;

/// Returns the harness `postgres`, for the server in `POSTRIDER_POSTGRES_URL`. It connects when the first test starts.
#[must_use]
pub fn harness(connect: Connect) -> Arc<dyn BrokerHarness> {
    Arc::new(Postgres { connect, database: OnceCell::new() })
}

#[derive(Debug)]
struct Postgres {
    connect: Connect,
    database: OnceCell<Arc<Database>>,
}

fn failed(what: &str, error: impl Display) -> Error {
    Error::new(ErrorKind::Internal, "control PostgreSQL", format!("{what}: {error}"))
}

#[async_trait]
impl BrokerHarness for Postgres {
    fn name(&self) -> &'static str {
        "postgres"
    }

    fn clock(&self) -> Clock {
        Clock::Real
    }

    fn faults(&self) -> &[Fault] {
        &[Fault::ConnectionLoss, Fault::HeldConfirms, Fault::Outage, Fault::Network]
    }

    async fn broker(&self, faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        let database = self.database.get_or_try_init(|| Database::reserve(self.connect)).await?;
        let proxy = if faults.contains(&Fault::HeldConfirms) || faults.contains(&Fault::Outage) {
            let proxy = FaultProxy::start(database.address()).await;
            Some(Arc::new(proxy.map_err(|error| failed("starting a proxy", error))?))
        } else {
            None
        };
        Ok(Arc::new(Broker {
            connect: self.connect,
            client: Arc::new(database.client().await?),
            database: Arc::clone(database),
            proxy,
            name: format!("test-{}-", Env::system().new_id().simple()),
            connections: AtomicUsize::new(0),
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
    connect: Connect,
    database: Arc<Database>,
    client: Arc<Client>,
    proxy: Option<Arc<FaultProxy>>,
    /// Start of the `application_name` of all connections of the test.
    name: String,
    connections: AtomicUsize,
}

impl Broker {
    fn proxy(&self) -> Result<&FaultProxy> {
        self.proxy.as_deref().ok_or_else(|| failed("causing a fault", "the test has no proxy"))
    }

    fn server(&self) -> SocketAddr {
        self.proxy.as_ref().map_or(self.database.address(), |proxy| proxy.address())
    }

    async fn names(&self, table: &str, prefix: &str) -> Result<Vec<String>> {
        let sql = format!("select name from postrider_broker.{table} where starts_with(name, $1)");
        let rows = self.client.query(&sql, &[&prefix]).await.map_err(database::failure)?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    async fn delete_row(&self, table: &str, name: &str) -> Result<()> {
        let sql = format!("delete from postrider_broker.{table} where name = $1");
        loop {
            match self.client.execute(&sql, &[&name]).await {
                // Unlike the transport's functions, this statement takes its locks in no particular order.
                Err(error) if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) => {}
                outcome => return outcome.map(drop).map_err(database::failure),
            }
        }
    }
}

#[async_trait]
impl TestBroker for Broker {
    async fn connect(&self) -> Result<Connection> {
        self.connect_with(&ConnectOptions::default()).await
    }

    async fn connect_with(&self, options: &ConnectOptions) -> Result<Connection> {
        // The dot keeps the name of one transport from being the start of another.
        let name = format!("{}{}.", self.name, self.connections.fetch_add(1, Ordering::AcqRel));
        let address = Some(options.address.unwrap_or_else(|| self.server()));
        let url = self.database.url(&name, &ConnectOptions { address, ..options.clone() });
        let transport = (self.connect)(url, options.heartbeat).await?;
        let (client, proxy) = (Arc::clone(&self.client), self.proxy.clone());
        let backends = Backends { client, name, proxy, parts_cut: AtomicUsize::new(0) };
        Ok(Connection::new(transport, Arc::new(backends)))
    }

    fn address(&self) -> Option<SocketAddr> {
        Some(self.server())
    }

    async fn left_over(&self, prefix: &str) -> Result<Vec<String>> {
        let connections = processes(&self.client, &self.name).await?;
        let connections = connections.iter().map(|process| format!("connection '{process}'"));
        let queues = self.names("queues", prefix).await?;
        Ok(connections.chain(queues.iter().map(|queue| format!("queue '{queue}'"))).collect())
    }

    async fn delete(&self, prefix: &str) -> Result<()> {
        for queue in self.names("queues", prefix).await? {
            if !has_id(&queue[prefix.len()..]) {
                self.delete_row("queues", &queue).await?;
            }
        }
        for exchange in self.names("exchanges", prefix).await? {
            self.delete_row("exchanges", &exchange).await?;
        }
        Ok(())
    }

    async fn begin(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::HeldConfirms => self.proxy()?.stall(Direction::ToClient),
            Fault::Outage => {
                self.proxy()?.refuse();
                self.proxy()?.cut();
            }
            other => return Err(failed("begin", other)),
        }
        Ok(())
    }

    async fn end(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::HeldConfirms | Fault::Outage => self.proxy()?.heal(),
            other => return Err(failed("end", other)),
        }
        Ok(())
    }
}

/// Returns the server processes whose `application_name` starts with `name`, the oldest first.
async fn processes(client: &Client, name: &str) -> Result<Vec<i32>> {
    let sql = "select pid from pg_stat_activity where starts_with(application_name, $1) \
               order by backend_start";
    let rows = client.query(sql, &[&name]).await.map_err(database::failure)?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Server processes of one transport.
struct Backends {
    client: Arc<Client>,
    name: String,
    proxy: Option<Arc<FaultProxy>>,
    parts_cut: AtomicUsize,
}

impl Backends {
    /// Waits for a connection, since the transport may be reconnecting.
    async fn list(&self) -> Result<Vec<i32>> {
        let deadline = Env::system().now() + LIST_TIMEOUT;
        loop {
            let processes = processes(&self.client, &self.name).await?;
            if !processes.is_empty() {
                return Ok(processes);
            }
            if Env::system().now() > deadline {
                return Err(failed("cut", "the transport has no connection"));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn terminate(&self, processes: &[i32]) -> Result<()> {
        let sql = "select pg_terminate_backend(pid) from unnest($1::int[]) pid";
        self.client.execute(sql, &[&processes]).await.map(drop).map_err(database::failure)
    }
}

#[async_trait]
impl ConnectionFaults for Backends {
    async fn cut(&self) -> Result<()> {
        // If the server closed the connections, the proxy would forward the confirms it holds.
        if let Some(proxy) = &self.proxy {
            proxy.cut();
            return Ok(());
        }
        self.terminate(&self.list().await?).await
    }

    async fn cut_part(&self) -> Result<()> {
        let turn = self.parts_cut.fetch_add(1, Ordering::AcqRel);
        let processes = self.list().await?;
        self.terminate(&[processes[turn % processes.len()]]).await
    }
}
