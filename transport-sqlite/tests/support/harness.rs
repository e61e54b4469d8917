//! Connects the suites to files in temporary folders.

use std::{sync::Arc, time::Duration};

use postrider_core::{Result, reexports::async_trait::async_trait};
use postrider_testkit::harness::{
    BrokerHarness, Clock, Connection, ConnectionFaults, Fault, TestBroker,
};
use postrider_transport_sqlite::Sqlite;
use tempfile::TempDir;

pub(crate) fn harness() -> Arc<dyn BrokerHarness> {
    Arc::new(Files)
}

#[derive(Debug)]
struct Files;

#[async_trait]
impl BrokerHarness for Files {
    fn name(&self) -> &'static str {
        "sqlite"
    }

    fn clock(&self) -> Clock {
        Clock::Real
    }

    fn faults(&self) -> &[Fault] {
        &[Fault::ConnectionLoss]
    }

    async fn broker(&self, _faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        Ok(Arc::new(Folder(tempfile::tempdir().expect("a folder"))))
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(300)
    }

    fn is_under_load(&self) -> bool {
        true
    }

    /// Each has a thread, which looks at the commits of all others.
    fn concurrent_connections(&self) -> usize {
        10
    }
}

struct Folder(TempDir);

#[async_trait]
impl TestBroker for Folder {
    async fn connect(&self) -> Result<Connection> {
        let url = format!("sqlite:{}", self.0.path().join("broker.db").display());
        let transport = Arc::new(Sqlite::connect(&url).await?);
        Ok(Connection::new(transport.clone(), Arc::new(Session(transport))))
    }
}

struct Session(Arc<Sqlite>);

#[async_trait]
impl ConnectionFaults for Session {
    async fn cut(&self) -> Result<()> {
        self.0.drop_connection().await
    }
}
