//! The queue in which the servers of a service receive calls or stream offers, and its [standby] queue.
//!
//! A classic queue is fast, but lives on one node. While that is down, the servers consume a quorum queue instead, and clients
//! send their requests there. Opening it is idempotent and deletes nothing, so servers need no lock, and a wrong suspicion
//! loses no message.

use std::{
    future::pending,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, StreamExt, stream::BoxStream};
use postrider_core::{
    Binding, Capabilities, Consumer, ConsumerOptions, Delivery, Error, Escaped, Exchange, Queue,
    QueueKind, Result, Target, Topology, Transport, TransportEvent, sync::lock,
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{Counters, pings};
use crate::{
    background::Failures,
    background::{Backoff, spawn_boxed},
    io::{
        declare, declare_or,
        standby::{self, Lookup, look_up},
    },
    message::Naming,
};

/// The broker deletes the queue of a service this long after its last server has stopped.
const EXPIRES: Duration = Duration::from_secs(60);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A broker that has just declared a queue answers a lookup within this time.
const QUICK_LOOKUP: Duration = Duration::from_millis(250);

/// The maximum pause after the standby queue could not be opened.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// How long a standby queue is consumed after an outage, until all clients have noticed its end.
const LINGER: Duration = standby::MAX_AGE.saturating_mul(3);

/// Returns a request queue without a length limit.
pub(crate) fn request_queue(name: String, kind: QueueKind) -> Queue {
    with_kind(Queue::classic(name).with_expires(EXPIRES), kind)
}

/// A quorum queue gets no delivery limit, at which it would drop requests that a classic queue keeps.
const fn with_kind(mut queue: Queue, kind: QueueKind) -> Queue {
    queue.kind = kind;
    queue
}

/// A declared request queue.
pub(crate) struct RequestQueue {
    transport: Arc<dyn Transport>,
    naming: Naming,
    queue: Queue,
    bindings: Vec<Binding>,
    /// Whether the queue's node was down at the start.
    was_down: bool,
}

impl RequestQueue {
    /// Declares `topology`, whose first queue is the request queue. That may exist as a classic or a quorum queue, or be down.
    pub(crate) async fn declare(
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        topology: &Topology,
    ) -> Result<Self> {
        let mut rest = topology.clone();
        let queue = rest.queues.remove(0);
        let target = Target::Queue(queue.name.clone());
        let bindings = rest.bindings.extract_if(.., |it| it.target == target).collect();
        let (transport, naming) = (Arc::clone(transport), naming.clone());
        let mut this = Self { transport, naming, queue, bindings, was_down: false };
        let Capabilities { cluster, provisioned, .. } = *this.transport.capabilities();
        if cluster && provisioned && this.queue.kind == QueueKind::Classic {
            tracing::warn!(
                queue = &*this.queue.name,
                "a provisioned classic queue has no standby queue; set `quorum_queue`, and provision that"
            );
        }
        if this.can_stand_by() && this.is_down().await {
            // A slow broker answers the second lookup after it has declared the rest.
            declare(&*this.transport, &this.naming, &rest).await?;
            this.was_down = this.is_down().await;
        }
        if !this.was_down {
            this.declare_either_kind(topology).await?;
        }
        Ok(this)
    }

    /// Consumes the queue, and its standby queue during an outage.
    pub(crate) async fn consume(
        self,
        options: ConsumerOptions,
        counters: &Arc<Counters>,
    ) -> Result<Consumer> {
        if !self.can_stand_by() {
            return self.transport.consumer(&self.queue.name, options).await;
        }
        let (sender, changes) = mpsc::unbounded_channel();
        let mut requests = Requests { queue: None, standby: None, changes };
        let marker =
            format!("{}.{}", standby::name(&self.queue.name), self.transport.env().new_id());
        let mut supervisor = Supervisor {
            events: self.transport.events(),
            requests: self,
            options,
            counters: Arc::clone(counters),
            changes: sender.clone(),
            marker: Queue::exclusive(marker).replaceable().with_message_ttl(Duration::ZERO),
            has_marker: false,
        };
        if supervisor.requests.was_down {
            supervisor.start_during_outage(&mut requests).await?;
        } else {
            requests.queue = Some(supervisor.consume(&supervisor.requests.queue.name).await?);
        }
        let pings = supervisor.requests.answer_pings();
        spawn_boxed(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = pings => {}
                () = supervisor.run() => {}
            }
            supervisor.remove_marker().await;
        });
        Ok(Consumer::new(requests))
    }

    /// Never completes. Without answers, clients only take longer to report a full queue.
    fn answer_pings(&self) -> impl Future<Output = ()> + use<> {
        let transport = Arc::clone(&self.transport);
        let (queue, bindings) = (self.queue.name.to_string(), self.bindings.clone());
        async move {
            let mut backoff = Backoff::new(CHECK_INTERVAL, MAX_PAUSE);
            while !bindings.is_empty()
                && let Err(error) = pings::answer(&transport, &queue, &bindings).await
            {
                tracing::debug!(queue, error = %Escaped(&error), "pings not answered");
                if !error.is_retryable() {
                    break;
                }
                backoff.wait().await;
            }
            pending::<()>().await;
        }
    }

    fn can_stand_by(&self) -> bool {
        standby::is_possible(self.transport.capabilities())
    }

    async fn is_down(&self) -> bool {
        matches!(look_up(&*self.transport, &self.queue.name).await, Lookup::Silent)
    }

    async fn declare_either_kind(&self, topology: &Topology) -> Result<()> {
        let other = match self.queue.kind {
            QueueKind::Classic => QueueKind::Quorum,
            _ => QueueKind::Classic,
        };
        let other = with_kind(self.queue.clone(), other);
        declare_or(&*self.transport, &self.naming, topology, &[other]).await.map(drop)
    }

    async fn declare_and_consume(&self, options: &ConsumerOptions) -> Result<Consumer> {
        self.declare_either_kind(&self.bindings().queue(self.queue.clone())).await?;
        self.transport.consumer(&self.queue.name, options.clone()).await
    }

    fn bindings(&self) -> Topology {
        self.bindings.iter().cloned().fold(Topology::new(), Topology::bind)
    }
}

enum Change {
    /// The queue is down, and this consumer of the standby queue replaces its consumer.
    Down(Consumer),
    Up(Result<Consumer>),
    CloseStandby,
}

/// Switches between the queue and its standby queue.
struct Supervisor {
    requests: RequestQueue,
    options: ConsumerOptions,
    counters: Arc<Counters>,
    events: BoxStream<'static, TransportEvent>,
    changes: mpsc::UnboundedSender<Change>,
    /// Clients of an exchange do not know the queue, so they send probes, which this queue receives during an outage. It is
    /// exclusive, so that it does not outlast its server.
    marker: Queue,
    has_marker: bool,
}

impl Supervisor {
    async fn run(&mut self) {
        if !self.requests.was_down {
            wait_for_outage(&self.requests, &mut self.events).await;
            self.switch_to_standby().await;
        }
        loop {
            self.switch_back().await;
            tokio::select! {
                biased;
                () = wait_for_outage(&self.requests, &mut self.events) => {}
                () = linger(&self.requests) => {
                    self.send(Change::CloseStandby);
                    lock(&self.counters.on_standby).remove(&*self.requests.queue.name);
                    wait_for_outage(&self.requests, &mut self.events).await;
                }
            }
            self.switch_to_standby().await;
        }
    }

    /// A slow broker looks like an outage, so the queue is declared after all if it answers now, or if nothing can stand by.
    async fn start_during_outage(&mut self, consumers: &mut Requests) -> Result<()> {
        match self.open_standby_at_start().await {
            Ok(standby) => {
                consumers.standby = Some(standby);
                let RequestQueue { transport, queue, .. } = &self.requests;
                if let Ok(Ok(_)) = timeout(QUICK_LOOKUP, transport.queue_info(&queue.name)).await {
                    // After a failure, the supervisor tries again.
                    consumers.queue = self.requests.declare_and_consume(&self.options).await.ok();
                }
            }
            Err(error) => {
                tracing::warn!(error = %Escaped(&error), "standby queue not opened; waiting for the queue");
                self.remove_marker().await;
                consumers.queue = Some(self.requests.declare_and_consume(&self.options).await?);
                self.requests.was_down = false;
            }
        }
        Ok(())
    }

    /// Retries for a while, because a standby queue that another server is creating refuses consumers.
    async fn open_standby_at_start(&mut self) -> Result<Consumer> {
        let mut deadline = None;
        loop {
            let error = match self.open_standby().await {
                Err(error) if error.is_retryable() => error,
                opened => return opened,
            };
            let now = self.requests.transport.env().now();
            if now > *deadline.get_or_insert(now + MAX_PAUSE) || !self.requests.is_down().await {
                return Err(error);
            }
            tracing::warn!(error = %Escaped(&error), "standby queue not opened; retrying");
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn send(&self, change: Change) {
        let _stopped = self.changes.send(change);
    }

    fn consume<'a>(&self, queue: &'a str) -> impl Future<Output = Result<Consumer>> + use<'a> {
        let (transport, options) = (Arc::clone(&self.requests.transport), self.options.clone());
        async move { transport.consumer(queue, options).await }
    }

    async fn switch_to_standby(&mut self) {
        let mut backoff = Backoff::new(CHECK_INTERVAL, MAX_PAUSE);
        loop {
            match self.open_standby().await {
                Ok(consumer) => return self.send(Change::Down(consumer)),
                Err(error) => {
                    tracing::warn!(error = %Escaped(&error), "standby queue not opened; retrying");
                }
            }
            backoff.wait().await;
            wait_for_outage(&self.requests, &mut self.events).await;
        }
    }

    async fn open_standby(&mut self) -> Result<Consumer> {
        let queue = self.requests.queue.name.to_string();
        let consumer = self.declare_and_consume_standby().await.map_err(|error| {
            let why = format!("the queue's node is down, and its standby queue failed: {error}");
            Error::new(error.kind(), "consume", why).with_context("queue", &*queue)
        })?;
        lock(&self.counters.on_standby).insert(queue.clone());
        tracing::warn!(queue, "queue is down; consuming its standby queue");
        Ok(consumer)
    }

    async fn declare_and_consume_standby(&mut self) -> Result<Consumer> {
        let RequestQueue { transport, naming, queue, bindings, .. } = &self.requests;
        let name = standby::name(&queue.name);
        let mut replicated = with_kind(queue.clone(), QueueKind::Quorum);
        replicated.name = name.clone().into();
        let (mut topology, mut probes) = (Topology::new().queue(replicated), Topology::new());
        for Binding { exchange, key, .. } in bindings {
            let exchange = Exchange::direct(standby::name(exchange));
            let (source, marker) = (exchange.name.clone(), self.marker.name.clone());
            topology = topology.bind(Binding::queue(source.clone(), name.clone(), key.clone()));
            probes = probes.bind(Binding::queue(source, marker, standby::probe_key(key)));
            if !topology.exchanges.contains(&exchange) {
                topology = topology.exchange(exchange);
            }
        }
        declare(&**transport, naming, &topology).await?;
        if self.requests.was_down {
            // Otherwise the commands that this version adds would be unroutable for clients that do not know of the outage.
            transport.declare(&self.requests.bindings()).await?;
        }
        let consumer = self.consume(&name).await?;
        if !bindings.is_empty() {
            self.has_marker = true;
            transport.declare(&probes.queue(self.marker.clone())).await?;
        }
        Ok(consumer)
    }

    async fn switch_back(&mut self) {
        let failures = Failures::default();
        let consumer = loop {
            sleep(CHECK_INTERVAL).await;
            let requests = &self.requests;
            let name = &requests.queue.name;
            if !matches!(look_up(&*requests.transport, name).await, Lookup::Answered(_)) {
                continue;
            }
            // The queue was deleted if its node was removed from the cluster.
            match self.requests.declare_and_consume(&self.options).await {
                Err(error) if error.is_retryable() => {
                    failures.check("queue not consumed again", Err::<(), _>(error));
                }
                consumer => break consumer,
            }
        };
        if consumer.is_ok() {
            tracing::info!(queue = &*self.requests.queue.name, "queue is up again");
        }
        self.send(Change::Up(consumer));
        while !self.remove_marker().await {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns false if it should be tried again.
    async fn remove_marker(&mut self) -> bool {
        if self.has_marker {
            let marker = Topology::new().queue(self.marker.clone());
            let removed = self.requests.transport.remove(&marker).await;
            self.has_marker = removed.is_err_and(|error| error.is_retryable());
        }
        !self.has_marker
    }
}

/// Waits until the transport has lost the consumer, and the queue does not answer. Cancellation safe.
async fn wait_for_outage(requests: &RequestQueue, events: &mut BoxStream<'static, TransportEvent>) {
    loop {
        let missing = requests.transport.health().missing;
        if missing.iter().any(|it| is_about_queue(&it.entity, &requests.queue.name)) {
            if requests.is_down().await {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        } else if events.next().await.is_none() {
            return pending().await;
        }
    }
}

/// Whether a missing resource is this queue or its consumer.
pub(crate) fn is_about_queue(entity: &str, queue: &str) -> bool {
    entity.ends_with(&format!("queue '{queue}'"))
}

/// Waits until clients no longer use the standby queue, and it is empty.
async fn linger(requests: &RequestQueue) {
    let name = standby::name(&requests.queue.name);
    loop {
        sleep(LINGER).await;
        if let Lookup::Answered(info) = look_up(&*requests.transport, &name).await
            && info.is_none_or(|info| info.ready == 0)
        {
            return;
        }
    }
}

/// The deliveries of both queues.
struct Requests {
    queue: Option<Consumer>,
    standby: Option<Consumer>,
    changes: mpsc::UnboundedReceiver<Change>,
}

impl Stream for Requests {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Poll::Ready(Some(change)) = self.changes.poll_recv(cx) {
            match change {
                Change::Down(standby) => (self.queue, self.standby) = (None, Some(standby)),
                Change::Up(Ok(queue)) => self.queue = Some(queue),
                Change::Up(Err(error)) => return Poll::Ready(Some(Err(error))),
                Change::CloseStandby => self.standby = None,
            }
        }
        // First, because its requests are older.
        match self.standby.as_mut().map(|standby| standby.poll_next_unpin(cx)) {
            Some(Poll::Ready(Some(Err(_)) | None)) if self.queue.is_some() => self.standby = None,
            Some(ready @ Poll::Ready(_)) => return ready,
            Some(Poll::Pending) | None => {}
        }
        self.queue.as_mut().map_or(Poll::Pending, |queue| queue.poll_next_unpin(cx))
    }
}
