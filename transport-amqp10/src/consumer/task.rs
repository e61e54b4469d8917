//! The task of a consumer.

use std::{future::pending, mem, pin::pin, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use fe2o3_amqp::Receiver;
use fe2o3_amqp_types::{
    definitions,
    messaging::{Accepted, DeliveryState, Modified, Rejected, Released},
    primitives::{OrderedMap, Symbol, Timestamp, Value},
};
use postrider_amqp::{
    Ack, Connection, ConsumerState, Prefetch, Subscription,
    delay::{DELIVERY_TIME, FIRST_FAILED},
    queue_retry_delay, resume, retry_later, wait_until,
};
use postrider_core::{Error, ErrorKind, Escaped, ReplyMode, Result, Settlement};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::arrivals::Arrivals;
use crate::{
    connection::Amqp10Connection,
    error::receiver_ended,
    sessions::SessionSlot,
    wire::{DeliveryRange, Inbox},
};

/// How long a small batch of acknowledgements waits for more.
const ACK_DELAY: Duration = Duration::from_millis(5);

/// A disposition must fit into one frame.
const MAX_REASON_BYTES: usize = 4_096;

/// After this time, the broker has received a credit, even if it does not confirm it.
const ECHO_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait for deliveries in flight after the credit was withdrawn.
const DRAIN_TIME: Duration = Duration::from_millis(50);

const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// For a dropped consumer, whose last settlements only the answer confirms.
const LAST_DETACH_TIMEOUT: Duration = Duration::from_secs(10);

const RELEASED: DeliveryState = DeliveryState::Released(Released {});

enum Outcome {
    /// The consumer was dropped and its deliveries are settled.
    Settled,
    ConnectionLost,
    LinkEnded(Error),
}

pub(super) struct PendingEcho {
    echo: CancellationToken,
    deadline: Instant,
}

/// Waits until the credit is confirmed or the timeout has passed. Cancellation safe.
async fn confirmed(pending_echo: Option<&PendingEcho>) {
    match pending_echo {
        Some(PendingEcho { echo, deadline }) => {
            let _late = timeout_at(*deadline, echo.cancelled()).await;
        }
        None => pending().await,
    }
}

pub(super) struct ConsumerTask {
    pub(super) consumer: Arc<ConsumerState>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) connection: Arc<Amqp10Connection>,
    pub(super) receiver: Receiver,
    pub(super) inbox: Inbox,
    pub(super) slot: SessionSlot,
    pub(super) prefetch: Prefetch,
    pub(super) arrivals: Arc<Arrivals>,
    pub(super) released: mpsc::UnboundedReceiver<DeliveryRange>,
    /// Whether unread messages are returned by detaching the link, which preserves their order. Set for a single active
    /// consumer, or if no other deliveries are unsettled.
    pub(super) requeues_on_detach: bool,
    pub(super) is_quorum: bool,
    pub(super) broker_delays_retries: bool,
    /// Whether messages that a detached link returns count as failed, as in classic queues.
    pub(super) detach_counts_as_failure: bool,
    /// `false` after the application dropped the consumer.
    pub(super) is_consuming: bool,
    /// The first credit. Before the broker confirms it, it drops direct replies.
    pub(super) initial_credit: Option<PendingEcho>,
    /// Messages that are returned before the broker confirms this may be requeued behind others.
    pub(super) withdrawal: Option<PendingEcho>,
    /// Set while deliveries may be in flight after the withdrawal.
    pub(super) drain_until: Option<Instant>,
    /// The number of messages that the broker may have sent in all.
    pub(super) limit: u64,
    pub(super) flush_at: Option<Instant>,
    /// Delayed retries whose copies are unconfirmed.
    pub(super) retries: JoinSet<(u64, Result<()>)>,
    /// Settlements and unread deliveries to send to the broker.
    pub(super) settlements: Vec<(u64, Settlement)>,
    pub(super) unread: Vec<u64>,
    /// A reused buffer.
    pub(super) acks: Vec<Ack>,
}

impl ConsumerTask {
    pub(super) async fn run(mut self) {
        let started = self.connection.env().now();
        let outcome = self.serve().await;
        match outcome {
            Outcome::Settled => {
                if self.is_quorum {
                    let lifetime = self.connection.env().now() - started;
                    self.connection.sessions().leave(self.consumer.queue().clone(), lifetime);
                }
                let subscription = self.subscription.clone();
                // The broker answers after it has processed the settlements of the link.
                match self.detach(LAST_DETACH_TIMEOUT).await {
                    true => subscription.lose(),
                    false => subscription.interrupt(),
                }
            }
            Outcome::ConnectionLost => {}
            Outcome::LinkEnded(error) => {
                match error.kind() {
                    // A deleted queue delivers nothing again.
                    ErrorKind::NotFound => self.subscription.lose(),
                    _ => self.subscription.interrupt(),
                }
                let (connection, consumer) = (self.connection.clone(), self.consumer.clone());
                let is_consuming = self.is_consuming;
                self.detach(DETACH_TIMEOUT).await;
                if is_consuming && !connection.is_lost() {
                    resume(connection, consumer, error);
                }
            }
        }
    }

    /// Detaches the link. The broker requeues unsettled messages. Returns whether it has answered in time.
    async fn detach(self, limit: Duration) -> bool {
        let Self { receiver, slot, connection, .. } = self;
        tokio::select! {
            biased;
            () = connection.status().lost() => false,
            // RabbitMQ 3 answers in ways that count as errors, and ends the session of a failed link.
            () = slot.ended().cancelled() => connection.dialect().unmanaged().is_some(),
            detached = timeout(limit, receiver.close()) => {
                if detached.is_err() {
                    slot.set_unusable();
                }
                detached.is_ok() && !connection.is_lost()
            }
        }
    }

    async fn serve(&mut self) -> Outcome {
        let connection = self.connection.clone();
        let mut lost = pin!(connection.status().lost());
        self.open();
        loop {
            self.apply_changes();
            if self.subscription.is_lost() {
                return Outcome::ConnectionLost;
            }
            // Detaching also returns what is in flight, and the next consumer of the queue may be waiting.
            let skips_drain = !self.is_consuming && self.requeues_on_detach;
            let is_drained =
                self.withdrawal.is_none() && (self.drain_until.is_none() || skips_drain);
            let is_settled = self.subscription.is_settled(!self.requeues_on_detach);
            if !self.is_consuming && is_settled && self.retries.is_empty() && is_drained {
                return Outcome::Settled;
            }
            let (flush_at, drain_until) = (self.flush_at, self.drain_until);
            tokio::select! {
                biased;
                () = &mut lost => return Outcome::ConnectionLost,
                () = self.subscription.changed() => {}
                () = self.arrivals.needs_credit.notified() => {}
                Some(Ok((tag, copied))) = self.retries.join_next() => self.finish_retry(tag, copied),
                Some(range) = self.released.recv() => if let Err(error) = self.revoke(range) {
                    return self.outcome(error);
                },
                error = receiver_ended("consume", &mut self.receiver) => return self.outcome(error),
                () = wait_until(flush_at) => self.flush(),
                () = wait_until(self.prefetch.next_check()) => {}
                () = confirmed(self.initial_credit.as_ref()) => {
                    self.initial_credit = None;
                    self.consumer.set_reply_address(&self.subscription);
                }
                () = confirmed(self.withdrawal.as_ref()) => {
                    self.withdrawal = None;
                    self.drain_until = Some(self.connection.env().now() + DRAIN_TIME);
                }
                () = wait_until(drain_until) => self.drain_until = None,
            }
        }
    }

    /// Ends the link if deliveries in `range` are its own. Detaching returns the later ones too, so that they are not
    /// handled before the released ones, and counts no failures.
    fn revoke(&mut self, range: DeliveryRange) -> Result<()> {
        // Settling a released delivery would make a single active consumer active again, beside its successor.
        if !self.requeues_on_detach {
            self.flush();
        }
        if !self.arrivals.state().receipts.has_any(range) {
            return Ok(());
        }
        self.subscription.revoke(self.subscription.longest_hold());
        let why = "a delivery exceeded the consumer timeout";
        Err(Error::new(ErrorKind::Unavailable, "consume", why))
    }

    /// A link may report the loss of its connection first.
    fn outcome(&self, error: Error) -> Outcome {
        if self.connection.is_lost() { Outcome::ConnectionLost } else { Outcome::LinkEnded(error) }
    }

    fn open(&mut self) {
        if self.consumer.reply_mode() == Some(ReplyMode::Direct) {
            self.initial_credit = Some(self.grant_with_echo(self.prefetch()));
        } else {
            self.top_up();
            self.consumer.set_reply_address(&self.subscription);
        }
    }

    fn apply_changes(&mut self) {
        let changes = self.subscription.take_changes(&mut self.settlements);
        self.unread.extend(changes.unread);
        if changes.is_stopping && self.is_consuming {
            self.is_consuming = false;
            // Only one credit can be confirmed at a time.
            self.initial_credit = None;
            if self.limit > self.arrivals.state().receipts.received() {
                self.withdrawal = Some(self.grant_with_echo(0));
            }
        }
        self.adapt_prefetch();
        if self.withdrawal.is_some() {
            return;
        }
        let mut settlements = mem::take(&mut self.settlements);
        for (tag, settlement) in settlements.drain(..) {
            self.settle(tag, settlement);
        }
        self.settlements = settlements;
        self.requeue_unread();
        let waiting = self.subscription.waiting_acks();
        let is_urgent = !self.is_consuming || self.consumer.takes_one_at_a_time();
        if waiting >= self.prefetch.ack_batch() || (waiting > 0 && is_urgent) {
            self.flush();
        } else if waiting > 0 && self.flush_at.is_none() {
            self.flush_at = Some(self.connection.env().now() + ACK_DELAY);
        }
        self.subscription.finish_changes();
        self.top_up();
    }

    /// Requeues messages that the application has not received.
    fn requeue_unread(&mut self) {
        if self.is_consuming {
            return;
        }
        if self.subscription.is_settled(false) && !self.detach_counts_as_failure {
            self.requeues_on_detach = true;
        }
        let unread = mem::take(&mut self.unread);
        if !self.requeues_on_detach {
            self.release_unread(unread);
        }
    }

    fn settle(&mut self, tag: u64, settlement: Settlement) {
        match settlement {
            Settlement::Ack => self.subscription.ack(tag),
            Settlement::Retry { after } => self.retry(tag, after),
            Settlement::Reject { reason } => {
                let condition = definitions::AmqpError::InvalidField;
                let reason = reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].to_owned();
                let error = definitions::Error::new(condition, Some(reason), None);
                self.finish(tag, &DeliveryState::Rejected(Rejected { error: Some(error) }));
            }
            // If the withdrawal is late, the broker would deliver the message again, behind the unread ones.
            _ if self.requeues_on_detach
                && !self.is_consuming
                && !self.detach_counts_as_failure =>
            {
                self.subscription.put_back();
            }
            _ => self.finish(tag, &RELEASED),
        }
    }

    fn retry(&mut self, tag: u64, after: Duration) {
        let Some(delivered) = self.subscription.unsettled_delivery(tag) else { return };
        if delivered.info.offset.is_some() {
            // Streams do not redeliver.
            self.subscription.ack(tag);
            return;
        }
        let client = self.subscription.client().clone();
        let delay = if after.is_zero() {
            queue_retry_delay(&client, self.connection.version(), &delivered)
        } else {
            after
        };
        if delay.is_zero() || self.broker_delays_retries {
            return self.fail(tag, delay, delivered.info.first_failed);
        }
        self.retries.spawn(async move { (tag, retry_later(&client, &delivered, delay).await) });
    }

    /// `delay` needs [`broker_delays_retries`](Self::broker_delays_retries).
    fn fail(&self, tag: u64, delay: Duration, first_failed: Option<DateTime<Utc>>) {
        let now = self.connection.env().timestamp();
        let mut annotations = OrderedMap::new();
        if !delay.is_zero() {
            let time = Timestamp::from((now + delay).timestamp_millis());
            annotations.insert(Symbol::from(DELIVERY_TIME), Value::Timestamp(time));
        }
        // Quorum queues keep the annotation of the first failure.
        if first_failed.is_none() && self.connection.dialect().unmanaged().is_none() {
            annotations.insert(Symbol::from(FIRST_FAILED), Value::Long(now.timestamp_millis()));
        }
        let failed = Modified {
            delivery_failed: Some(true),
            undeliverable_here: None,
            message_annotations: (!annotations.is_empty()).then_some(annotations),
        };
        self.finish(tag, &DeliveryState::Modified(failed));
    }

    /// Acknowledges the original after its copy was published, or returns it to its queue.
    fn finish_retry(&self, tag: u64, copied: Result<()>) {
        let Err(error) = copied else {
            self.subscription.ack(tag);
            return;
        };
        let queue = self.subscription.queue();
        tracing::warn!(
            %queue, error = %Escaped(&error),
            "cannot delay a retry; requeueing the message at once"
        );
        let delivered = self.subscription.unsettled_delivery(tag);
        let first_failed = delivered.and_then(|delivered| delivered.info.first_failed);
        self.fail(tag, Duration::ZERO, first_failed);
    }

    /// Settles a delivery with an outcome other than accepted.
    fn finish(&self, tag: u64, state: &DeliveryState) {
        let delivery = self.arrivals.state().receipts.take(tag);
        self.inbox.settle(delivery.as_slice(), state);
        self.subscription.finish(tag, true);
    }

    fn release_unread(&self, mut tags: Vec<u64>) {
        tags.retain(|tag| self.subscription.finish(*tag, false));
        let deliveries: Vec<_> =
            tags.into_iter().filter_map(|tag| self.arrivals.state().receipts.take(tag)).collect();
        self.inbox.settle(&deliveries, &RELEASED);
    }

    fn flush(&mut self) {
        self.flush_at = None;
        let count = self.subscription.take_acks(&mut self.acks);
        let mut deliveries = Vec::with_capacity(count);
        {
            let receipts = &mut self.arrivals.state().receipts;
            self.acks.drain(..).for_each(|ack| receipts.take_acked(ack, &mut deliveries));
            if self.requeues_on_detach {
                receipts.remember(&deliveries);
            }
        }
        deliveries.sort_unstable();
        self.inbox.settle(&deliveries, &DeliveryState::Accepted(Accepted {}));
        self.subscription.finish_acks(count);
        self.prefetch.count_acks(count);
    }

    // Credit

    fn prefetch(&self) -> u64 {
        if self.consumer.takes_one_at_a_time() { 1 } else { self.prefetch.size().into() }
    }

    fn adapt_prefetch(&mut self) {
        if self.prefetch.adapt(&self.consumer, &self.subscription) {
            // The credit that is left may be too large.
            self.limit = self.arrivals.state().receipts.received();
            self.inbox.allow(self.limit, None);
        }
        let surplus = self.prefetch.take_surplus(&self.consumer, &self.subscription);
        if !surplus.is_empty() {
            self.release_unread(surplus);
        }
    }

    /// Renews the credit when half of the prefetch is used.
    fn top_up(&mut self) {
        if !self.is_consuming {
            return;
        }
        let (prefetch, mut state) = (self.prefetch(), self.arrivals.state());
        let received = state.receipts.received();
        let unsettled = self.subscription.open_deliveries() + self.subscription.waiting_acks();
        let limit = received + prefetch.saturating_sub(unsettled as u64);
        let due = self.limit.saturating_sub(prefetch / 2);
        let has_room = limit > self.limit.max(received);
        state.renewal = (has_room && received < due).then_some(due);
        drop(state);
        if has_room && received >= due {
            self.limit = limit;
            self.inbox.allow(limit, None);
        }
    }

    /// Sets the limit, and requests a confirmation.
    fn grant_with_echo(&mut self, limit: u64) -> PendingEcho {
        let echo = CancellationToken::new();
        self.limit = limit;
        self.inbox.allow(limit, Some(echo.clone()));
        PendingEcho { echo, deadline: self.connection.env().now() + ECHO_TIMEOUT }
    }
}
