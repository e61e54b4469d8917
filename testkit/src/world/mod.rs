//! Base of the tests of patterns and stores (feature `rabbitmq`).
//!
//! A test is an `async fn(&World)`. [`tests!`](crate::tests) lists the tests of a module with the brokers that
//! they run on. [`run`] runs them, in a test target with `harness = false`:
//!
//! ```
//! use postrider_testkit::{tests, world::{World, run}};
//!
//! tests! {
//!     any_broker: missing_queues_have_no_info;
//! }
//!
//! async fn missing_queues_have_no_info(world: &World) {
//!     let transport = world.transport().await;
//!     assert_eq!(transport.queue_info(&world.name("jobs")).await.unwrap(), None);
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     run(&[TESTS], &[])
//! }
//! ```
//!
//! [`Suite`] runs them on any other broker.
//!
//! Methods panic if the broker fails.

#![allow(clippy::missing_panics_doc, reason = "see the module")]

mod exceptions;
mod memory;
mod runner;

use std::{fmt, sync::Arc, time::Duration};

use postrider_core::{Env, Transport};
use postrider_patterns::{Defaults, Naming, message::NameTemplate};
use postrider_transport_inmemory::{Broker, InMemory};

use self::memory::MemoryBroker;
pub use self::runner::{Run, Suite, Test, run};
use crate::{
    harness::{ConnectOptions, Connection, Fault, TestBroker},
    proxy::FaultProxy,
};

/// Timeout for everything that a test waits for: 60 seconds.
pub const TIMEOUT: Duration = crate::wait::TIMEOUT;

/// Broker of one test.
pub struct World {
    broker: Arc<dyn TestBroker>,
    memory: Option<Broker>,
    prefix: String,
}

impl World {
    /// Creates a broker in memory, on virtual time. Its names have no prefix.
    #[must_use]
    pub fn in_memory() -> Self {
        Self::with_env(Env::simulated(7))
    }

    fn with_env(env: Env) -> Self {
        let broker = Broker::new(env);
        let memory = Some(broker.clone());
        Self { broker: Arc::new(MemoryBroker(broker)), memory, prefix: String::new() }
    }

    fn with_broker(broker: Arc<dyn TestBroker>) -> Self {
        Self { broker, memory: None, prefix: format!("test-{}.", Env::system().new_id()) }
    }

    /// Prefix of the names of this test.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns `name` with the prefix of this test.
    #[must_use]
    pub fn name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Names of queues and exchanges of this test.
    #[must_use]
    pub fn naming(&self) -> Naming {
        let naming = Naming::default();
        if self.prefix.is_empty() {
            return naming;
        }
        // These templates are filled with names that have the prefix already.
        naming
            .prefixed(&self.prefix)
            .with_template(NameTemplate::DeadLetterQueue, "{queue}.dead_letters")
            .with_template(NameTemplate::PartitionQueue, "{queue}.partition.{number}")
    }

    /// Default options with the [names](Self::naming) of this test, as on its connections.
    pub fn defaults(&self) -> Defaults {
        Defaults::new().naming(self.naming())
    }

    /// Opens a connection that the test can break.
    pub async fn connect(&self) -> Connection {
        let mut connection = self.broker.connect().await.expect("a connection");
        connection.transport = self.defaults().on(&connection.transport);
        connection
    }

    /// Opens a connection.
    pub async fn transport(&self) -> Arc<dyn Transport> {
        self.connect().await.transport
    }

    /// Opens a connection to the in-memory broker, which can be lost and restored. Panics on other brokers.
    #[must_use]
    pub fn memory_transport(&self) -> Arc<InMemory> {
        let broker = self.memory.as_ref().expect("an in-memory broker");
        Arc::new(InMemory::connect_to(broker).expect("a connection"))
    }

    /// Opens a connection through a proxy. Panics if the broker is in memory.
    pub async fn connect_through_proxy(&self) -> (FaultProxy, Arc<dyn Transport>) {
        let broker = self.broker.address().expect("the broker has an address");
        let proxy = FaultProxy::start(broker).await.expect("a proxy");
        let options =
            ConnectOptions { address: Some(proxy.address()), ..ConnectOptions::default() };
        let connection = self.broker.connect_with(&options).await;
        let connection = connection.expect("a connection through the proxy");
        (proxy, self.defaults().on(&connection.transport))
    }

    /// Starts a broker-wide fault.
    pub async fn begin(&self, fault: Fault) {
        self.broker.begin(fault).await.expect("the fault starts");
    }

    /// Ends a fault.
    pub async fn end(&self, fault: Fault) {
        self.broker.end(fault).await.expect("the fault ends");
    }

    /// Lists the open connections of this test and the queues with `prefix`. Empty in memory.
    pub async fn left_over(&self, prefix: &str) -> Vec<String> {
        self.broker.left_over(prefix).await.expect("a list")
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
