use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures_util::Stream;
use postrider_core::{
    ConsumerOptions, Delivery, DeliveryInfo, Error, ErrorKind, EventSender, Result, Revocation,
    Settlement, SettlementSink, TransportEvent,
};

use crate::{
    broker::Shared,
    connection::Connection,
    queue::{AckCounter, ConsumerTimeout, Delivered, Queue, Settled},
};

/// Messages that a stream takes from its queue under one lock.
const MAX_BATCH: usize = 64;

/// The flag in [`Subscription::handed_out`] that stops the stream.
const STOPPED: u64 = 1 << 63;

/// A consumer attached to its queue, until it is cancelled or its connection is lost.
pub(crate) struct Subscription {
    connection: Arc<Connection>,
    queue: Arc<Queue>,
    consumer_id: u64,
    acks: Arc<AckCounter>,
    /// Deliveries handed to the application, and the flag [`STOPPED`].
    handed_out: AtomicU64,
    /// `None` without a consumer timeout.
    revocation: Option<Revocation>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("queue", &self.queue.name).finish_non_exhaustive()
    }
}

impl Subscription {
    fn is_revoked(&self) -> bool {
        self.revocation.as_ref().is_some_and(Revocation::is_revoked)
    }

    /// Returns `None` if the subscription is stopped.
    fn next_tag(&self) -> Option<u64> {
        let tag = self.handed_out.fetch_add(1, Ordering::AcqRel);
        (tag & STOPPED == 0).then_some(tag)
    }

    /// Returns the first tag that was not handed out, or `None` if already stopped.
    fn stop(&self) -> Option<u64> {
        let before = self.handed_out.fetch_or(STOPPED, Ordering::AcqRel);
        (before & STOPPED == 0).then_some(before)
    }

    /// Returns the number of unsettled deliveries at the application, and of buffered ones.
    pub(crate) fn unsettled(&self) -> (usize, usize) {
        let handed_out = self.handed_out.load(Ordering::Acquire) & !STOPPED;
        self.queue.lock().unsettled_of(self.consumer_id, handed_out)
    }

    pub(crate) fn cancel(&self, shared: &Shared) {
        if let Some(first_unread) = self.stop() {
            shared.update(&self.queue, |state, effects| {
                state.cancel(self.consumer_id, first_unread, shared.env(), effects);
            });
        }
    }

    pub(crate) fn stop_assigning(&self, shared: &Shared) {
        shared.update(&self.queue, |state, _| state.stop_assigning(self.consumer_id));
    }

    /// With `failed`, each message counts as a failed attempt.
    pub(crate) fn requeue_all(&self, shared: &Shared, failed: bool) {
        let _first_unread = self.stop();
        shared.update(&self.queue, |state, effects| {
            state.remove_consumer(self.consumer_id, failed, shared.env(), effects);
        });
    }
}

impl SettlementSink for Subscription {
    fn revocation(&self) -> Option<&Revocation> {
        self.revocation.as_ref()
    }

    fn settle(&self, tag: u64, settlement: Settlement) {
        let shared = self.connection.broker().shared();
        if settlement == Settlement::Ack
            && let Some(needs_refill) = self.acks.ack(tag)
        {
            if needs_refill {
                shared.update(&self.queue, |state, effects| {
                    state.refill(self.consumer_id, shared.env(), effects);
                });
            }
            return;
        }
        let queue = || self.queue.name.to_string();
        if settlement == Settlement::Abandon {
            self.connection.events().send(TransportEvent::Abandoned { queue: queue() });
        }
        if shared.settle(&self.queue, self.consumer_id, tag, settlement) == Settled::Stale {
            self.connection.events().send(TransportEvent::StaleSettlement { queue: queue() });
        }
        if self.handed_out.load(Ordering::Acquire) & STOPPED != 0 {
            self.connection.notify_settled();
        }
    }
}

#[derive(Debug)]
enum Phase {
    Attached(Arc<Subscription>),
    Detached,
    /// The stream ends, after this error if there is one.
    Ended {
        error: Option<Error>,
    },
}

#[derive(Debug)]
struct Inner {
    phase: Phase,
    waker: Option<Waker>,
}

/// A consumer, which outlives lost connections.
#[derive(Debug)]
pub(crate) struct ConsumerState {
    queue: String,
    prefetch: u16,
    exclusive: bool,
    timeout: Option<Duration>,
    inner: Mutex<Inner>,
}

impl ConsumerState {
    pub(crate) fn new(queue: &str, options: &ConsumerOptions) -> Arc<Self> {
        Arc::new(Self {
            queue: queue.to_owned(),
            prefetch: options.prefetch,
            exclusive: options.exclusive,
            timeout: options.timeout,
            inner: Mutex::new(Inner { phase: Phase::Detached, waker: None }),
        })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn attach(&self, connection: &Arc<Connection>) -> Result<()> {
        let queue = connection.existing_queue("consume", &self.queue)?;
        let shared = connection.broker().shared();
        let timeout = shared.consumer_timeout(&queue, self.timeout).map(ConsumerTimeout::new);
        let revocation = timeout.as_ref().map(|timeout| timeout.revocation().clone());
        let (consumer_id, acks) = shared
            .update(&queue, |state, effects| {
                state.add_consumer(self.prefetch, self.exclusive, timeout, shared.env(), effects)
            })
            .map_err(|error| error.with_context("queue", &*self.queue))?;
        let subscription = Arc::new(Subscription {
            connection: connection.clone(),
            queue,
            consumer_id,
            acks,
            handed_out: AtomicU64::new(0),
            revocation,
        });
        connection.subscriptions().add(&subscription);
        if !self.leave_detached(Phase::Attached(subscription.clone())) {
            subscription.cancel(shared);
        }
        Ok(())
    }

    /// Returns `false` if the consumer was not detached.
    fn leave_detached(&self, phase: Phase) -> bool {
        let mut inner = self.inner();
        if !matches!(inner.phase, Phase::Detached) {
            return false;
        }
        inner.phase = phase;
        wake(inner);
        true
    }

    /// If the queue was deleted, the consumer ends instead of attaching to a new queue of the same name.
    pub(crate) fn detach(&self, events: &EventSender) {
        let mut inner = self.inner();
        let Phase::Attached(subscription) = &inner.phase else { return };
        inner.phase = if subscription.queue.lock().is_deleted() {
            Phase::Ended { error: Some(queue_deleted(&self.queue, events)) }
        } else {
            Phase::Detached
        };
    }

    pub(crate) fn reattach(&self, connection: &Arc<Connection>) {
        if !matches!(self.inner().phase, Phase::Detached) {
            return;
        }
        if let Err(error) = self.attach(connection) {
            connection.events().send(TransportEvent::ConsumerCancelled {
                queue: self.queue.clone(),
                cause: error.to_string(),
            });
            self.leave_detached(Phase::Ended { error: Some(error) });
        }
    }

    /// Returns the subscription, which the caller must cancel.
    pub(crate) fn end(&self) -> Option<Arc<Subscription>> {
        let mut inner = self.inner();
        if matches!(inner.phase, Phase::Ended { .. }) {
            return None;
        }
        let previous = std::mem::replace(&mut inner.phase, Phase::Ended { error: None });
        wake(inner);
        match previous {
            Phase::Attached(subscription) => Some(subscription),
            _ => None,
        }
    }

    /// Returns the queue and the number of unsettled and buffered deliveries, unless the consumer
    /// has ended.
    pub(crate) fn health(&self) -> Option<(String, usize, usize)> {
        let (unsettled, buffered) = match &self.inner().phase {
            Phase::Attached(subscription) => subscription.unsettled(),
            Phase::Detached => (0, 0),
            Phase::Ended { .. } => return None,
        };
        Some((self.queue.clone(), unsettled, buffered))
    }
}

fn wake(mut inner: MutexGuard<'_, Inner>) {
    let waker = inner.waker.take();
    drop(inner);
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[derive(Debug)]
pub(crate) struct Deliveries {
    connection: Arc<Connection>,
    consumer: Arc<ConsumerState>,
    /// The subscription that the buffer belongs to.
    subscription: Option<Arc<Subscription>>,
    buffer: VecDeque<Delivered>,
    ended: bool,
}

impl Deliveries {
    pub(crate) const fn new(connection: Arc<Connection>, consumer: Arc<ConsumerState>) -> Self {
        Self { connection, consumer, subscription: None, buffer: VecDeque::new(), ended: false }
    }

    /// The buffer of a stopped or revoked subscription is dropped, because its messages were requeued.
    fn next_buffered(&mut self) -> Option<Delivery> {
        let subscription = self.subscription.as_ref()?;
        let delivered = self.buffer.pop_front()?;
        let Some(tag) = subscription.next_tag().filter(|_| !subscription.is_revoked()) else {
            self.subscription = None;
            self.buffer.clear();
            return None;
        };
        let mut info = DeliveryInfo::first(subscription.queue.name.clone());
        info.attempt = delivered.attempt;
        info.failures = delivered.failures;
        info.first_failed = delivered.first_failed;
        info.redelivered = delivered.attempt > 1;
        Some(
            Delivery::new(delivered.envelope, info, tag, subscription.clone())
                .with_arrival(delivered.arrival),
        )
    }

    /// Fills the buffer, or registers the waker if no messages are ready.
    fn poll_fill(&mut self, waker: &Waker) -> Poll<Option<Result<()>>> {
        loop {
            if let Some(subscription) = self.subscription.clone() {
                let shared = self.connection.broker().shared();
                let (is_attached, is_deleted) =
                    shared.update(&subscription.queue, |state, effects| {
                        let (id, buffer) = (subscription.consumer_id, &mut self.buffer);
                        let is_attached =
                            state.take(id, MAX_BATCH, buffer, waker, shared.env(), effects);
                        (is_attached, state.is_deleted())
                    });
                if is_attached && self.buffer.is_empty() {
                    return Poll::Pending;
                }
                if is_attached {
                    return Poll::Ready(Some(Ok(())));
                }
                self.drop_subscription(is_deleted);
            }
            let mut inner = self.consumer.inner();
            match &mut inner.phase {
                Phase::Attached(subscription) => self.subscription = Some(subscription.clone()),
                Phase::Detached => {
                    inner.waker = Some(waker.clone());
                    return Poll::Pending;
                }
                Phase::Ended { error } => return Poll::Ready(error.take().map(Err)),
            }
        }
    }

    /// If the queue was deleted, the consumer ends. After its timeout, it is attached again.
    fn drop_subscription(&mut self, is_deleted: bool) {
        let Some(subscription) = self.subscription.take() else { return };
        let mut inner = self.consumer.inner();
        let is_current =
            matches!(&inner.phase, Phase::Attached(current) if Arc::ptr_eq(current, &subscription));
        if is_current && is_deleted {
            let error = queue_deleted(&subscription.queue.name, self.connection.events());
            inner.phase = Phase::Ended { error: Some(error) };
        } else if is_current && subscription.is_revoked() {
            inner.phase = Phase::Detached;
            drop(inner);
            self.connection.resubscribe(&self.consumer);
        }
    }
}

fn queue_deleted(queue: &str, events: &EventSender) -> Error {
    let cause = "the queue was deleted";
    events.send(TransportEvent::ConsumerCancelled { queue: queue.to_owned(), cause: cause.into() });
    Error::new(ErrorKind::NotFound, "consume", cause).with_context("queue", queue)
}

impl Stream for Deliveries {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A queue that is never empty must not starve other tasks.
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        while !self.ended {
            if let Some(delivery) = self.next_buffered() {
                budget.made_progress();
                return Poll::Ready(Some(Ok(delivery)));
            }
            match ready!(self.poll_fill(cx.waker())) {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    self.ended = true;
                    return Poll::Ready(Some(Err(error)));
                }
                None => self.ended = true,
            }
        }
        Poll::Ready(None)
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        if let Some(subscription) = self.consumer.end() {
            subscription.cancel(self.connection.broker().shared());
        }
    }
}
