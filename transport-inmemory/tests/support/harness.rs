//! Connects the behaviour suite to a broker in memory.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{Capability, Env, Error, ErrorKind, Queue, Result, Topology, Transport};
use postrider_testkit::{
    harness::{BrokerHarness, Clock, Connection, ConnectionFaults, Fault, TestBroker},
    restricted,
};
use postrider_transport_inmemory::{Broker, InMemory};

const SEED: u64 = 20_260_101;

#[derive(Debug)]
struct Memory {
    name: String,
    clock: Clock,
    withdrawn: Option<Capability>,
}

#[async_trait]
impl BrokerHarness for Memory {
    fn name(&self) -> &str {
        &self.name
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn faults(&self) -> &[Fault] {
        &[Fault::ConnectionLoss, Fault::Alarm, Fault::HeldConfirms, Fault::Outage]
    }

    fn is_under_load(&self) -> bool {
        true
    }

    /// Each test gets its own broker, because a broker uses the clock of one runtime.
    async fn broker(&self, _faults: &[Fault]) -> Result<Arc<dyn TestBroker>> {
        let env = match self.clock {
            Clock::Virtual => Env::simulated(SEED),
            Clock::Real => Env::system(),
        };
        Ok(Arc::new(MemoryBroker(Broker::new(env), self.withdrawn)))
    }
}

struct MemoryBroker(Broker, Option<Capability>);

#[async_trait]
impl TestBroker for MemoryBroker {
    async fn connect(&self) -> Result<Connection> {
        let transport = Arc::new(InMemory::connect_to(&self.0)?);
        let wire = Arc::new(MemoryWire(transport.clone()));
        Ok(match self.1 {
            Some(capability) => Connection::new(restricted::without(transport, capability), wire),
            None => Connection::new(transport, wire),
        })
    }

    async fn create_queue(&self, name: &str) -> Result<()> {
        let queue = Topology::new().queue(Queue::durable(name.to_owned()));
        InMemory::connect_to(&self.0)?.declare(&queue).await
    }

    async fn begin(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Alarm => self.0.raise_alarm("low on memory"),
            Fault::HeldConfirms => self.0.hold_confirms(),
            Fault::Outage => self.0.stop(),
            other => return Err(unsupported(other)),
        }
        Ok(())
    }

    async fn end(&self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Alarm => self.0.clear_alarm(),
            Fault::HeldConfirms => self.0.release_confirms(),
            Fault::Outage => self.0.start(),
            other => return Err(unsupported(other)),
        }
        Ok(())
    }
}

fn unsupported(fault: Fault) -> Error {
    Error::new(
        ErrorKind::Unsupported,
        "inject",
        format!("the in-memory broker cannot inject {fault:?}"),
    )
}

struct MemoryWire(Arc<InMemory>);

#[async_trait]
impl ConnectionFaults for MemoryWire {
    async fn cut(&self) -> Result<()> {
        self.0.drop_connection();
        Ok(())
    }
}

pub(crate) fn harness(
    name: &str,
    clock: Clock,
    withdrawn: Option<Capability>,
) -> Arc<dyn BrokerHarness> {
    Arc::new(Memory { name: format!("memory-{name}"), clock, withdrawn })
}
