//! Tests a program on a broker that lacks a capability.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use postrider_core::{
    Capabilities, Capability, Consumer, ConsumerOptions, Env, Error, ErrorKind, ExchangeKind,
    Health, Plan, Publisher, PublisherOptions, Queue, QueueInfo, Replies, ReplyMode, ReplyOptions,
    Result, Topology, Transport, TransportEvent, browse::Browser,
};

/// Returns `transport` without `capability`. Operations that need it fail with [`ErrorKind::Unsupported`].
///
/// Without [`Capability::Topology`], the transport has the [minimal](Capabilities::minimal) capabilities, and declaring
/// only checks that the queues exist. Create them with the original transport.
#[must_use]
pub fn without(transport: Arc<dyn Transport>, capability: Capability) -> Arc<dyn Transport> {
    let capabilities = match capability {
        Capability::Topology => Capabilities::minimal(),
        _ => transport.capabilities().clone().without(capability),
    };
    Arc::new(Restricted { inner: transport, capabilities })
}

#[derive(Debug)]
struct Restricted {
    inner: Arc<dyn Transport>,
    capabilities: Capabilities,
}

impl Restricted {
    fn require(&self, operation: &'static str, capability: Capability) -> Result<()> {
        if self.capabilities.has(capability) {
            return Ok(());
        }
        let why = format!("the test has withdrawn the capability {capability}");
        Err(Error::new(ErrorKind::Unsupported, operation, why))
    }

    fn check(&self, operation: &'static str, topology: &Topology) -> Result<()> {
        let any = |has: fn(&Queue) -> bool| topology.queues.iter().any(has);
        if any(|it| it.exclusive || it.auto_delete) {
            self.require(operation, Capability::TemporaryQueues)?;
        }
        if !self.capabilities.topology {
            // The other arguments are the operator's.
            return Ok(());
        }
        let has_headers = topology.exchanges.iter().any(|it| it.kind == ExchangeKind::Headers);
        let has_limits = any(|it| it.max_length.is_some() || it.max_length_bytes.is_some());
        [
            (Capability::SingleActiveConsumers, any(|it| it.single_active_consumer)),
            (Capability::DeadLettering, any(|it| it.dead_letter.is_some())),
            (Capability::HeadersExchanges, has_headers),
            (Capability::LengthLimits, has_limits),
        ]
        .into_iter()
        .filter(|(_, is_used)| *is_used)
        .try_for_each(|(capability, _)| self.require(operation, capability))
    }
}

#[async_trait]
impl Transport for Restricted {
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
        self.require("plan", Capability::Topology)?;
        self.check("plan", topology)?;
        self.inner.plan(topology).await
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        self.check("declare", topology)?;
        if self.capabilities.topology {
            return self.inner.declare(topology).await;
        }
        for queue in &topology.queues {
            if self.inner.queue_info(&queue.name).await?.is_none() {
                let error = Error::new(ErrorKind::NotFound, "declare", "the queue does not exist");
                return Err(error.with_context("queue", queue.name.clone()));
            }
        }
        Ok(())
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.require("remove", Capability::Topology)?;
        self.inner.remove(topology).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.require("queue_info", Capability::QueueCounts)?;
        self.inner.queue_info(queue).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.require("purge", Capability::Topology)?;
        self.inner.purge(queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        self.inner.browser()
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.inner.publisher(options).await
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        if options.exclusive && !self.capabilities.exclusive_consumers {
            self.require("consume", Capability::Topology)?;
        }
        self.inner.consumer(queue, options).await
    }

    async fn replies(&self, options: ReplyOptions) -> Result<Replies> {
        if options.mode != ReplyMode::Direct {
            self.require("replies", Capability::TemporaryQueues)?;
        }
        self.inner.replies(options).await
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.inner.events()
    }

    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        self.inner.deletions().filter(|_| self.capabilities.topology)
    }

    fn inner(&self) -> Option<&dyn Transport> {
        Some(&*self.inner)
    }

    fn health(&self) -> Health {
        self.inner.health()
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.inner.close(deadline).await
    }
}
