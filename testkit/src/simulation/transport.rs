//! The connection of a process to the broker.

use std::{
    borrow::Cow,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use postrider_core::{
    Capabilities, Confirm, Consumer, ConsumerOptions, Delivery, Env, Envelope, Health, Plan,
    Publisher, PublisherOptions, QueueInfo, Result, Settlement, SettlementSink, Topology,
    Transport, TransportEvent, Verdict,
    browse::{Browsed, Browser, Place},
    connection::send_batch,
};
use tokio::time::sleep;

use super::{
    Fault,
    link::{Link, Trouble},
    moments,
    timeline::Step,
};
use crate::lock;

#[derive(Debug)]
pub(super) struct BrokerLink {
    pub(super) link: Arc<Link>,
    /// With the clock of the host.
    pub(super) env: Env,
}

impl BrokerLink {
    async fn request<T>(&self, request: impl Future<Output = T>) -> T {
        self.link.alive().await;
        let answer = request.await;
        sleep(self.link.world.next_latency()).await;
        self.link.alive().await;
        answer
    }
}

#[async_trait]
impl Transport for BrokerLink {
    fn url(&self) -> &str {
        self.link.connection.url()
    }

    /// With `memory`, the patterns would expect the broker to end with this process.
    fn messaging_system(&self) -> Cow<'static, str> {
        "simulation".into()
    }

    fn env(&self) -> &Env {
        &self.env
    }

    fn capabilities(&self) -> &Capabilities {
        self.link.connection.capabilities()
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        self.request(self.link.connection.plan(topology)).await
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        self.request(self.link.connection.declare(topology)).await
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.request(self.link.connection.remove(topology)).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        self.request(self.link.connection.queue_info(queue)).await
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.request(self.link.connection.purge(queue)).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        Some(self)
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        let inner = self.request(self.link.connection.publisher(options)).await?;
        Ok(Arc::new(LinkPublisher { link: Arc::clone(&self.link), inner }))
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        let consumer = self.request(self.link.connection.consumer(queue, options)).await?;
        let (link, ended) = (Arc::clone(&self.link), self.link.ended.clone());
        let deliveries = consumer.map_ok(move |delivery| watched(&link, delivery));
        let deliveries = deliveries.take_until(ended.cancelled_owned());
        let link = Arc::clone(&self.link);
        let last = futures_util::stream::once(async move { link.alive().await });
        Ok(Consumer::new(deliveries.chain(last.filter_map(async |()| None))))
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        self.link.connection.events()
    }

    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        self.link.connection.deletions()
    }

    fn inner(&self) -> Option<&dyn Transport> {
        Some(&self.link.connection)
    }

    fn may_be_bypassed(&self) -> bool {
        true
    }

    fn health(&self) -> Health {
        self.link.connection.health()
    }

    async fn close(&self, deadline: Duration) -> Result<()> {
        self.link.connection.close(deadline).await
    }
}

#[async_trait]
impl Browser for BrokerLink {
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>> {
        self.request(self.link.connection.page(queue, after, max_messages)).await
    }

    async fn reserve(&self, queue: &str) -> Result<Consumer> {
        self.request(self.link.connection.reserve(queue)).await
    }

    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64> {
        self.link.reach("before it deletes messages");
        let deleted = self.request(self.link.connection.delete(queue, places)).await;
        self.link.reach("after it has deleted messages");
        deleted
    }
}

fn watched(link: &Arc<Link>, delivery: Delivery) -> Delivery {
    let (envelope, info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
    let step = Step::Receives { queue: Arc::clone(&info.queue), attempt: info.attempt };
    link.world.timeline.message(&link.host.name, step, &envelope);
    if let Some(name) = moments::of_message(&envelope) {
        *lock(&link.activity) = format!(", after the arrival of a message '{name}'");
    }
    let (arrival, revocation) = (delivery.arrival(), delivery.revocation().cloned());
    let sink = Watched { link: Arc::clone(link), delivery: Mutex::new(Some(delivery)), revocation };
    Delivery::new(envelope, info, 0, Arc::new(sink)).with_arrival(arrival)
}

#[derive(Debug)]
struct Watched {
    link: Arc<Link>,
    delivery: Mutex<Option<Delivery>>,
    revocation: Option<postrider_core::Revocation>,
}

impl SettlementSink for Watched {
    fn settle(&self, _tag: u64, settlement: Settlement) {
        let (link, Some(delivery)) = (&self.link, lock(&self.delivery).take()) else { return };
        link.reach("before it settles a message");
        link.reach_moment(|_| {
            let name = moments::of_message(delivery.envelope())
                .filter(|_| settlement == Settlement::Ack)?;
            Some(format!(
                "before it acknowledges a message '{name}' from '{}'",
                delivery.info().queue
            ))
        });
        if !link.ended.is_cancelled() {
            let step = Step::Settles(settlement.clone());
            link.world.timeline.message(&link.host.name, step, delivery.envelope());
        }
        delivery.settle(settlement);
        link.reach("after it has settled a message");
    }

    fn revocation(&self) -> Option<&postrider_core::Revocation> {
        self.revocation.as_ref()
    }
}

#[derive(Debug)]
struct LinkPublisher {
    link: Arc<Link>,
    inner: Arc<dyn Publisher>,
}

#[async_trait]
impl Publisher for LinkPublisher {
    async fn send(&self, envelope: Envelope) -> Result<Confirm> {
        let (link, world) = (&self.link, &self.link.world);
        let unknown = || Verdict::Unknown("the broker has not answered".into());
        link.reach("before it publishes");
        link.reach_moment(|_| {
            Some(format!("before it publishes a message '{}'", moments::of_message(&envelope)?))
        });
        link.alive().await;
        let envelope = Arc::new(envelope);
        if link.is_struck(Fault::UnknownConfirm, "gets no verdict for a message that is lost") {
            world.timeline.message(&link.host.name, Step::Loses, &envelope);
            return Ok(Confirm::ready(unknown()));
        }
        let sent = self.inner.send(Envelope::clone(&envelope)).await;
        link.alive().await;
        let mut confirm = sent?;
        world.timeline.message(&link.host.name, Step::Sends, &envelope);
        if link.is_struck(Fault::Duplicate, "has a message stored twice") {
            let _second = self.inner.send(Envelope::clone(&envelope)).await;
        }
        link.reach("after it has published");
        link.reach_moment(|_| {
            Some(format!("after it has published a message '{}'", moments::of_message(&envelope)?))
        });
        link.alive().await;
        if link.has(Trouble::Disconnected).is_some()
            || link.is_struck(Fault::UnknownConfirm, "gets no verdict for a message that is stored")
        {
            confirm = Confirm::ready(unknown());
        }
        let ((sender, delayed), link) = (Confirm::pending(), Arc::clone(link));
        tokio::spawn(async move {
            let verdict = confirm.await;
            sleep(link.world.next_latency()).await;
            link.alive().await;
            sender.resolve(verdict);
        });
        Ok(delayed)
    }

    async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
        send_batch(envelopes, |envelope| self.send(envelope)).await
    }

    async fn flush(&self) -> Result<()> {
        self.inner.flush().await
    }
}
