//! Tests on NATS JetStream (feature `nats`).
//!
//! Each test starts a server of its own, from the program in `POSTRIDER_NATS_SERVER`. `scripts/brokers up --nats` prints
//! that variable.

mod server;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::{Result, Transport};
use serde_json::Value;

pub use self::server::{Cluster, HELM_CHART, PROGRAM, Server};
use crate::{
    harness::{BrokerHarness, Clock, ConnectOptions, Connection, Fault, TestBroker},
    proxy::{Direction, FaultProxy},
};

/// Connects the transport under test to a URL.
pub type Connect = fn(url: String) -> BoxFuture<'static, Result<Arc<dyn Transport>>>;

/// Returns the harness `nats`.
#[must_use]
pub fn harness(connect: Connect) -> Arc<dyn BrokerHarness> {
    Arc::new(Nats(connect))
}

#[derive(Debug)]
struct Nats(Connect);

#[async_trait]
impl BrokerHarness for Nats {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn clock(&self) -> Clock {
        Clock::Real
    }

    fn faults(&self) -> &[Fault] {
        &[Fault::ConnectionLoss, Fault::HeldConfirms, Fault::Outage, Fault::Crash, Fault::Network]
    }

    async fn broker(&self, _faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        // The suites send bodies that RabbitMQ accepts by default.
        Ok(Arc::new(Broker {
            connect: self.0,
            server: Server::start("max_payload: 16MB").await,
            proxies: Mutex::default(),
        }))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(300)
    }

    fn is_under_load(&self) -> bool {
        true
    }

    /// Each transport follows the changes of all others, so their work in one process grows with the square of this.
    fn concurrent_connections(&self) -> usize {
        10
    }
}

struct Broker {
    connect: Connect,
    server: Server,
    /// One for each transport.
    proxies: Mutex<Vec<Arc<FaultProxy>>>,
}

impl Broker {
    fn each_proxy(&self, change: impl Fn(&FaultProxy)) {
        self.proxies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .for_each(|it| change(it));
    }
}

#[async_trait]
impl TestBroker for Broker {
    async fn connect(&self) -> Result<Connection> {
        self.connect_with(&ConnectOptions::default()).await
    }

    async fn connect_with(&self, options: &ConnectOptions) -> Result<Connection> {
        let proxy = Arc::new(
            FaultProxy::start(options.address.unwrap_or(self.server.address()))
                .await
                .expect("a proxy"),
        );
        self.proxies.lock().unwrap_or_else(PoisonError::into_inner).push(proxy.clone());
        let heartbeat =
            options.heartbeat.map(|it| format!("?heartbeat={}", it.as_secs())).unwrap_or_default();
        Ok(Connection::new(
            (self.connect)(format!("nats://{}{heartbeat}", proxy.address())).await?,
            proxy,
        ))
    }

    fn address(&self) -> Option<SocketAddr> {
        Some(self.server.address())
    }

    /// Lists only exclusive queues. The others end with the server.
    async fn left_over(&self, prefix: &str) -> Result<Vec<String>> {
        let (report, mut left) = (self.server.monitor("connz?subs=true").await, Vec::new());
        for connection in report["connections"].as_array().into_iter().flatten() {
            left.push(format!("connection '{}'", connection["cid"]));
            let subjects = connection["subscriptions_list"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            let queues = subjects.filter_map(|it| it.strip_prefix("postrider.queue."));
            left.extend(
                queues.filter(|it| it.starts_with(prefix)).map(|it| format!("queue '{it}'")),
            );
        }
        Ok(left)
    }

    async fn begin(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::HeldConfirms => self.each_proxy(|it| it.stall(Direction::ToClient)),
            Fault::Crash => self.server.kill().await,
            _ => self.server.stop().await,
        }
        Ok(())
    }

    async fn end(&self, _fault: Fault) -> Result<()> {
        self.each_proxy(FaultProxy::heal);
        self.server.restart().await;
        Ok(())
    }
}
