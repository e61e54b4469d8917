use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use postrider_core::{
    Action, Capabilities, Consumer, ConsumerOptions, Delivery, Env, Envelope, Error, ErrorKind,
    EventSender, HeaderValue, Health, MissingResource, Plan, Publisher, PublisherOptions,
    QueueInfo, Result, Settlement, SettlementSink, Topology, Transport, TransportEvent,
    browse::{Browsed, Browser, Place},
};

/// Header with the reason for which [`TestTransport`] reports the message as malformed.
pub(crate) const MALFORMED: &str = "test-malformed";

/// Header with failures that the message claims for itself.
pub(crate) const FORGED_FAILURES: &str = "test-forged-failures";

/// Records what is declared, and reports deliveries and missing resources as the test wants them.
#[derive(Debug)]
pub(crate) struct TestTransport {
    inner: Arc<dyn Transport>,
    capabilities: Capabilities,
    env: Env,
    declared: Mutex<Topology>,
    events: EventSender,
    missing: Mutex<Vec<MissingResource>>,
    has_fixed_timeout: bool,
    counts_only_ready: bool,
    hides_inner: bool,
    frozen: Mutex<Option<String>>,
    is_busy: Mutex<bool>,
    latency: Mutex<std::time::Duration>,
    fails_after: Mutex<Option<std::time::Duration>>,
}

impl TestTransport {
    pub(crate) fn new(inner: Arc<dyn Transport>) -> Arc<Self> {
        Self::create(inner, false)
    }

    /// Refuses the timeouts of consumers, as RabbitMQ does before 4.3. Deliveries are not altered.
    pub(crate) fn with_fixed_timeout(inner: Arc<dyn Transport>) -> Arc<dyn Transport> {
        Self::create(inner, true)
    }

    /// Claims other capabilities than the broker has.
    pub(crate) fn claiming(
        inner: Arc<dyn Transport>,
        change: fn(&mut Capabilities),
    ) -> Arc<dyn Transport> {
        let mut transport = Self::new(inner);
        change(&mut Arc::get_mut(&mut transport).unwrap().capabilities);
        transport
    }

    /// Does not tell which transport it wraps.
    pub(crate) fn without_inner(inner: Arc<dyn Transport>) -> Arc<dyn Transport> {
        let mut transport = Self::new(inner);
        Arc::get_mut(&mut transport).unwrap().hides_inner = true;
        transport
    }

    /// Counts neither unsettled nor delayed messages, as RabbitMQ.
    pub(crate) fn counting_only_ready(inner: Arc<dyn Transport>) -> Arc<dyn Transport> {
        let mut transport = Self::new(inner);
        let own = Arc::get_mut(&mut transport).unwrap();
        (own.counts_only_ready, own.capabilities.browsing) = (true, false);
        transport
    }

    pub(crate) fn with_clock_behind(
        inner: Arc<dyn Transport>,
        time: std::time::Duration,
    ) -> Arc<dyn Transport> {
        let (right, mut transport) = (inner.env().clone(), Self::new(inner));
        let env = right.clone().with_clock(move || Some(right.timestamp() - time));
        Arc::get_mut(&mut transport).unwrap().env = env;
        transport
    }

    fn create(inner: Arc<dyn Transport>, has_fixed_timeout: bool) -> Arc<Self> {
        let (declared, missing) = (Mutex::default(), Mutex::default());
        Arc::new(Self {
            capabilities: inner.capabilities().clone(),
            env: inner.env().clone(),
            inner,
            declared,
            events: EventSender::default(),
            missing,
            has_fixed_timeout,
            counts_only_ready: false,
            hides_inner: false,
            frozen: Mutex::default(),
            is_busy: Mutex::default(),
            latency: Mutex::default(),
            fails_after: Mutex::default(),
        })
    }

    /// Delays declarations, lookups of queues and new consumers by this time in each direction.
    pub(crate) fn set_latency(&self, latency: std::time::Duration) {
        *self.latency.lock().unwrap() = latency;
    }

    async fn delayed<T>(&self, request: impl Future<Output = T>) -> T {
        let latency = *self.latency.lock().unwrap();
        if latency.is_zero() {
            return request.await;
        }
        tokio::time::sleep(latency).await;
        let answer = request.await;
        tokio::time::sleep(latency).await;
        answer
    }

    pub(crate) fn declared(&self) -> Topology {
        self.declared.lock().unwrap().clone()
    }

    /// Reports that a resource was lost and is not restored yet.
    pub(crate) fn lose(&self, resource: &str) {
        let missing = MissingResource::new(resource.to_owned(), "locked".to_owned());
        self.missing.lock().unwrap().push(missing);
    }

    /// As [`lose`](Self::lose), for a replaceable queue.
    pub(crate) fn lose_replaceable(&self, resource: &str) {
        self.lose(resource);
        self.missing.lock().unwrap().last_mut().unwrap().is_replaceable = true;
    }

    /// Never answers later declarations and consumers of a queue, as a frozen node.
    pub(crate) fn freeze(&self, queue: Option<&str>) {
        *self.frozen.lock().unwrap() = queue.map(str::to_owned);
    }

    pub(crate) fn fail_next_declaration(&self, after: std::time::Duration) {
        *self.fails_after.lock().unwrap() = Some(after);
    }

    /// Reports queues as empty after 250 ms, as RabbitMQ does for a busy quorum queue.
    pub(crate) fn set_busy(&self, is_busy: bool) {
        *self.is_busy.lock().unwrap() = is_busy;
    }

    async fn wait_if_frozen(&self, queue: &str) {
        if self.frozen.lock().unwrap().as_deref() == Some(queue) {
            std::future::pending::<()>().await;
        }
    }

    /// Reports that the broker has ended a consumer.
    pub(crate) fn cancel_consumer(&self, queue: &str) {
        let (queue, cause) = (queue.to_owned(), "the queue was deleted".to_owned());
        self.events.send(TransportEvent::ConsumerCancelled { queue, cause });
    }

    /// Reports that a listener was too slow for the events.
    pub(crate) fn miss_events(&self) {
        self.events.send(TransportEvent::Missed { events: 1 });
    }

    /// Reports that a resource is restored.
    pub(crate) fn restore(&self, resource: &str) {
        self.missing.lock().unwrap().retain(|missing| missing.entity != resource);
        self.events.send(TransportEvent::ResourceRestored { entity: resource.to_owned() });
    }
}

/// Settles the delivery that was altered.
#[derive(Debug)]
struct Original(Mutex<Option<Delivery>>);

impl SettlementSink for Original {
    fn settle(&self, _tag: u64, settlement: Settlement) {
        if let Some(delivery) = self.0.lock().unwrap().take() {
            delivery.settle(settlement);
        }
    }
}

fn malformed(envelope: &Envelope) -> Option<Arc<str>> {
    envelope.message.headers.get(MALFORMED).and_then(HeaderValue::as_text).map(Into::into)
}

fn alter(delivery: Delivery) -> Delivery {
    let (envelope, mut info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
    let header = |name| envelope.message.headers.get(name);
    info.malformed = malformed(&envelope);
    if let Some(forged) = header(FORGED_FAILURES).and_then(HeaderValue::as_int) {
        let forged = u32::try_from(forged).unwrap();
        info.failures += forged;
        info.header_failures = forged;
        info.attempt += forged;
        info.redelivered = true;
    }
    Delivery::new(envelope, info, 0, Arc::new(Original(Mutex::new(Some(delivery)))))
}

#[async_trait]
impl Transport for TestTransport {
    fn url(&self) -> &str {
        self.inner.url()
    }

    fn env(&self) -> &Env {
        &self.env
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn plan(&self, topology: &Topology) -> Result<Plan> {
        let mut plan = self.inner.plan(topology).await?;
        // A provisioned topology is only looked up.
        for step in plan.steps.iter_mut().filter(|_| self.capabilities.provisioned) {
            if matches!(step.action, Action::Conflict(_)) {
                step.action = Action::Keep;
            }
        }
        Ok(plan)
    }

    async fn declare(&self, topology: &Topology) -> Result<()> {
        {
            let mut declared = self.declared.lock().unwrap();
            *declared = declared.clone().and(topology.clone());
        }
        let fails_after = self.fails_after.lock().unwrap().take();
        if let Some(after) = fails_after {
            tokio::time::sleep(after).await;
            return Err(Error::new(ErrorKind::Unavailable, "declare", "no answer"));
        }
        for queue in &topology.queues {
            self.wait_if_frozen(&queue.name).await;
        }
        self.delayed(self.inner.declare(topology)).await
    }

    async fn remove(&self, topology: &Topology) -> Result<()> {
        self.inner.remove(topology).await
    }

    async fn queue_info(&self, queue: &str) -> Result<Option<QueueInfo>> {
        if *self.is_busy.lock().unwrap() {
            tokio::time::sleep(std::time::Duration::from_millis(250)).await;
            return Ok(Some(QueueInfo::new(0, 0)));
        }
        let info = self.delayed(self.inner.queue_info(queue)).await?;
        let reduced = info.as_ref().map(|it| QueueInfo::new(it.ready, it.consumers));
        Ok(if self.counts_only_ready { reduced } else { info })
    }

    async fn purge(&self, queue: &str) -> Result<u64> {
        self.inner.purge(queue).await
    }

    fn browser(&self) -> Option<&dyn Browser> {
        self.inner.browser().map(|_| self as _)
    }

    async fn publisher(&self, options: PublisherOptions) -> Result<Arc<dyn Publisher>> {
        self.inner.publisher(options).await
    }

    async fn consumer(&self, queue: &str, options: ConsumerOptions) -> Result<Consumer> {
        self.wait_if_frozen(queue).await;
        if self.has_fixed_timeout {
            return match options.timeout {
                Some(_) => Err(Error::new(ErrorKind::Unsupported, "consume", "fixed timeout")),
                None => self.inner.consumer(queue, options).await,
            };
        }
        Ok(Consumer::new(self.delayed(self.inner.consumer(queue, options)).await?.map_ok(alter)))
    }

    fn events(&self) -> BoxStream<'static, TransportEvent> {
        stream::select(self.inner.events(), self.events.subscribe()).boxed()
    }

    fn deletions(&self) -> Option<BoxStream<'static, ()>> {
        self.inner.deletions()
    }

    fn inner(&self) -> Option<&dyn Transport> {
        (!self.hides_inner).then_some(&*self.inner)
    }

    fn health(&self) -> Health {
        self.inner.health().with_missing(self.missing.lock().unwrap().clone())
    }

    async fn close(&self, deadline: std::time::Duration) -> Result<()> {
        self.inner.close(deadline).await
    }
}

#[async_trait]
impl Browser for TestTransport {
    async fn page(&self, queue: &str, after: Place, max_messages: u16) -> Result<Vec<Browsed>> {
        let mut page = self.inner.browser().unwrap().page(queue, after, max_messages).await?;
        page.iter_mut().for_each(|it| it.malformed = malformed(&it.envelope));
        Ok(page)
    }

    async fn reserve(&self, queue: &str) -> Result<Consumer> {
        self.inner.browser().unwrap().reserve(queue).await
    }

    async fn delete(&self, queue: &str, places: &[Place]) -> Result<u64> {
        self.inner.browser().unwrap().delete(queue, places).await
    }
}
