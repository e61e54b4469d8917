//! The consume loop of ordered subscriptions.
//!
//! After a lost connection, running handlers are aborted, because the broker may deliver the
//! messages of their keys to another instance. After a consumer timeout, the same holds for one partition.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use postrider_core::{Consumer, Delivery, Error, Escaped, TransportEvent};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::{
    blocked_keys::BlockedKeys, handler::OrderedHandler, key_queues::KeyQueues,
    source::PartitionSource,
};
use crate::{
    background::boxed,
    consumer::{
        Count, EarlyFlush, EarlyFlushGuard, KeyFunction, Outcome, QUIET_TIME, Runner, Running,
        Scope, Scopes, State,
    },
    dead_letters::is_drain_request,
};

/// Longer than it takes to offer the partitions to all other instances.
const OFFER_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) struct Order {
    pub(crate) source: PartitionSource,
    /// Set if the subscription has batch handlers.
    pub(crate) batches: Option<EarlyFlush>,
    pub(crate) key: KeyFunction,
    /// By the queue of each partition.
    pub(crate) partitions: BTreeMap<String, Arc<BlockedKeys>>,
}

/// Subscribe to `events` before consuming.
pub(crate) fn run_in_order(
    runner: Runner,
    consumer: Consumer,
    events: BoxStream<'static, TransportEvent>,
    order: Order,
    queue: &str,
) -> Running {
    let (counters, control) = (Arc::clone(&runner.counters), runner.control.clone());
    let transport = Arc::clone(runner.dead_letters.broker().0);
    let consume_loop = OrderedLoop {
        slots: Arc::new(Semaphore::new(runner.settings.concurrency)),
        runner: Arc::new(runner),
        halt: control.stop.child_token(),
        consumer,
        events,
        order,
        deliveries: KeyQueues::default(),
        flushing: None,
        scopes: Scopes::default(),
        handlers: JoinSet::new(),
        next_offer: transport.env().now(),
    };
    Running::spawn(queue, counters, None, &control, consume_loop.run()).on(transport)
}

struct OrderedLoop {
    runner: Arc<Runner>,
    /// Cancelled at a stop or pause. No handler starts after that.
    halt: CancellationToken,
    consumer: Consumer,
    events: BoxStream<'static, TransportEvent>,
    order: Order,
    deliveries: KeyQueues<(Delivery, Arc<Scope>)>,
    flushing: Option<EarlyFlushGuard>,
    scopes: Scopes,
    handlers: JoinSet<(u64, Outcome)>,
    /// When it may [make way](Self::make_way) again.
    next_offer: Instant,
    slots: Arc<Semaphore>,
}

impl OrderedLoop {
    async fn run(mut self) {
        let runner = Arc::clone(&self.runner);
        let (control, stop) = (&runner.control, &runner.control.stop);
        let error = self.receive().await;
        let was_stopped = error.is_none() && stop.is_cancelled();
        control.state.send_replace(State::Ended(error));
        stop.cancel();
        runner.stop_process();
        let _finished = control.abort.run_until_cancelled(self.finish_handlers()).await;
        self.handlers.shutdown().await;
        self.give_up_consumer(was_stopped).await;
    }

    /// Returns all messages to their queues, in order.
    async fn give_up_consumer(&mut self, takes_prefetched: bool) {
        // Later messages must not be delivered to others before these.
        while takes_prefetched
            && let Ok(Some(Ok(delivery))) = timeout(QUIET_TIME, self.consumer.recv()).await
        {
            self.runner.counters.add(Count::Received);
            let (scope, _revoked) = self.scopes.enter(&delivery, &self.runner.control.abort);
            self.deliveries.push(None, (delivery, scope));
        }
        // The consumer would receive released messages again.
        self.consumer = Consumer::new(stream::empty());
        self.release_all();
    }

    /// Lets a standby try a message for which this instance has no handler. If none has one, the partitions come back.
    async fn make_way(&mut self) -> Option<()> {
        self.next_offer = self.runner.env().deadline(OFFER_INTERVAL);
        // Also if it seems to be alone, because RabbitMQ does not count the consumers on standby.
        self.leave().await
    }

    /// Leaves the partitions as at a stop, and queues for them again unless the part is paused. Returns `None` at a stop.
    async fn leave(&mut self) -> Option<()> {
        let runner = Arc::clone(&self.runner);
        let stop = &runner.control.stop;
        self.halt.cancel();
        stop.run_until_cancelled(self.finish_handlers()).await?;
        let holds_messages = self.deliveries.values().next().is_some();
        self.give_up_consumer(holds_messages).await;
        stop.run_until_cancelled(runner.pause.opened()).await?;
        // Another instance may have changed the blocked keys.
        for partition in self.order.partitions.values() {
            partition.reset().await;
        }
        self.halt = stop.child_token();
        self.consumer = self.order.source.reopen();
        Some(())
    }

    /// Returns the error that ended the consumer.
    async fn receive(&mut self) -> Option<Arc<Error>> {
        let runner = Arc::clone(&self.runner);
        let mut paused = Box::pin(runner.pause.paused());
        // Before RabbitMQ 4.3, each offer would count as a failure of all prefetched messages.
        let may_offer = runner.dead_letters.broker().0.capabilities().uncounted_release;
        let mut wants_offer = false;
        loop {
            self.flush_batches_early();
            tokio::select! {
                biased;
                () = runner.control.stop.cancelled() => return None,
                () = &mut paused => {
                    self.leave().await?;
                    paused = Box::pin(runner.pause.paused());
                }
                Some(event) = self.events.next() => {
                    self.handle_event(&event).await;
                }
                Some(result) = self.handlers.join_next() => {
                    if let Ok((number, outcome)) = result {
                        self.settle(number, outcome);
                    }
                }
                () = runner.lacks_handler.notified() => wants_offer = may_offer,
                () = sleep_until(self.next_offer), if wants_offer => {
                    wants_offer = false;
                    self.make_way().await?;
                }
                delivery = self.consumer.recv() => match delivery? {
                    Ok(delivery) => self.accept(delivery).await,
                    Err(error) => {
                        tracing::error!(error = %Escaped(&error), "consumer failed");
                        return Some(Arc::new(error));
                    }
                },
            }
        }
    }

    /// A batch has one message of each key. If it waited to fill, a busy key would advance only once in that time.
    fn flush_batches_early(&mut self) {
        if !self.deliveries.has_waiting() {
            self.flushing = None;
        } else if self.flushing.is_none() {
            self.flushing = self.order.batches.as_ref().map(EarlyFlush::begin);
        }
    }

    async fn finish_handlers(&mut self) {
        loop {
            tokio::select! {
                biased;
                Some(event) = self.events.next() => {
                    self.handle_event(&event).await;
                }
                result = self.handlers.join_next() => match result {
                    Some(Ok((number, outcome))) => self.settle(number, outcome),
                    Some(Err(_aborted)) => {}
                    None => return,
                },
            }
        }
    }

    /// Returns whether the consumer was replaced.
    async fn handle_event(&mut self, event: &TransportEvent) -> bool {
        // The connection may be intact. Then the consumer would receive the released messages behind later ones.
        let replaces_consumer = matches!(event, TransportEvent::Missed { .. })
            && self.deliveries.values().next().is_some();
        let is_loss = match event {
            TransportEvent::Lost { .. } | TransportEvent::Missed { .. } => true,
            TransportEvent::ConsumerCancelled { queue, .. } => {
                self.order.partitions.contains_key(queue)
            }
            _ => false,
        };
        if is_loss {
            self.handlers.shutdown().await;
            if replaces_consumer {
                self.consumer = match self.halt.is_cancelled() {
                    true => Consumer::new(stream::empty()),
                    false => self.order.source.reopen(),
                };
            }
            self.release_all();
            for partition in self.order.partitions.values() {
                partition.reset().await;
            }
        }
        replaces_consumer
    }

    fn release_all(&mut self) {
        for (delivery, _) in self.deliveries.drain() {
            self.runner.record(delivery.envelope(), delivery.info(), Outcome::Released);
            delivery.release();
        }
    }

    async fn accept(&mut self, delivery: Delivery) {
        // A loss must be handled before the messages after it.
        while let Some(Some(event)) = self.events.next().now_or_never() {
            if self.handle_event(&event).await {
                return delivery.release();
            }
        }
        let (scope, revoked) = self.scopes.enter(&delivery, &self.runner.control.abort);
        if revoked.is_some() {
            let stop = self.runner.control.stop.clone();
            stop.run_until_cancelled(self.reset_partition(&delivery.info().queue)).await;
        }
        self.runner.record_received(&delivery);
        let key = (self.order.key)(delivery.envelope());
        let is_takeover = key.is_some() && delivery.info().redelivered;
        if let Some(number) = self.deliveries.push(key, (delivery, scope)) {
            self.start_handler(number, is_takeover);
        }
    }

    /// Waits until revoked handlers have ended, and forgets the blocked keys, which another instance may have changed.
    async fn reset_partition(&mut self, queue: &str) {
        while self.has_revoked()
            && let Some(result) = self.handlers.join_next().await
        {
            if let Ok((number, outcome)) = result {
                self.settle(number, outcome);
            }
        }
        if let Some(partition) = self.order.partitions.get(queue) {
            partition.reset().await;
        }
    }

    fn has_revoked(&self) -> bool {
        self.deliveries.values().any(|(delivery, _)| delivery.is_revoked())
    }

    fn start_handler(&mut self, number: u64, is_takeover: bool) {
        let Some(item) = self.deliveries.get(number) else { return };
        let (delivery, scope) = &item.value;
        let (envelope, info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
        let Some(partition) = self.order.partitions.get(&*info.queue) else { return };
        if item.key.is_some() && info.malformed.is_none() && is_drain_request(&envelope.message) {
            partition.requests.note_list(&envelope.message);
        }
        let handler = OrderedHandler {
            runner: Arc::clone(&self.runner),
            halt: self.halt.clone(),
            batches: self.order.batches.clone(),
            key: item.key.clone(),
            partition: Arc::clone(partition),
            slots: Arc::clone(&self.slots),
            scope: Arc::clone(scope),
        };
        let handling = async move {
            let outcome =
                AssertUnwindSafe(handler.handle(&envelope, info, is_takeover)).catch_unwind().await;
            // The broker dead-letters the message at the delivery limit.
            (number, outcome.unwrap_or(Outcome::Retried))
        };
        self.handlers.spawn(boxed(handling.instrument(self.runner.span(delivery))));
    }

    fn settle(&mut self, number: u64, outcome: Outcome) {
        let is_stopped = self.halt.is_cancelled();
        // Released later, before the messages that wait behind it.
        if outcome == Outcome::Released && is_stopped {
            return;
        }
        let Some(((delivery, _), next)) = self.deliveries.remove(number) else { return };
        self.runner.record(delivery.envelope(), delivery.info(), outcome);
        match outcome {
            Outcome::Acked | Outcome::DeadLettered => delivery.ack(),
            Outcome::Retried => delivery.retry(Duration::ZERO),
            Outcome::Released | Outcome::Postponed => delivery.release(),
        }
        if let Some(next) = next
            && !is_stopped
        {
            self.start_handler(next, false);
        }
    }
}
