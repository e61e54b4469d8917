//! Moves the events of a subscription to another number of partitions.
//!
//! Events only move between the partitions and the queue without partitions, whose names differ. A change of the number
//! takes both moves. What exists on the broker therefore shows where an interrupted migration continues.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use postrider_core::{
    Address, Consumer, ConsumerOptions, Delivery, Envelope, Error, ErrorKind, Exchange,
    HeaderValue, Headers, Publisher, PublisherOptions, Queue, Result, Topology, Transport,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    partitions::{Partitions, existing_queues, exists, has_exchange},
    topology::durable_topology,
};
use crate::{
    consumer::Defaults,
    dead_letters::is_drain_request,
    io::{Need, declare},
    message::{NameTemplate, Naming, dead_lettering_queue, headers, unhandled_queue},
};

const WINDOW: u16 = 256;

/// After this silence, a queue is checked for further messages.
const IDLE_TIME: Duration = Duration::from_millis(50);

/// While events keep arriving, a queue counts as empty after this many small batches.
const CALM_ROUNDS: u32 = 8;

/// How long the broker may still route events by a removed binding.
const UNBIND_TIME: Duration = Duration::from_millis(500);

/// An unbound queue that has new messages this often has another source.
const MAX_REFILLS: u32 = 4;

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes the queues of a durable subscription after [`ordered_by_key`](super::Subscription::ordered_by_key) was added,
/// removed or given another number. In a shell, use `postrider topology migrate`.
///
/// Stop all instances of the subscription first. Publishers may continue, and no event is lost. An event that is published
/// in the moment in which the bindings change may be repeated, or overtaken by a later one.
///
/// # Example: order a subscription that has waiting events
///
/// ```
/// use std::{sync::Arc, time::Duration};
/// use postrider::{Result, Transport, pubsub::Migration};
///
/// async fn order(transport: &Arc<dyn Transport>) -> Result<u64> {
///     let migration = Migration::new("ledger.accounts", ["account.#"]).ordered_by_key(4);
///     migration.wait_for_retries(Duration::from_secs(60)).run(transport).await
/// }
/// ```
#[derive(Debug, Clone)]
#[must_use = "call run"]
pub struct Migration {
    pub(super) queue: String,
    pub(super) keys: Vec<String>,
    pub(super) partitions: Option<u32>,
    pub(super) delivery_limit: u32,
    pub(super) wait: Option<Duration>,
}

impl Migration {
    /// Migrates to a subscription that is not ordered. `queue` is its name without partitions, by default
    /// `{service}.{subscription}`. `keys` are the event types and patterns of its handlers.
    pub fn new(queue: impl Into<String>, keys: impl IntoIterator<Item: Into<String>>) -> Self {
        Self {
            queue: queue.into(),
            keys: keys.into_iter().map(Into::into).collect(),
            partitions: None,
            delivery_limit: Queue::DEFAULT_DELIVERY_LIMIT,
            wait: None,
        }
    }

    /// Migrates to this number of partitions instead.
    pub fn ordered_by_key(mut self, partitions: u32) -> Self {
        self.partitions = Some(partitions);
        self
    }

    /// Sets the delivery limit of the new queues. Default: 20.
    pub fn delivery_limit(mut self, failures: u32) -> Self {
        self.delivery_limit = failures;
        self
    }

    /// Sets how long to wait for the delayed retries of a subscription that was not ordered. Set the longest delay of its retry
    /// policy. Events without a handler need 30 seconds.
    ///
    /// Adding an order needs this on RabbitMQ and NATS, which do not count delayed events. Other brokers need it only while
    /// they have some, and the wait ends with the last one.
    pub fn wait_for_retries(mut self, time: Duration) -> Self {
        self.wait = Some(time);
        self
    }

    /// Moves the events, removes the emptied queues, and returns the number of moves. A change from one number of partitions to
    /// another moves each event twice.
    ///
    /// Not cancellation safe, but it can be repeated: after an interruption, run it again before the subscription starts.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] without keys, and if the number of partitions is out of range
    /// - [`ErrorKind::NotFound`] if the subscription has no queue
    /// - [`ErrorKind::Locked`] if a queue has a consumer
    /// - [`ErrorKind::Conflict`] if a queue has dead letters, which would no longer block their keys or find their queue
    /// - [`ErrorKind::Conflict`] if an old queue has another binding, or producers that send to it directly. No event is lost,
    ///   and the migration can be repeated
    /// - [`ErrorKind::Conflict`] if events wait for a retry, or may do so, beyond [`wait_for_retries`](Self::wait_for_retries)
    /// - [`ErrorKind::Mismatch`] if the old queue was declared by another program
    /// - the errors of the transport
    pub async fn run(self, transport: &Arc<dyn Transport>) -> Result<u64> {
        Need::MIGRATION.check(&**transport)?;
        let naming = &Defaults::of(transport).naming;
        let wanted = self.partitions.map(|it| Partitions::new(naming, &self.queue, it));
        let wanted = wanted.transpose()?;
        if self.keys.is_empty() {
            return Err(self.error(ErrorKind::Invalid, "name the event types of the subscription"));
        }
        let (plain, partitions) =
            (vec![self.queue.clone()], existing_queues(&**transport, naming, &self.queue).await?);
        let has_plain = exists(&**transport, &self.queue).await?;
        if !has_plain && partitions.is_empty() {
            return Err(self.error(ErrorKind::NotFound, "the subscription has no queue"));
        }
        let keeps_partitions = match &wanted {
            Some(wanted) => {
                // An interrupted migration has removed the exchange that shows their number.
                let by_slot = Exchange::headers(self.queue.clone());
                (partitions.is_empty() || has_exchange(&**transport, by_slot).await?)
                    && !wanted.has_other_count(&**transport).await?
            }
            None => partitions.is_empty(),
        };
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let mover = Mover {
            migration: &self,
            transport: &**transport,
            naming,
            publisher,
            has_plain,
            has_direct_messages: AtomicBool::new(false),
        };
        if has_plain && wanted.is_some() {
            self.check_own_queue(&**transport, naming).await?;
            mover.check_unused(&plain).await?;
            if self.wait.is_none() && mover.delayed(&plain).await?.is_none() {
                let why = "events may wait for a retry, which this broker does not show; set `--wait` or \
                           `wait_for_retries` to the longest delay of the retry policy";
                return Err(self.error(ErrorKind::Conflict, why));
            }
        }
        let mut moved = 0;
        if !keeps_partitions {
            mover.check_unused(&partitions).await?;
            moved += mover.switch(&partitions, None, false).await?;
        }
        if wanted.is_some() && (has_plain || !keeps_partitions) {
            moved += mover.switch(&plain, wanted.as_ref(), has_plain).await?;
        }
        if let Some(wanted) = &wanted {
            // A provisioned subscription would take them for another number of partitions.
            let exchanges = wanted.smaller_alternates(&**transport).await?;
            transport.remove(&Topology { exchanges, ..Topology::new() }).await?;
        }
        Ok(moved)
    }

    /// Fails if the queue without partitions was adopted. Its producers may send to it directly, and would not notice its removal.
    pub(super) async fn check_own_queue(
        &self,
        transport: &dyn Transport,
        naming: &Naming,
    ) -> Result<()> {
        let own = dead_lettering_queue(naming, &self.queue);
        let existing = match transport.adopt_queue(&own).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
            existing => existing?,
        };
        if existing.found().is_none_or(|found| found.dead_letter == own.dead_letter) {
            return Ok(());
        }
        let why = "another program has declared the queue, and messages that are sent to it directly \
                   would not reach the partitions of `ordered_by_key`; remove that option, or give the \
                   ordered subscription another name and let the producers publish to the exchange";
        Err(Error::new(ErrorKind::Mismatch, "order by key", why)
            .with_context("queue", self.queue.clone()))
    }

    fn error(&self, kind: ErrorKind, why: &'static str) -> Error {
        Error::new(kind, "migrate", why).with_context("queue", self.queue.clone())
    }

    /// Returns the error of a subscription whose queues need this migration.
    pub(super) fn needed(&self, naming: &Naming, why: &str) -> Error {
        let why = format!(
            "{why}; stop its instances, set POSTRIDER_BROKER, and run {}",
            self.command(naming)
        );
        Error::new(ErrorKind::Mismatch, "subscribe", why).with_context("queue", self.queue.clone())
    }

    fn command(&self, naming: &Naming) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let mut command = format!("postrider topology migrate {}", quoted(&self.queue));
        let mut option = |name: &str, value: String| command += &format!(" --{name} {value}");
        option("partitions", self.partitions.unwrap_or(0).to_string());
        for key in &self.keys {
            option("key", quoted(key));
        }
        if self.delivery_limit != Queue::DEFAULT_DELIVERY_LIMIT {
            option("delivery-limit", self.delivery_limit.to_string());
        }
        if let Some(wait) = self.wait {
            option("wait", wait.as_millis().div_ceil(1_000).to_string());
        }
        let (prefix, exchange) = (naming.prefix(), naming.event_exchange());
        let mut of_command = Naming::default().prefixed(prefix);
        if !prefix.is_empty() {
            option("prefix", quoted(prefix));
        }
        if exchange != of_command.event_exchange() {
            option("exchange", quoted(&exchange));
            of_command = of_command.with_template(NameTemplate::EventExchange, exchange);
        }
        let topology = |naming| {
            let partitions = Partitions::new(naming, &self.queue, 1).ok();
            self.topology(naming, partitions.as_ref())
        };
        if topology(&of_command) == topology(naming) {
            format!("`{command}`")
        } else {
            "`pubsub::Migration` with the same `Naming`".to_owned()
        }
    }

    fn topology(&self, naming: &Naming, partitions: Option<&Partitions>) -> Topology {
        let keys = self.keys.iter().map(String::as_str);
        durable_topology(naming, &self.queue, partitions, keys, self.delivery_limit)
    }
}

struct Mover<'a> {
    migration: &'a Migration,
    transport: &'a dyn Transport,
    naming: &'a Naming,
    publisher: Arc<dyn Publisher>,
    /// Whether the queue without partitions existed before this run.
    has_plain: bool,
    /// Whether a message came to that queue through the default exchange.
    has_direct_messages: AtomicBool,
}

impl Mover<'_> {
    async fn counts(&self, queue: &str) -> Result<(u64, u32)> {
        let info = self.transport.queue_info(queue).await?;
        Ok(info.map_or((0, 0), |info| (info.ready, info.consumers)))
    }

    /// Returns the number of events that will return to the queues, if the broker counts them.
    async fn delayed(&self, queues: &[String]) -> Result<Option<u64>> {
        let mut counts = Vec::new();
        for queue in queues {
            counts.extend(self.transport.queue_info(queue).await?.map(|info| info.delayed));
        }
        Ok(counts.into_iter().sum())
    }

    /// Returns whether delayed events may still return to the queues. Fails if some are known to come too late.
    async fn awaits_retries(
        &self,
        queues: &[String],
        may_retry: bool,
        end: Instant,
    ) -> Result<bool> {
        let has_time = self.transport.env().now() < end;
        match self.delayed(queues).await? {
            None => Ok(may_retry && has_time),
            Some(0) => Ok(false),
            Some(_) if has_time => Ok(true),
            Some(count) => {
                let why = format!(
                    "events that wait for a retry would be lost with the old queue: {count}; migrate again with \
                     `--wait` or `wait_for_retries` set to the longest delay of the retry policy"
                );
                Err(Error::new(ErrorKind::Conflict, "migrate", why)
                    .with_context("queue", self.migration.queue.clone()))
            }
        }
    }

    async fn check_unused(&self, queues: &[String]) -> Result<()> {
        for queue in queues {
            let refuse =
                |kind, why| Err(Error::new(kind, "migrate", why).with_context("queue", queue));
            if self.counts(queue).await?.1 > 0 {
                return refuse(ErrorKind::Locked, "the queue has a consumer; stop all instances");
            }
            if self.counts(&self.naming.dead_letter_queue(queue)).await?.0 > 0 {
                let why =
                    "the queue has dead letters; first handle them with `postrider dead-letters`";
                return refuse(ErrorKind::Conflict, why);
            }
        }
        Ok(())
    }

    /// The old queues receive events until they are almost empty, so that new events stay behind the moved ones. Without
    /// `new` partitions, `queues` are the old ones. Only a subscription without partitions delays its retries in the broker.
    async fn switch(
        &self,
        queues: &[String],
        new: Option<&Partitions>,
        may_retry: bool,
    ) -> Result<u64> {
        let (exchange, env) = (self.naming.event_exchange(), self.transport.env());
        let is_inlet = |binding: &postrider_core::Binding| binding.exchange == exchange;
        let mut topology = self.migration.topology(self.naming, new);
        let (mut inlets, mut old_inlets) = (Topology::new(), Topology::new());
        (inlets.bindings, topology.bindings) = topology.bindings.into_iter().partition(is_inlet);
        old_inlets.bindings = self.migration.topology(self.naming, None).bindings;
        old_inlets.bindings.retain(is_inlet);
        let retries_due = env.deadline(self.migration.wait.unwrap_or_default());
        // Without a wait, this fails before anything has changed.
        self.awaits_retries(queues, may_retry, retries_due).await?;
        declare(self.transport, self.naming, &topology).await?;
        let (mut sources, mut moved) = (Vec::new(), 0);
        for queue in queues {
            // First, because the events that wait for a handler are the older ones.
            let unhandled = unhandled_queue(queue);
            if new.is_some() && exists(self.transport, &unhandled).await? {
                moved += self.empty(&unhandled, new).await?;
                self.transport.remove(&Topology::new().queue(Queue::durable(unhandled))).await?;
            }
            sources.push((queue, self.consume(queue).await?));
        }
        // The second round takes what has arrived during the first.
        for round in 0.. {
            let drained = sources.iter_mut().map(|(queue, it)| self.drain(queue, it, new));
            moved += join_all(drained).await.into_iter().sum::<Result<u64>>()?;
            if round > 0 && !self.awaits_retries(queues, may_retry, retries_due).await? {
                break;
            }
        }
        self.check_no_direct_messages()?;
        self.transport.declare(&inlets).await?;
        match new {
            Some(_) => self.transport.remove(&old_inlets).await?,
            // With them go all bindings, also those with other keys.
            None => self.remove_exchanges().await?,
        }
        let unbound = env.deadline(UNBIND_TIME);
        while env.now() < unbound && !sources.is_empty() {
            let drained = sources.iter_mut().map(|(queue, it)| self.drain(queue, it, new));
            moved += join_all(drained).await.into_iter().sum::<Result<u64>>()?;
        }
        drop(sources);
        // From the last, because the existing partitions are found from the first.
        for queue in queues.iter().rev() {
            match self.empty(queue, new).await {
                Err(error) if error.kind() == ErrorKind::Conflict && new.is_some() => {
                    // Otherwise both sides would store each event until the next run.
                    self.transport.declare(&old_inlets).await?;
                    self.transport.remove(&inlets).await?;
                    return Err(error);
                }
                emptied => moved += emptied?,
            }
            self.transport.remove(&Topology::new().queue(Queue::durable(queue.clone()))).await?;
        }
        Ok(moved)
    }

    /// Moves the last messages of an unbound queue.
    async fn empty(&self, queue: &str, to: Option<&Partitions>) -> Result<u64> {
        let (mut moved, mut refills) = (0, 0);
        while !self.is_empty(queue).await? {
            if refills == MAX_REFILLS {
                self.check_no_direct_messages()?;
                let why = "the queue still receives events, through a binding that is not among the \
                           keys; remove it with the broker's tools, and migrate again";
                return Err(
                    Error::new(ErrorKind::Conflict, "migrate", why).with_context("queue", queue)
                );
            }
            let count = self.drain(queue, &mut self.consume(queue).await?, to).await?;
            moved += count;
            refills += u32::from(count > 0);
        }
        self.check_no_direct_messages().map(|()| moved)
    }

    fn check_no_direct_messages(&self) -> Result<()> {
        if !self.has_direct_messages.load(Ordering::Relaxed) {
            return Ok(());
        }
        let why = "messages were sent directly to the queue, and later ones would be lost without it; \
                   let their producers publish to the exchange and migrate again, or migrate back to 0 \
                   partitions";
        Err(self.migration.error(ErrorKind::Conflict, why))
    }

    async fn consume(&self, queue: &str) -> Result<Consumer> {
        self.transport.consumer(queue, ConsumerOptions::default().with_prefetch(WINDOW)).await
    }

    /// Waits until the queue has no consumer, because the broker does not count unacknowledged messages.
    async fn is_empty(&self, queue: &str) -> Result<bool> {
        let deadline = self.transport.env().deadline(STOP_TIMEOUT);
        while self.counts(queue).await?.1 > 0 {
            if self.transport.env().now() >= deadline {
                self.check_unused(&[queue.to_owned()]).await?;
            }
            sleep(IDLE_TIME).await;
        }
        // The messages of an ended consumer return a moment later.
        sleep(IDLE_TIME).await;
        Ok(self.counts(queue).await? == (0, 0))
    }

    /// Moves messages until the queue has no more ready ones.
    async fn drain(
        &self,
        queue: &str,
        consumer: &mut Consumer,
        to: Option<&Partitions>,
    ) -> Result<u64> {
        let (mut moved, mut calm_rounds) = (0, 0);
        loop {
            let mut batch = Vec::new();
            if let Ok(first) = timeout(IDLE_TIME, consumer.recv()).await {
                let closed = || self.migration.error(ErrorKind::Closed, "the transport was closed");
                batch.push(first.ok_or_else(closed)??);
                while let Some(Some(delivery)) = consumer.recv().now_or_never() {
                    batch.push(delivery?);
                }
            }
            let (is_idle, is_small) = (batch.is_empty(), batch.len() < usize::from(WINDOW / 4));
            moved += self.forward(batch, to).await?;
            let is_calm = is_small && self.counts(queue).await?.0 == 0;
            calm_rounds = if is_calm { calm_rounds + 1 } else { 0 };
            if is_calm && (is_idle || calm_rounds >= CALM_ROUNDS) {
                return Ok(moved);
            }
        }
    }

    async fn forward(&self, batch: Vec<Delivery>, to: Option<&Partitions>) -> Result<u64> {
        let mut sent = Vec::new();
        for delivery in batch {
            // There are no dead letters to drain.
            if is_drain_request(delivery.message()) {
                delivery.ack();
            } else {
                if self.has_plain && to.is_some() && delivery.address().exchange_name().is_empty() {
                    self.has_direct_messages.store(true, Ordering::Relaxed);
                }
                sent.push((self.publisher.send(self.copy(&delivery, to)).await?, delivery));
            }
        }
        let count = sent.len() as u64;
        for (confirm, delivery) in sent {
            confirm.await.into_result()?;
            delivery.ack();
        }
        Ok(count)
    }

    fn copy(&self, delivery: &Delivery, to: Option<&Partitions>) -> Envelope {
        let (message, capabilities) = (delivery.message(), self.transport.capabilities());
        let slot = message.headers.get(headers::KEY_SLOT).and_then(HeaderValue::as_text);
        let queue = to.map_or(&*self.migration.queue, |partitions| partitions.queue_of(slot));
        if delivery.info().malformed.is_some() {
            // The copy lacks the malformed parts, and would be handled.
            let address = Address::queue(self.naming.dead_letter_queue(queue));
            return Envelope::new(address, message.republished(&Headers::new(), capabilities));
        }
        message.republished_to_queue(queue, delivery.address(), Headers::new(), capabilities)
    }

    async fn remove_exchanges(&self) -> Result<()> {
        let by_slot = Exchange::headers(self.migration.queue.clone());
        let found = self.transport.adopt_exchange(&by_slot).await?;
        let alternate = found.found().and_then(|it| it.alternate.clone()).map(Exchange::fanout);
        let exchanges = alternate.into_iter().chain([by_slot]).collect();
        self.transport.remove(&Topology { exchanges, ..Topology::new() }).await
    }
}
