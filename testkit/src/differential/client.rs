use std::{borrow::Cow, sync::Arc, time::Duration};

use futures_util::StreamExt;
use postrider_core::{
    Address, Binding, Capabilities, Consumer, ConsumerOptions, DeadLetter, Delivery, Env, Envelope,
    Error, ErrorKind, Message, Publisher, PublisherOptions, Result, Target, Topology, Transport,
    TransportEvent,
};
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::time;

use super::outcome::{MessageRecord, Outcome, QueueCounts, Received};
use crate::{
    harness::{BrokerHarness, Connection, Fault, TestBroker},
    proxy::FaultProxy,
    rabbitmq::{Connect, Login},
    raw::RawLogin,
};

const CONNECTIONS: usize = 2;

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Client {
    connections: Vec<Connection>,
    publisher: Arc<dyn Publisher>,
    /// A harness may stop its broker when this is dropped.
    broker: Option<Arc<dyn TestBroker>>,
}

impl Client {
    pub(super) async fn in_memory() -> Result<Self> {
        let broker = Broker::new(Env::system());
        Self::open(async || {
            let transport = Arc::new(InMemory::connect_to(&broker)?);
            Ok(Connection::new(transport.clone(), transport))
        })
        .await
    }

    pub(super) async fn rabbitmq(login: &RawLogin, connect: Connect) -> Result<Self> {
        Self::open(async || {
            let proxy = FaultProxy::start(login.address).await.map_err(|error| {
                Error::new(ErrorKind::Internal, "start a proxy", error.to_string())
            })?;
            let login = Login {
                address: proxy.address(),
                user: login.user.clone(),
                password: login.password.clone(),
                virtual_host: "/".to_owned(),
                heartbeat: None,
            };
            Ok(Connection::new(connect(login).await?, Arc::new(proxy)))
        })
        .await
    }

    pub(super) async fn of_harness(harness: &dyn BrokerHarness) -> Result<Self> {
        let broker = harness.broker(&[Fault::ConnectionLoss]).await?;
        let mut client = Self::open(async || broker.connect().await).await?;
        client.broker = Some(broker);
        Ok(client)
    }

    async fn open(connect: impl AsyncFn() -> Result<Connection>) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(connect().await?);
        }
        let publisher = connections[0].transport.publisher(PublisherOptions::default()).await?;
        Ok(Self { connections, publisher, broker: None })
    }

    pub(super) fn transport(&self, connection: usize) -> &Arc<dyn Transport> {
        &self.connections[connection % CONNECTIONS].transport
    }

    pub(super) fn env(&self) -> &Env {
        self.transport(0).env()
    }

    pub(super) fn capabilities(&self) -> &Capabilities {
        self.transport(0).capabilities()
    }

    pub(super) async fn declare(&self, connection: usize, topology: &Topology) -> Outcome {
        Outcome::of_call(self.transport(connection).declare(topology).await)
    }

    pub(super) async fn remove(&self, connection: usize, topology: &Topology) -> Outcome {
        Outcome::of_call(self.transport(connection).remove(topology).await)
    }

    pub(super) async fn publish(&self, envelope: Envelope) -> Outcome {
        match self.publisher.send(envelope).await {
            Ok(confirm) => Outcome::of_verdict(&confirm.await),
            Err(error) => Outcome::Failed(error.kind()),
        }
    }

    pub(super) async fn consume(
        &self,
        connection: usize,
        queue: &str,
        prefetch: u16,
        exclusive: bool,
    ) -> Result<Consumer> {
        let mut options = ConsumerOptions::default().with_prefetch(prefetch);
        options.exclusive = exclusive;
        self.transport(connection).consumer(queue, options).await
    }

    pub(super) async fn purge(&self, connection: usize, queue: &str) -> Outcome {
        match self.transport(connection).purge(queue).await {
            Ok(messages) => Outcome::Purged(messages),
            Err(error) => Outcome::Failed(error.kind()),
        }
    }

    pub(super) async fn counts(&self, connection: usize, queue: &str) -> QueueCounts {
        QueueCounts::new(self.transport(connection).queue_info(queue).await)
    }

    pub(super) async fn lose_connection(&self, connection: usize) -> Outcome {
        let connection = &self.connections[connection % CONNECTIONS];
        let mut events = connection.transport.events();
        connection.cut().await;
        let restored = async {
            while let Some(event) = events.next().await {
                if matches!(event, TransportEvent::Restored { .. }) {
                    return Outcome::Done;
                }
            }
            Outcome::Failed(ErrorKind::Closed)
        };
        let timed_out = Outcome::Failed(ErrorKind::TimedOut);
        time::timeout(RECONNECT_TIMEOUT, restored).await.unwrap_or(timed_out)
    }

    pub(super) async fn close(&self) {
        for connection in &self.connections {
            // Times out if the program left deliveries unsettled.
            let _ = connection.transport.close(Duration::from_millis(200)).await;
        }
    }
}

pub(super) async fn receive(
    consumer: &mut Consumer,
    timeout: Duration,
    prefix: &str,
) -> (Received, Option<Delivery>) {
    match time::timeout(timeout, consumer.recv()).await {
        Err(_) => (Received::Timeout, None),
        Ok(None) => (Received::End(None), None),
        Ok(Some(Err(error))) => (Received::End(Some(error.kind())), None),
        Ok(Some(Ok(delivery))) => {
            let record = MessageRecord::new(&delivery, prefix);
            (Received::Message(Box::new(record)), Some(delivery))
        }
    }
}

/// Adds the prefix of a program, except to the empty name and the broker's own names.
pub(super) fn prefixed(prefix: &str, name: &str) -> String {
    if name.is_empty() || name.starts_with("amq.") {
        name.to_owned()
    } else {
        format!("{prefix}{name}")
    }
}

pub(super) fn prefixed_topology(prefix: &str, topology: &Topology) -> Topology {
    let prefixed = |name: &str| Cow::Owned(prefixed(prefix, name));
    let mut topology = topology.clone();
    for exchange in &mut topology.exchanges {
        exchange.name = prefixed(&exchange.name);
        exchange.alternate = exchange.alternate.as_deref().map(prefixed);
    }
    for queue in &mut topology.queues {
        queue.name = prefixed(&queue.name);
        if let Some(DeadLetter { exchange, routing_key }) = &mut queue.dead_letter {
            // On the default exchange, the routing key is a queue name.
            if exchange.is_empty() {
                *routing_key = routing_key.as_deref().map(prefixed);
            }
            *exchange = prefixed(exchange);
        }
    }
    for binding in &mut topology.bindings {
        let Binding { exchange, target, .. } = binding;
        *exchange = prefixed(exchange);
        *target = match target {
            Target::Queue(name) => Target::Queue(prefixed(name)),
            Target::Exchange(name) => Target::Exchange(prefixed(name)),
        };
    }
    topology
}

pub(super) fn prefixed_envelope(
    prefix: &str,
    address: &Address,
    message: &Message,
    delay: Duration,
) -> Envelope {
    let address = match address {
        Address::Queue(name) => Address::queue(prefixed(prefix, name)),
        Address::Exchange { exchange, routing_key } => {
            Address::exchange(prefixed(prefix, exchange), routing_key.clone())
        }
    };
    Envelope::new(address, message.clone()).after(delay)
}
