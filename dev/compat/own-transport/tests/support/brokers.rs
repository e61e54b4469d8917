use std::{process::ExitCode, sync::Arc};

use async_trait::async_trait;
use postrider_core::{Env, Result};
use postrider_testkit::{
    harness::{BrokerHarness, Clock, Connection, Fault, TestBroker},
    world::{Suite, Test},
};
use postrider_transport_inmemory::{Broker, InMemory};

/// Each suite calls this function with its tests.
pub(crate) fn run(modules: &[&[Test]]) -> ExitCode {
    // Replace it with the harness of your transport.
    let harness: Arc<dyn BrokerHarness> = Arc::new(Example);
    Suite::new(modules).on(&harness, include_str!("not_applicable.txt")).run()
}

#[derive(Debug)]
struct Example;

#[async_trait]
impl BrokerHarness for Example {
    fn name(&self) -> &str {
        "example"
    }

    fn clock(&self) -> Clock {
        Clock::Virtual
    }

    fn faults(&self) -> &[Fault] {
        &[Fault::ConnectionLoss]
    }

    async fn broker(&self, _faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        Ok(Arc::new(ExampleBroker(Broker::new(Env::simulated(1)))))
    }
}

struct ExampleBroker(Broker);

#[async_trait]
impl TestBroker for ExampleBroker {
    async fn connect(&self) -> Result<Connection> {
        let transport = Arc::new(InMemory::connect_to(&self.0)?);
        Ok(Connection::new(transport.clone(), transport))
    }
}
