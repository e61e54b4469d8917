//! The task of a consumer.

use std::{future::pending, mem, pin::pin, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use fe2o3_amqp::{
    Delivery, Receiver,
    link::{RecvError, delivery::DeliveryInfo as Receipt, receiver::TerminalDeliveryState},
};
use fe2o3_amqp_types::{
    definitions,
    messaging::{Accepted, Data, Modified, Rejected, Released},
    primitives::{OrderedMap, Symbol, Timestamp, Value},
};
use futures_util::FutureExt;
use postrider_amqp::{
    Ack, Connection, ConsumerState, Delivered, Subscription, connection_lost,
    delay::{DELIVERY_TIME, FIRST_FAILED},
    no_answer, queue_retry_delay, resume, retry_later, wait_until,
};
use postrider_core::{DeliveryInfo, Error, ErrorKind, Escaped, ReplyMode, Result, Settlement};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use super::receipts::Receipts;
use crate::{
    connection::Amqp10Connection,
    error::receive_error,
    message,
    sessions::SessionSlot,
    wire::{CreditEcho, ECHO_REQUEST, Inbox, ReleasedRange},
};

/// How long a small batch of acknowledgements waits for more.
const ACK_DELAY: Duration = Duration::from_millis(1);

/// The maximum number of deliveries to receive before sending settlements.
const MAX_BATCH: usize = 64;

/// Timeout for passing a frame to the client library.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// After this time, the broker has received a credit, even if it does not confirm it.
const ECHO_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait for deliveries in flight after the credit was withdrawn.
const DRAIN_TIME: Duration = Duration::from_millis(50);

const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

enum Outcome {
    /// The consumer was dropped and its deliveries are settled.
    Settled,
    ConnectionLost,
    LinkEnded(Error),
}

pub(super) struct PendingEcho {
    echo: CreditEcho,
    deadline: Instant,
}

/// Waits until the credit is confirmed or the timeout has passed. Cancellation safe.
async fn confirmed(pending_echo: Option<&PendingEcho>) {
    match pending_echo {
        Some(PendingEcho { echo, deadline }) => {
            let _late = timeout_at(*deadline, echo.confirmed()).await;
        }
        None => pending().await,
    }
}

pub(super) struct ConsumerTask {
    pub(super) consumer: Arc<ConsumerState>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) connection: Arc<Amqp10Connection>,
    pub(super) receiver: Receiver,
    /// Contains the messages of the deliveries that `receiver` returns.
    pub(super) inbox: Inbox,
    pub(super) slot: SessionSlot,
    pub(super) prefetch: u32,
    /// Whether unread messages are returned by detaching the link, which preserves their order. Set for a single active
    /// consumer, or if no other deliveries are unsettled.
    pub(super) requeues_on_detach: bool,
    pub(super) is_quorum: bool,
    pub(super) is_stream: bool,
    /// Whether the broker settles deliveries when it sends them, as direct replies.
    pub(super) is_presettled: bool,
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
    /// The remaining credit of the broker.
    pub(super) credit: u32,
    pub(super) flush_at: Option<Instant>,
    /// Delayed retries whose copies are unconfirmed.
    pub(super) retries: JoinSet<(u64, Result<()>)>,
    pub(super) receipts: Receipts,
    /// Settlements and unread deliveries to send to the broker.
    pub(super) settlements: Vec<(u64, Settlement)>,
    pub(super) unread: Vec<u64>,
    // Reused buffers.
    pub(super) acks: Vec<Ack>,
    pub(super) received: Vec<(u64, Delivered)>,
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
                self.detach().await;
                subscription.lose();
            }
            Outcome::ConnectionLost => {}
            Outcome::LinkEnded(error) => {
                self.subscription.lose();
                let (connection, consumer) = (self.connection.clone(), self.consumer.clone());
                let is_consuming = self.is_consuming;
                self.detach().await;
                if is_consuming && !connection.is_lost() {
                    resume(connection, consumer, error);
                }
            }
        }
    }

    /// Detaches the link. The broker requeues unsettled messages.
    async fn detach(self) {
        let Self { receiver, slot, connection, .. } = self;
        tokio::select! {
            biased;
            () = connection.status().lost() => {}
            () = slot.ended().cancelled() => {}
            detached = timeout(DETACH_TIMEOUT, receiver.close()) => if detached.is_err() {
                slot.set_unusable();
            },
        }
    }

    async fn serve(&mut self) -> Outcome {
        let connection = self.connection.clone();
        let mut lost = pin!(connection.status().lost());
        if let Err(error) = self.open().await {
            return self.outcome(error);
        }
        loop {
            if let Err(error) = self.apply_changes().await {
                return self.outcome(error);
            }
            if self.subscription.is_lost() {
                return Outcome::ConnectionLost;
            }
            // Detaching also returns what is in flight, and the next consumer of the queue may be waiting.
            let skips_drain =
                !self.is_consuming && self.requeues_on_detach && self.inbox.is_empty();
            let is_drained =
                self.withdrawal.is_none() && (self.drain_until.is_none() || skips_drain);
            let is_settled = self.subscription.is_settled(!self.requeues_on_detach);
            if !self.is_consuming && is_settled && self.retries.is_empty() && is_drained {
                return Outcome::Settled;
            }
            let (flush_at, drain_until) = (self.flush_at, self.drain_until);
            let done = tokio::select! {
                biased;
                () = &mut lost => return Outcome::ConnectionLost,
                () = self.subscription.changed() => Ok(()),
                Some(Ok((tag, copied))) = self.retries.join_next() => self.finish_retry(tag, copied).await,
                Some(range) = self.inbox.released() => self.revoke(range).await,
                received = self.receiver.recv::<Data>() => self.receive(received),
                () = wait_until(flush_at) => self.flush().await,
                () = confirmed(self.initial_credit.as_ref()) => {
                    self.initial_credit = None;
                    self.consumer.set_reply_address(&self.subscription);
                    Ok(())
                }
                () = confirmed(self.withdrawal.as_ref()) => {
                    self.withdrawal = None;
                    self.drain_until = Some(self.connection.env().now() + DRAIN_TIME);
                    Ok(())
                }
                () = wait_until(drain_until) => {
                    self.drain_until = None;
                    Ok(())
                }
            };
            if let Err(error) = done {
                return self.outcome(error);
            }
        }
    }

    /// Ends the link if deliveries in `range` are its own. Detaching returns the later ones too, so that they are not
    /// handled before the released ones, and counts no failures.
    async fn revoke(&mut self, range: ReleasedRange) -> Result<()> {
        // Settling a released delivery would make a single active consumer active again, beside its successor.
        if !self.requeues_on_detach {
            self.flush().await?;
        }
        if !self.receipts.has_any(range) {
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

    async fn open(&mut self) -> Result<()> {
        if self.consumer.reply_mode() == Some(ReplyMode::Direct) {
            self.initial_credit = Some(self.grant_with_echo(self.prefetch()).await?);
        } else {
            self.top_up().await?;
            self.consumer.set_reply_address(&self.subscription);
        }
        Ok(())
    }

    async fn apply_changes(&mut self) -> Result<()> {
        let changes = self.subscription.take_changes(&mut self.settlements);
        self.unread.extend(changes.unread);
        if changes.is_stopping && self.is_consuming {
            self.is_consuming = false;
            // Only one credit can be confirmed at a time.
            self.initial_credit = None;
            if self.credit > 0 {
                self.withdrawal = Some(self.grant_with_echo(0).await?);
            }
        }
        if self.withdrawal.is_some() {
            return Ok(());
        }
        let mut settlements = mem::take(&mut self.settlements);
        for (tag, settlement) in settlements.drain(..) {
            self.settle(tag, settlement).await?;
        }
        self.settlements = settlements;
        self.requeue_unread().await?;
        let waiting = self.subscription.waiting_acks();
        if waiting >= (self.prefetch() as usize / 2).max(1) || (waiting > 0 && !self.is_consuming) {
            self.flush().await?;
        } else if waiting > 0 && self.flush_at.is_none() {
            self.flush_at = Some(self.connection.env().now() + ACK_DELAY);
        }
        self.subscription.finish_changes();
        self.top_up().await
    }

    /// Requeues messages that the application has not received.
    async fn requeue_unread(&mut self) -> Result<()> {
        if self.is_consuming {
            return Ok(());
        }
        if self.subscription.is_settled(false) && !self.detach_counts_as_failure {
            self.requeues_on_detach = true;
        }
        let unread = mem::take(&mut self.unread);
        if self.requeues_on_detach {
            return Ok(());
        }
        let mut receipts = Vec::new();
        for tag in unread {
            if self.subscription.finish(tag, false) {
                receipts.extend(self.receipts.take(tag));
            }
        }
        self.dispose(receipts, Released {}).await
    }

    async fn settle(&mut self, tag: u64, settlement: Settlement) -> Result<()> {
        match settlement {
            Settlement::Ack => {
                self.subscription.ack(tag);
                Ok(())
            }
            Settlement::Retry { after } => self.retry(tag, after).await,
            Settlement::Reject { reason } => {
                let condition = definitions::AmqpError::InvalidField;
                let error = definitions::Error::new(condition, Some(reason.into_owned()), None);
                self.finish(tag, Rejected { error: Some(error) }).await
            }
            // If the withdrawal is late, the broker would deliver the message again, behind the unread ones.
            _ if self.requeues_on_detach
                && !self.is_consuming
                && !self.detach_counts_as_failure =>
            {
                self.subscription.put_back();
                Ok(())
            }
            _ => self.finish(tag, Released {}).await,
        }
    }

    async fn retry(&mut self, tag: u64, after: Duration) -> Result<()> {
        let Some(delivered) = self.subscription.unsettled_delivery(tag) else { return Ok(()) };
        if delivered.info.offset.is_some() {
            // Streams do not redeliver.
            self.subscription.ack(tag);
            return Ok(());
        }
        let client = self.subscription.client().clone();
        let delay = if after.is_zero() {
            queue_retry_delay(&client, self.connection.version(), &delivered)
        } else {
            after
        };
        if delay.is_zero() || self.broker_delays_retries {
            return self.fail(tag, delay, delivered.info.first_failed).await;
        }
        self.retries.spawn(async move { (tag, retry_later(&client, &delivered, delay).await) });
        Ok(())
    }

    /// `delay` needs [`broker_delays_retries`](Self::broker_delays_retries).
    async fn fail(
        &mut self,
        tag: u64,
        delay: Duration,
        first_failed: Option<DateTime<Utc>>,
    ) -> Result<()> {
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
        self.finish(tag, failed).await
    }

    /// Acknowledges the original after its copy was published, or returns it to its queue.
    async fn finish_retry(&mut self, tag: u64, copied: Result<()>) -> Result<()> {
        let Err(error) = copied else {
            self.subscription.ack(tag);
            return Ok(());
        };
        let queue = self.subscription.queue();
        tracing::warn!(
            %queue, error = %Escaped(&error),
            "cannot delay a retry; requeueing the message at once"
        );
        let delivered = self.subscription.unsettled_delivery(tag);
        let first_failed = delivered.and_then(|delivered| delivered.info.first_failed);
        self.fail(tag, Duration::ZERO, first_failed).await
    }

    /// Settles a delivery with an outcome other than accepted.
    async fn finish(&mut self, tag: u64, state: impl Into<TerminalDeliveryState>) -> Result<()> {
        if let Some(receipt) = self.receipts.take(tag) {
            self.dispose(vec![receipt], state).await?;
        }
        self.subscription.finish(tag, true);
        Ok(())
    }

    async fn dispose(
        &self,
        receipts: Vec<Receipt>,
        state: impl Into<TerminalDeliveryState>,
    ) -> Result<()> {
        if receipts.is_empty() {
            return Ok(());
        }
        let state: TerminalDeliveryState = state.into();
        match timeout(WRITE_TIMEOUT, self.receiver.dispose_all(receipts, state)).await {
            Ok(disposed) => disposed.map_err(|error| connection_lost("settle").with_source(error)),
            Err(_) => Err(no_answer("settle")),
        }
    }

    async fn flush(&mut self) -> Result<()> {
        self.flush_at = None;
        let count = self.subscription.take_acks(&mut self.acks);
        let mut receipts = Vec::with_capacity(count);
        for ack in self.acks.drain(..) {
            self.receipts.take_acked(ack, &mut receipts);
        }
        if self.requeues_on_detach {
            self.receipts.remember(&receipts);
        }
        self.dispose(receipts, Accepted {}).await?;
        self.subscription.finish_acks(count);
        self.top_up().await
    }

    // Credit

    fn prefetch(&self) -> u32 {
        if self.consumer.takes_one_at_a_time() { 1 } else { self.prefetch }
    }

    /// Renews the credit when half of the prefetch is used.
    async fn top_up(&mut self) -> Result<()> {
        let prefetch = self.prefetch();
        if !self.is_consuming || self.credit > prefetch / 2 {
            return Ok(());
        }
        let unsettled = self.subscription.open_deliveries() + self.subscription.waiting_acks();
        let credit = prefetch.saturating_sub(u32::try_from(unsettled).unwrap_or(u32::MAX));
        if credit <= self.credit {
            return Ok(());
        }
        self.grant(credit).await?;
        self.credit = credit;
        Ok(())
    }

    async fn grant(&mut self, credit: u32) -> Result<()> {
        match timeout(WRITE_TIMEOUT, self.receiver.set_credit(credit)).await {
            Ok(granted) => granted.map_err(|error| connection_lost("consume").with_source(error)),
            Err(_) => Err(no_answer("consume")),
        }
    }

    /// Grants credit and requests a confirmation.
    async fn grant_with_echo(&mut self, credit: u32) -> Result<PendingEcho> {
        let echo = self.connection.credit_echo(self.receiver.name(), credit);
        self.grant(ECHO_REQUEST + credit).await?;
        self.credit = credit;
        Ok(PendingEcho { echo, deadline: self.connection.env().now() + ECHO_TIMEOUT })
    }

    /// Passes a delivery to the consumer, with others that have already arrived.
    fn receive(&mut self, first: Result<Delivery<Data>, RecvError>) -> Result<()> {
        let mut next = Some(first);
        let mut failure = None;
        while let Some(received) = next.take() {
            match received {
                Ok(delivery) => {
                    let Some(payload) = self.inbox.take(*delivery.delivery_id()) else {
                        failure = Some(connection_lost("consume"));
                        break;
                    };
                    self.credit = self.credit.saturating_sub(1);
                    let (dialect, queue) = (self.connection.dialect(), self.subscription.queue());
                    let mut delivered = message::decode(dialect, queue, &payload, self.is_stream);
                    if self.is_presettled {
                        let malformed = delivered.info.malformed.take();
                        delivered.info = DeliveryInfo::first(queue.clone());
                        delivered.info.malformed = malformed;
                    }
                    let receipt = (!self.is_presettled).then(|| delivery.into());
                    self.received.push((self.receipts.add(receipt), delivered));
                }
                Err(error) => {
                    failure = Some(receive_error("consume", &error));
                    break;
                }
            }
            if self.received.len() < MAX_BATCH {
                next = self.receiver.recv::<Data>().now_or_never();
            }
        }
        if !self.received.is_empty() {
            self.consumer.deliver(&self.subscription, &mut self.received);
        }
        failure.map_or(Ok(()), Err)
    }
}
