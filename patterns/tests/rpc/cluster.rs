//! Makes the in-memory broker treat chosen queues as RabbitMQ treats those of a node that is down.

use std::{
    collections::HashMap,
    future::{pending, ready},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{StreamExt, stream::BoxStream};
use postrider_core::{
    Capabilities, Confirm, Consumer, ConsumerOptions, Env, Envelope, Error, ErrorKind, EventSender,
    Health, MissingResource, Plan, Publisher, PublisherOptions, QueueInfo, Result, Topology,
    Transport, TransportEvent, Verdict, browse::Browser,
};
use tokio::time::sleep;

use crate::support::{SECOND, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// Lookups fail at once.
    Stopped,
    /// Lookups are not answered.
    Killed,
    /// Lookups are not answered, and messages are rejected after 7 seconds.
    Frozen,
    /// Lookups are not answered, but the queue works.
    Slow,
}

#[derive(Debug, Clone)]
pub(super) struct Cluster {
    inner: Arc<dyn Transport>,
    capabilities: Capabilities,
    down: Arc<Mutex<HashMap<String, Outage>>>,
    declared: Arc<Mutex<Topology>>,
    /// The next declaration of this queue takes effect, but fails.
    unanswered: Arc<Mutex<Option<String>>>,
    events: EventSender,
}

impl Cluster {
    pub(super) async fn start(world: &World) -> (Self, Arc<dyn Transport>) {
        let inner = world.transport().await;
        let mut capabilities = inner.capabilities().clone();
        capabilities.cluster = true;
        let (down, declared, unanswered, events) = Default::default();
        let cluster = Self { inner, capabilities, down, declared, unanswered, events };
        (cluster.clone(), Arc::new(cluster))
    }

    pub(super) fn provisioned(&self) -> Arc<dyn Transport> {
        let mut cluster = self.clone();
        cluster.capabilities.provisioned = true;
        Arc::new(cluster)
    }

    pub(super) fn fail(&self, queue: &str, outage: Outage) {
        self.down.lock().unwrap().insert(queue.to_owned(), outage);
        let (entity, cause) = (format!("queue '{queue}'"), "down".to_owned());
        self.events.send(TransportEvent::NotRestored { entity, cause });
    }

    pub(super) fn fail_declaration(&self, queue: &str) {
        *self.unanswered.lock().unwrap() = Some(queue.to_owned());
    }

    pub(super) fn restore(&self) {
        self.down.lock().unwrap().clear();
    }

    fn outage(&self, queue: &str) -> Option<Outage> {
        self.down.lock().unwrap().get(queue).copied()
    }

    fn is_down(&self, queue: &str) -> bool {
        self.outage(queue).is_some_and(|outage| outage != Outage::Slow)
    }

    async fn reach(&self, queue: &str) -> Result<()> {
        match self.outage(queue) {
            None => Ok(()),
            Some(Outage::Stopped) => Err(Error::new(ErrorKind::Unavailable, "test", "stopped")),
            Some(_) => pending().await,
        }
    }

    fn queue_of(&self, envelope: &Envelope) -> String {
        let (exchange, key) = (envelope.address.exchange_name(), envelope.address.routing_key());
        let declared = self.declared.lock().unwrap();
        let binding = declared.bindings.iter().find(|it| it.exchange == exchange && it.key == key);
        match binding.map(|binding| &binding.target) {
            Some(postrider_core::Target::Queue(queue)) => queue.to_string(),
            _ => key.to_owned(),
        }
    }
}

#[derive(Debug)]
struct NodePublisher(Cluster, Arc<dyn Publisher>);

#[async_trait]
impl Publisher for NodePublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        let rejected = Verdict::Rejected("a queue rejected the message".into());
        match self.0.outage(&self.0.queue_of(&envelope)) {
            None | Some(Outage::Slow) => {
                Ok(Confirm::ready(match self.1.send(envelope).await?.await {
                    // AMQP 0.9.1 names no reason.
                    Verdict::Rejected(_) => rejected,
                    verdict => verdict,
                }))
            }
            Some(Outage::Stopped | Outage::Killed) => Ok(Confirm::ready(rejected)),
            Some(Outage::Frozen) => {
                let (sender, confirm) = Confirm::pending();
                tokio::spawn(async move {
                    sleep(7 * SECOND).await;
                    sender.resolve(rejected);
                });
                Ok(confirm)
            }
        }
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        self.1.send_batch(envelopes).await
    }

    async fn flush(&self) -> Result<()> {
        self.1.flush().await
    }
}

#[async_trait]
impl Transport for Cluster {
    fn url(&self) -> &str {
        self.inner.url()
    }

    fn env(&self) -> &Env {
        self.inner.env()
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        self.inner.plan(topology).await
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        for queue in &topology.queues {
            self.reach(&queue.name).await?;
        }
        self.inner.declare(topology).await?;
        self.declared.lock().unwrap().bindings.extend_from_slice(&topology.bindings);
        let is_declared = |name: &mut String| topology.queues.iter().any(|it| it.name == **name);
        match self.unanswered.lock().unwrap().take_if(is_declared) {
            Some(_) => Err(Error::new(ErrorKind::Unavailable, "test", "the session has ended")),
            None => Ok(()),
        }
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        assert!(topology.queues.iter().all(|queue| self.outage(&queue.name).is_none()));
        self.inner.remove(topology).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.reach(queue).await?;
        self.inner.queue_info(queue).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.inner.purge(queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        self.inner.browser()
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        Ok(Arc::new(NodePublisher(self.clone(), self.inner.publisher(options).await?)))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        self.reach(queue).await?;
        let consumer = self.inner.consumer(queue, options).await?;
        let (cluster, queue) = (self.clone(), queue.to_owned());
        Ok(Consumer::new(consumer.filter_map(move |delivery| {
            ready(match delivery {
                Ok(lost) if cluster.is_down(&queue) => {
                    lost.ack();
                    None
                }
                delivery => Some(delivery),
            })
        })))
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        futures_util::stream::select(self.inner.events(), self.events.subscribe()).boxed()
    }

    fn inner(&self) -> Option<&dyn Transport> {
        Some(&*self.inner)
    }

    fn health(&self) -> Health {
        let down = self.down.lock().unwrap().clone().into_iter();
        let missing = down
            .filter(|(_, outage)| *outage != Outage::Slow)
            .map(|(queue, _)| MissingResource::new(format!("queue '{queue}'"), "down".to_owned()));
        self.inner.health().with_missing(missing.collect())
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.inner.close(deadline).await
    }
}
