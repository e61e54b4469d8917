use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures_util::Stream;
use postrider_core::{
    ConsumerHealth, ConsumerOptions, Delivery, Error, ErrorKind, QueueKind, ReplyAddressSender,
    ReplyMode, Result, StreamStart, TransportEvent,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{ClientHandle, Delivered, Subscription, delay::early::Gate, lock};

/// Marks a redriven task, which is never requeued as surplus. If its record was deleted, a redelivery would dead-letter it.
const REDRIVES: &str = "postrider-redrives";

#[derive(Debug)]
struct Unread {
    subscription: Arc<Subscription>,
    tag: u64,
    delivered: Delivered,
    arrival: Instant,
}

#[derive(Debug)]
enum Phase {
    Attached(Arc<Subscription>),
    Detached,
    Ended { error: Option<Error> },
}

#[derive(Debug)]
struct Inner {
    phase: Phase,
    /// Bounded by the prefetch.
    buffer: VecDeque<Unread>,
    waker: Option<Waker>,
    /// For a stream queue, the offset to continue from.
    next_offset: Option<u64>,
    attached_at: Option<Instant>,
    /// Consecutive ends by the broker soon after attaching.
    quick_ends: u32,
    /// See `isolation.rs`.
    is_isolated: bool,
    /// See `isolation.rs`.
    takes_one_at_a_time: bool,
    has_fixed_prefetch: bool,
}

impl Inner {
    fn is_on(&self, subscription: &Subscription) -> bool {
        matches!(&self.phase, Phase::Attached(own) if std::ptr::eq(&raw const **own, subscription))
    }
}

#[derive(Debug)]
pub(crate) struct ChangingReplies {
    pub(crate) mode: ReplyMode,
    pub(crate) auto_ack: bool,
    pub(crate) address: ReplyAddressSender,
}

pub(crate) fn missing_consumer(queue: &str) -> String {
    format!("consumer of queue '{queue}'")
}

/// The state of a consumer, across reconnects.
#[derive(Debug)]
pub struct ConsumerState {
    /// The name of the queue; for replies, its prefix.
    queue: Arc<str>,
    options: ConsumerOptions,
    replies: Option<ChangingReplies>,
    /// Weak, because only [`Deliveries`] and subscriptions keep the transport open.
    client: Weak<ClientHandle>,
    is_internal: bool,
    inner: Mutex<Inner>,
    ended: CancellationToken,
}

impl ConsumerState {
    pub(crate) fn new(
        client: &Arc<ClientHandle>,
        queue: &str,
        options: ConsumerOptions,
        replies: Option<ChangingReplies>,
    ) -> Arc<Self> {
        let consumer = Arc::new(Self {
            queue: queue.into(),
            options,
            replies,
            client: Arc::downgrade(client),
            is_internal: client.is_internal(),
            inner: Mutex::new(Inner {
                phase: Phase::Detached,
                buffer: VecDeque::new(),
                waker: None,
                next_offset: None,
                attached_at: None,
                quick_ends: 0,
                is_isolated: false,
                takes_one_at_a_time: false,
                has_fixed_prefetch: false,
            }),
            ended: CancellationToken::new(),
        });
        client.client().add_consumer(&consumer);
        consumer
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// The name of the queue.
    #[must_use]
    pub const fn queue(&self) -> &Arc<str> {
        &self.queue
    }

    /// The options of the consumer.
    #[must_use]
    pub const fn options(&self) -> &ConsumerOptions {
        &self.options
    }

    /// The consumer timeout to request from a queue of this kind, in milliseconds. Only quorum queues have one.
    #[must_use]
    pub fn timeout_millis(&self, kind: Option<QueueKind>) -> Option<u32> {
        let timeout =
            self.options.timeout.filter(|_| kind.is_none_or(|kind| kind == QueueKind::Quorum))?;
        Some(u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX))
    }

    /// Returns the queue to consume. Temporary reply queues have a new name on each connection, because the previous
    /// queue is locked until the broker notices the loss.
    #[must_use]
    pub fn source(&self, epoch: u64) -> Arc<str> {
        match self.reply_mode() {
            Some(ReplyMode::TemporaryQueue) if epoch > 1 => {
                format!("{}.{epoch}", self.queue).into()
            }
            _ => self.queue.clone(),
        }
    }

    /// The reply mode, if this is a consumer of replies with a changing address.
    #[must_use]
    pub fn reply_mode(&self) -> Option<ReplyMode> {
        self.replies.as_ref().map(|replies| replies.mode)
    }

    /// Whether the broker settles deliveries when it sends them.
    #[must_use]
    pub fn is_presettled(&self) -> bool {
        self.replies
            .as_ref()
            .is_some_and(|replies| replies.auto_ack || replies.mode == ReplyMode::Direct)
    }

    /// The client; `None` if the transport was dropped.
    #[must_use]
    pub fn client(&self) -> Option<Arc<ClientHandle>> {
        self.client.upgrade()
    }

    /// For a stream queue, the position to start from.
    #[must_use]
    pub fn start(&self) -> Option<StreamStart> {
        self.inner().next_offset.map(StreamStart::Offset).or(self.options.start)
    }

    /// Attaches a subscription after the broker has accepted it. If the consumer has ended, the
    /// subscription is stopped.
    pub fn attached(&self, subscription: &Arc<Subscription>) {
        {
            let mut inner = self.inner();
            if matches!(inner.phase, Phase::Detached) {
                inner.phase = Phase::Attached(subscription.clone());
                inner.attached_at = Some(subscription.client().env().now());
                return;
            }
        }
        subscription.stop([]);
    }

    /// Sets the address of replies. Call this when replies can be received.
    pub fn set_reply_address(&self, subscription: &Arc<Subscription>) {
        let Some(replies) = &self.replies else { return };
        let inner = self.inner();
        // Under the lock, so that the subscription is not lost in between.
        if inner.is_on(subscription) {
            replies.address.set(Some(subscription.queue().clone()));
        }
    }

    fn clear_reply_address(&self) {
        if let Some(replies) = &self.replies {
            replies.address.set(None);
        }
    }

    /// Adds deliveries to the stream, and empties `deliveries`.
    pub fn deliver(
        &self,
        subscription: &Arc<Subscription>,
        deliveries: &mut Vec<(u64, Delivered)>,
    ) {
        subscription.add(deliveries);
        let arrival = subscription.client().env().now();
        let mut inner = self.inner();
        if inner.is_on(subscription) {
            inner.buffer.extend(deliveries.drain(..).map(|(tag, delivered)| Unread {
                subscription: subscription.clone(),
                tag,
                delivered,
                arrival,
            }));
            wake(inner);
        } else {
            drop(inner);
            subscription.stop(deliveries.drain(..).map(|(tag, _)| tag));
        }
    }

    /// Counts consecutive ends within `stable_after`.
    pub(crate) fn count_quick_end(&self, now: Instant, stable_after: Duration) -> u32 {
        let mut inner = self.inner();
        let is_quick = inner.attached_at.is_some_and(|attached| now < attached + stable_after);
        inner.quick_ends = if is_quick { inner.quick_ends + 1 } else { 0 };
        inner.quick_ends
    }

    pub(crate) fn is_stable(&self, now: Instant, stable_after: Duration) -> bool {
        let inner = self.inner();
        let is_old = inner.attached_at.is_some_and(|attached| now >= attached + stable_after);
        is_old && matches!(inner.phase, Phase::Attached(_))
    }

    /// Whether to receive one message at a time; see `isolation.rs`.
    #[must_use]
    pub fn takes_one_at_a_time(&self) -> bool {
        self.inner().takes_one_at_a_time
    }

    pub(crate) fn set_stable(&self) {
        let mut inner = self.inner();
        inner.takes_one_at_a_time = false;
        if let Phase::Attached(subscription) = &inner.phase {
            subscription.notify_changed();
        }
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.inner().is_isolated
    }

    pub(crate) fn set_isolated(&self, is_isolated: bool) {
        let mut inner = self.inner();
        (inner.is_isolated, inner.takes_one_at_a_time) = (is_isolated, is_isolated);
    }

    /// Keeps the [`Prefetch`](crate::Prefetch) of later subscriptions from growing.
    pub fn fix_prefetch(&self) {
        self.inner().has_fixed_prefetch = true;
    }

    pub(crate) fn has_fixed_prefetch(&self) -> bool {
        self.inner().has_fixed_prefetch
    }

    /// How long the first unread delivery has waited. `None` if `subscription` no longer delivers.
    pub(crate) fn longest_wait(
        &self,
        subscription: &Subscription,
        now: Instant,
    ) -> Option<Duration> {
        let inner = self.inner();
        inner
            .is_on(subscription)
            .then(|| inner.buffer.front().map_or(Duration::ZERO, |it| now - it.arrival))
    }

    /// Removes all unread deliveries but `kept`, and returns their tags. It takes the oldest, because the broker would
    /// replace those that count toward a new prefetch at once.
    pub(crate) fn take_unread(&self, subscription: &Subscription, kept: usize) -> Vec<u64> {
        let mut inner = self.inner();
        let may_return =
            |it: &Unread| it.delivered.envelope.message.headers.get(REDRIVES).is_none();
        let mut tags: Vec<_> =
            inner.buffer.iter().filter(|it| may_return(it)).map(|it| it.tag).collect();
        tags.truncate(if inner.is_on(subscription) { tags.len().saturating_sub(kept) } else { 0 });
        inner.buffer.retain(|it| tags.binary_search(&it.tag).is_err());
        tags
    }

    pub(crate) const fn is_internal(&self) -> bool {
        self.is_internal
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.inner().phase, Phase::Ended { .. })
    }

    pub(crate) fn is_detached(&self) -> bool {
        matches!(self.inner().phase, Phase::Detached)
    }

    /// Detaches the consumer from a lost connection or channel.
    pub fn detach(&self) {
        self.detach_locked(&mut self.inner());
    }

    /// Ends `subscription`, and detaches the consumer unless it has another one by now.
    pub fn detach_from(&self, subscription: &Arc<Subscription>) {
        subscription.lose();
        let mut inner = self.inner();
        if inner.is_on(subscription) {
            self.detach_locked(&mut inner);
        }
    }

    fn detach_locked(&self, inner: &mut Inner) {
        if let Phase::Attached(subscription) = &inner.phase {
            subscription.lose();
            inner.next_offset = subscription.next_offset().or(inner.next_offset);
            inner.phase = Phase::Detached;
            inner.buffer.clear();
            self.clear_reply_address();
        }
    }

    pub(crate) fn fail(&self, error: Error) {
        let cause = error.to_string();
        if self.end(Some(error))
            && let Some(client) = self.client.upgrade()
        {
            let queue = self.queue.to_string();
            client.client().events().send(TransportEvent::ConsumerCancelled { queue, cause });
        }
    }

    pub(crate) fn fail_deleted(&self) {
        self.fail(
            Error::new(ErrorKind::NotFound, "consume", "the queue was deleted")
                .with_context("queue", self.queue.to_string()),
        );
    }

    /// Ends the stream. Deliveries can still be settled.
    pub(crate) fn stop(&self) {
        self.end(None);
    }

    /// Waits until the consumer is dropped or has failed. Cancellation safe.
    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }

    fn end(&self, error: Option<Error>) -> bool {
        let (unread, phase) = {
            let mut inner = self.inner();
            if matches!(inner.phase, Phase::Ended { .. }) {
                return false;
            }
            let phase = std::mem::replace(&mut inner.phase, Phase::Ended { error });
            self.clear_reply_address();
            let unread = std::mem::take(&mut inner.buffer);
            // Under the lock, or a delivery that arrives now could return to the queue ahead of these.
            if let Phase::Attached(subscription) = &phase {
                subscription.stop(unread.iter().map(|unread| unread.tag));
            }
            wake(inner);
            (unread, phase)
        };
        self.ended.cancel();
        if let Some(client) = self.client.upgrade() {
            client.client().clear_missing(&missing_consumer(&self.queue));
        }
        // They may hold the last reference to the transport, so they outlast the lock.
        drop((unread, phase));
        true
    }

    pub(crate) fn health(&self) -> Option<ConsumerHealth> {
        let inner = self.inner();
        let held = match &inner.phase {
            _ if self.is_internal => return None,
            Phase::Attached(subscription) => subscription.held() as u64,
            Phase::Detached => 0,
            Phase::Ended { .. } => return None,
        };
        Some(ConsumerHealth::new(self.queue.to_string(), inner.buffer.len() as u64, held))
    }
}

fn wake(mut inner: MutexGuard<'_, Inner>) {
    let waker = inner.waker.take();
    drop(inner);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// The stream of deliveries that the application reads.
#[derive(Debug)]
pub(crate) struct Deliveries {
    consumer: Arc<ConsumerState>,
    /// Keeps the transport open.
    _client: Arc<ClientHandle>,
    has_ended: bool,
    gate: Gate,
}

impl Deliveries {
    pub(crate) fn new(client: Arc<ClientHandle>, consumer: Arc<ConsumerState>) -> Self {
        Self { consumer, _client: client, has_ended: false, gate: Gate::default() }
    }

    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Unread>>> {
        let mut inner = self.consumer.inner();
        while let Some(mut unread) = inner.buffer.pop_front() {
            match self.gate.poll_due(cx, &unread.subscription, &mut unread.delivered) {
                Poll::Pending => {
                    inner.buffer.push_front(unread);
                    break;
                }
                _ if !unread.subscription.hand_out() => {}
                Poll::Ready(None) => return Poll::Ready(Some(Ok(unread))),
                Poll::Ready(Some(rest)) => {
                    self.gate.postpone(unread.subscription, unread.tag, &unread.delivered, rest);
                }
            }
        }
        if let Phase::Ended { error } = &mut inner.phase {
            return Poll::Ready(error.take().map(Err));
        }
        inner.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Stream for Deliveries {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        // Lets other tasks run even if the queue is never empty.
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        let unread = ready!(self.poll_unread(cx));
        budget.made_progress();
        self.has_ended = !matches!(unread, Some(Ok(_)));
        Poll::Ready(unread.map(|unread| {
            unread.map(|Unread { subscription, tag, delivered, arrival }| {
                Delivery::new(delivered.envelope, delivered.info, tag, subscription)
                    .with_arrival(Some(arrival))
            })
        }))
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        self.consumer.stop();
    }
}
