//! Each consumer has a channel and a task that sends its settlements to the broker.

mod backlog;
mod receiver;

use std::{
    mem,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use lapin::{
    Channel,
    options::{BasicCancelOptions, BasicConsumeOptions, BasicNackOptions, BasicQosOptions},
    types::{AMQPValue, FieldTable, LongString},
};
use postrider_amqp::{
    Ack, Administration, Call, Connection, ConsumerState, FoundQueue, Prefetch, QueueRequest,
    Subscription, Turn, connection_lost, no_answer, queue_retry_delay, resume, retry_later,
    wait_until,
};
use postrider_core::{Error, ErrorKind, Escaped, QueueKind, Result, Settlement, StreamStart};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::{
    backlog::Backlog,
    receiver::{Receiver, STREAM_OFFSET},
};
use crate::{
    codec::{write_ack, write_nack, write_reject, write_requeue_up_to},
    connection::Amqp091Connection,
    error::is_consumer_timeout,
};

/// Small batches of acknowledgements wait for more, because each frame costs the broker as much as a message.
const ACK_DELAY: Duration = Duration::from_millis(5);

const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for cancelling a consumer before its connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for looking up the queue of a consumer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest consumer timeout that a broker is assumed to have.
const MIN_CONSUMER_TIMEOUT: Duration = Duration::from_secs(1);

const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";

/// Cancellation safe: a task waits for the answer of the broker, and ends a consumer that comes too late.
pub(crate) async fn consume(
    connection: Arc<Amqp091Connection>,
    call: Call,
    consumer: &Arc<ConsumerState>,
) -> Result<()> {
    let queue = consumer.source(connection.status().epoch());
    let attaching = async {
        let channel = connection.consuming_channel(call).await?;
        let qos = channel.basic_qos(consumer.options().prefetch, BasicQosOptions::default());
        connection.wait_for(call, qos).await?;
        let source = connection.status().queue_name(&queue);
        let turn =
            connection.turns().take(connection.status(), call, QueueRequest::Consume, &source);
        let turn = turn.await?;
        let (caller, outcome) = oneshot::channel();
        tokio::spawn(attach(connection.clone(), call, consumer.clone(), channel, turn, caller));
        outcome.await.unwrap_or_else(|_| Err(connection_lost(call.operation)))
    };
    attaching.await.map_err(|error| error.with_context("queue", queue.to_string()))
}

async fn attach(
    connection: Arc<Amqp091Connection>,
    call: Call,
    consumer: Arc<ConsumerState>,
    channel: Channel,
    turn: Turn,
    mut caller: oneshot::Sender<Result<()>>,
) {
    let Some(client) = consumer.client() else { return drop(caller.send(Ok(()))) };
    let queue = &consumer.source(connection.status().epoch());
    let declared = client.client().record().queue(queue).cloned();
    let kind = declared.as_ref().map(|queue| queue.kind);
    let is_stream = consumer.options().start.is_some() || kind == Some(QueueKind::Stream);
    let options = consumer.options();
    let keeps_order = declared.as_ref().is_some_and(|queue| queue.single_active_consumer);
    let is_quorum = !is_stream && kind.is_none_or(|kind| kind == QueueKind::Quorum);
    // Readers of dead letters return many messages, whose order another consumer would change. Their queues have no limit.
    let protects_returns = connection.version().counts_failures_separately()
        && declared.is_some_and(|queue| queue.delivery_limit.is_some());
    let prefetch = Prefetch::new(&consumer, client.client());
    let ack_batch = prefetch.ack_batch();
    let subscription =
        Subscription::with_mode(client, queue.clone(), ack_batch, consumer.is_presettled());
    let (ended, end) = oneshot::channel();
    let receiver = Arc::new(Receiver {
        consumer: consumer.clone(),
        subscription: subscription.clone(),
        version: connection.version(),
        is_stream,
        deliveries: Mutex::default(),
        ended: Mutex::new(Some(ended)),
        is_closed: AtomicBool::new(false),
    });
    // The broker may deliver before it answers `basic.consume`.
    let wire = connection.consuming_wire().clone();
    wire.set_handler(channel.id(), receiver.clone());
    consumer.attached(&subscription);
    let consume_options = BasicConsumeOptions {
        exclusive: options.exclusive,
        no_ack: consumer.is_presettled(),
        ..BasicConsumeOptions::default()
    };
    let name = options.name.as_deref().unwrap_or_default();
    let arguments = consume_arguments(consumer.start(), consumer.timeout_millis(kind));
    let source = connection.status().queue_name(queue);
    let consuming =
        channel.basic_consume((&*source).into(), name.into(), consume_options, arguments);
    let mut answer = pin!(connection.requests().answer(call.operation, &channel, consuming));
    let timely = tokio::select! {
        biased;
        answer = &mut answer => Some(answer),
        () = sleep_until(call.deadline) => None,
        () = caller.closed() => None,
    };
    let (error, is_answered, handle) = match timely {
        Some(Ok(handle)) if !connection.is_lost() => {
            drop(turn);
            consumer.set_reply_address(&subscription);
            let task = ConsumerTask {
                consumer: consumer.clone(),
                subscription,
                connection: connection.clone(),
                channel: channel.clone(),
                handle,
                receiver,
                end,
                prefetch,
                is_consuming: true,
                keeps_order,
                is_cancelled_if_slow: connection.version().cancels_slow_consumers()
                    && kind.is_none_or(|kind| kind == QueueKind::Quorum),
                backlog: Backlog::new(is_quorum && !consumer.is_presettled(), protects_returns),
                flush_at: None,
                retries: JoinSet::new(),
                acks: Vec::new(),
                settlements: Vec::new(),
            };
            connection.spawn_consumer(task.run());
            return drop(caller.send(Ok(())));
        }
        Some(Ok(handle)) => (connection_lost(call.operation), true, Some(handle)),
        Some(Err(error)) => (error, true, None),
        None => (no_answer(call.operation), false, None),
    };
    wire.remove_handler(channel.id());
    consumer.detach_from(&subscription);
    // They would keep the transport open.
    drop((receiver, subscription));
    let _abandoned = caller.send(Err(error));
    let handle = if is_answered { handle } else { answer.await.ok() };
    if let Some(handle) = handle.as_ref().filter(|_| !keeps_order) {
        return_messages(&connection, &channel, handle).await;
    }
    connection.requests().close(&channel).await;
}

/// Cancels a consumer whose deliveries were discarded, and returns them. Closing its channel would count failures.
async fn return_messages(
    connection: &Amqp091Connection,
    channel: &Channel,
    handle: &lapin::Consumer,
) {
    let requests = connection.requests();
    let cancelling = channel.basic_cancel(handle.tag(), BasicCancelOptions::default());
    if requests.answer("consume", channel, cancelling).await.is_ok() {
        let all = channel.basic_nack(0, BasicNackOptions { multiple: true, requeue: true });
        let _lost = requests.answer("consume", channel, all).await;
    }
}

fn consume_arguments(start: Option<StreamStart>, timeout_millis: Option<u32>) -> FieldTable {
    let text = |text: &str| AMQPValue::LongString(LongString::from(text.as_bytes()));
    let mut table = FieldTable::default();
    let offset = start.map(|start| match start {
        StreamStart::First => text("first"),
        StreamStart::Last => text("last"),
        StreamStart::Offset(offset) => {
            AMQPValue::LongLongInt(i64::try_from(offset).unwrap_or(i64::MAX))
        }
        StreamStart::Time(time) => {
            AMQPValue::Timestamp(u64::try_from(time.timestamp()).unwrap_or(0))
        }
        _ => text("next"),
    });
    if let Some(offset) = offset {
        table.insert(STREAM_OFFSET.into(), offset);
    }
    if let Some(millis) = timeout_millis {
        table.insert(CONSUMER_TIMEOUT.into(), AMQPValue::LongLongInt(millis.into()));
    }
    table
}

enum Outcome {
    /// The consumer was dropped and its deliveries are settled.
    Settled,
    ConnectionLost,
    /// The broker cancelled the consumer or closed its channel.
    Ended(Error),
}

struct ConsumerTask {
    consumer: Arc<ConsumerState>,
    subscription: Arc<Subscription>,
    connection: Arc<Amqp091Connection>,
    channel: Channel,
    /// Dropping it cancels the consumer.
    handle: lapin::Consumer,
    receiver: Arc<Receiver>,
    end: oneshot::Receiver<Error>,
    prefetch: Prefetch,
    /// `false` after the application dropped the consumer.
    is_consuming: bool,
    /// Set for a single active consumer. Cancelling it would activate the next one before its messages return. It
    /// therefore stays active until its deliveries are settled, and closing its channel returns the others in order.
    keeps_order: bool,
    /// Whether the broker may cancel the consumer because of the consumer timeout.
    is_cancelled_if_slow: bool,
    backlog: Backlog,
    flush_at: Option<Instant>,
    /// Delayed retries until their copies are confirmed.
    retries: JoinSet<(u64, Result<()>)>,
    // Reused buffers.
    acks: Vec<Ack>,
    settlements: Vec<(u64, Settlement)>,
}

impl ConsumerTask {
    async fn run(mut self) {
        let outcome = self.serve().await;
        let wire = self.connection.consuming_wire().clone();
        match outcome {
            Outcome::Settled => {
                let consumer = (self.handle.queue(), self.keeps_order);
                let applied = self.backlog.apply(&self.connection, &self.channel, consumer).await;
                let closing = self.connection.requests().close(&self.channel);
                let is_closed = timeout(CANCEL_TIMEOUT, closing).await.unwrap_or(false);
                wire.remove_handler(self.channel.id());
                // A deleted queue delivers nothing again.
                match applied.map_or_else(|it| it.kind() == ErrorKind::NotFound, |()| is_closed) {
                    true => self.subscription.lose(),
                    false => self.subscription.interrupt(),
                }
            }
            Outcome::ConnectionLost => self.stop_before_close().await,
            Outcome::Ended(error) => {
                match error.kind() {
                    // A deleted queue delivers nothing again.
                    ErrorKind::NotFound => self.subscription.lose(),
                    _ => self.subscription.interrupt(),
                }
                if self.is_channel_open().await {
                    self.connection.close_channel(&self.channel).await;
                } else {
                    self.connection.count_failed_channel();
                }
                wire.remove_handler(self.channel.id());
                if self.is_consuming && !self.connection.is_lost() {
                    let Self { consumer, connection, .. } = self;
                    resume(connection, consumer, error);
                }
            }
        }
    }

    /// The receiver learns of the broker's close before lapin does. Until then, closing or dropping the channel would send
    /// another close, which ends the connection if it follows lapin's answer.
    async fn is_channel_open(&self) -> bool {
        while self.receiver.is_closed.load(Ordering::Acquire)
            && self.channel.status().connected()
            && !self.connection.is_lost()
        {
            sleep(Duration::from_millis(1)).await;
        }
        self.channel.status().connected()
    }

    /// Without this, the broker may redeliver messages of one closed channel on another channel of the connection, and
    /// count another failure.
    async fn stop_before_close(&self) {
        if !self.channel.status().connected() {
            return;
        }
        if self.keeps_order {
            let _late = timeout(CLOSE_TIMEOUT, self.channel.close(200, "OK".into())).await;
        } else if self.is_consuming {
            let _late = timeout(CLOSE_TIMEOUT, self.cancel()).await;
        }
        self.connection.retire(&self.channel);
    }

    async fn cancel(&self) -> lapin::Result<()> {
        self.channel.basic_cancel(self.handle.tag(), BasicCancelOptions::default()).await
    }

    async fn serve(&mut self) -> Outcome {
        let connection = self.connection.clone();
        let mut lost = pin!(connection.status().lost());
        loop {
            if let Err(error) = self.apply_changes().await {
                return Outcome::Ended(error);
            }
            if self.subscription.is_lost() {
                return Outcome::ConnectionLost;
            }
            let is_settled = self.subscription.is_settled(!self.keeps_order);
            if !self.is_consuming && is_settled && self.retries.is_empty() {
                return Outcome::Settled;
            }
            let flush_at = self.flush_at;
            tokio::select! {
                biased;
                () = &mut lost => return Outcome::ConnectionLost,
                Ok(error) = &mut self.end => {
                    self.revoke_if_timed_out(&error).await;
                    return Outcome::Ended(error);
                }
                () = self.subscription.changed() => {}
                Some(Ok((tag, copied))) = self.retries.join_next() => self.finish_retry(tag, copied),
                () = wait_until(self.prefetch.next_check()) => {}
                () = wait_until(flush_at) => {
                    self.flush();
                }
            }
        }
    }

    /// Revokes the deliveries if the broker has ended the consumer because of the consumer timeout.
    async fn revoke_if_timed_out(&mut self, error: &Error) {
        let held = self.subscription.longest_hold();
        if is_consumer_timeout(&error.to_string()) {
            return self.subscription.revoke(held);
        }
        // RabbitMQ 4.3 cancels the consumer without a reason, as it does for a deleted queue.
        let shortest = self.consumer.options().timeout.unwrap_or(MIN_CONSUMER_TIMEOUT);
        let is_cancelled = error.kind() == ErrorKind::NotFound && self.channel.status().connected();
        if !(self.is_cancelled_if_slow && is_cancelled && held >= shortest / 2) {
            return;
        }
        // The next single active consumer has messages already. Settling one that has timed out would make both active.
        if self.keeps_order {
            return self.subscription.revoke(held);
        }
        self.flush();
        let open = self.subscription.open_tags();
        self.subscription.lose();
        if open.is_empty() || matches!(self.find_queue().await, Ok(None)) {
            return;
        }
        self.subscription.revoke(held);
        // Closing the channel would count a failure for those that have not timed out. The oldest has, and while it is
        // unsettled, the broker sends no more messages to this channel.
        for tag in open.into_iter().skip(1) {
            self.requeue(tag);
        }
    }

    async fn find_queue(&self) -> Result<Option<FoundQueue>> {
        let call =
            Call { operation: "consume", deadline: self.connection.env.deadline(LOOKUP_TIMEOUT) };
        let queue = self.connection.status().queue_name(self.subscription.queue());
        self.connection.find_queue(call, &queue).await
    }

    async fn apply_changes(&mut self) -> Result<()> {
        let mut settlements = mem::take(&mut self.settlements);
        let changes = self.subscription.take_changes(&mut settlements);
        if changes.is_stopping {
            // Acknowledgements go first, in case the broker does not answer the cancellation.
            self.flush();
            self.stop().await?;
        }
        for (tag, settlement) in settlements.drain(..) {
            self.settle(tag, &settlement);
        }
        self.settlements = settlements;
        if !self.keeps_order {
            self.requeue_unread(changes.unread);
        }
        self.adapt_prefetch().await?;
        let waiting = self.subscription.waiting_acks();
        if waiting >= self.prefetch.ack_batch() || (waiting > 0 && !self.is_consuming) {
            self.flush();
        } else if waiting > 0 && self.flush_at.is_none() {
            self.flush_at = Some(self.connection.env.now() + ACK_DELAY);
        }
        self.subscription.finish_changes();
        Ok(())
    }

    fn requeue_unread(&mut self, mut tags: Vec<u64>) {
        tags.retain(|tag| self.subscription.finish(*tag, false));
        let Some(&last) = tags.iter().max() else { return };
        if self.is_consuming || self.subscription.open_tags().iter().any(|open| *open < last) {
            return tags.into_iter().for_each(|tag| self.requeue(tag));
        }
        // One command leaves no backlog.
        self.flush();
        self.backlog.add_return(tags.len());
        self.write(|buffer, channel| write_requeue_up_to(buffer, channel, last));
    }

    async fn adapt_prefetch(&mut self) -> Result<()> {
        let before = self.prefetch.size();
        if self.prefetch.adapt(&self.consumer, &self.subscription) {
            self.flush();
            // A queue without a leader reports no consumers, and consuming from it would block the channel.
            if self.prefetch.size() < before
                && !matches!(self.find_queue().await, Ok(Some(it)) if it.info.consumers > 0)
            {
                self.prefetch.undo(before, &self.subscription);
            } else {
                // The broker may allow only one consumer on a channel.
                self.resubscribe().await.inspect_err(|_| self.consumer.fix_prefetch())?;
            }
        }
        self.requeue_unread(self.prefetch.take_surplus(&self.consumer, &self.subscription));
        Ok(())
    }

    /// A prefetch applies only to new consumers. The deliveries of the old one stay on the channel. It ends last, so that the
    /// queue never has fewer consumers than workers.
    async fn resubscribe(&mut self) -> Result<()> {
        let (requests, channel) = (self.connection.requests(), &self.channel);
        let limiting = channel.basic_qos(self.prefetch.size(), BasicQosOptions::default());
        requests.answer("consume", channel, limiting).await?;
        let (queue, options) = (self.handle.queue(), BasicConsumeOptions::default());
        let consuming = channel.basic_consume(queue, "".into(), options, FieldTable::default());
        let next = requests.answer("consume", channel, consuming).await?;
        let cancelled = requests.answer("consume", channel, self.cancel()).await;
        if cancelled.is_err() {
            // Before a consumer is dropped, which would send another cancellation.
            self.connection.close_channel(channel).await;
        }
        self.handle = next;
        cancelled
    }

    async fn stop(&mut self) -> Result<()> {
        let was_consuming = mem::replace(&mut self.is_consuming, false);
        if was_consuming && !self.keeps_order {
            let deadline = self.connection.env.deadline(CANCEL_TIMEOUT);
            let call = Call { operation: "settle", deadline };
            self.connection.wait_for(call, self.cancel()).await?;
            self.backlog.clear();
        }
        Ok(())
    }

    fn settle(&mut self, tag: u64, settlement: &Settlement) {
        match settlement {
            Settlement::Ack => self.subscription.ack(tag),
            Settlement::Retry { after } => self.retry(tag, *after),
            Settlement::Reject { .. } => {
                if self.subscription.finish(tag, true) {
                    self.backlog.add(1);
                    self.write(|buffer, channel| write_nack(buffer, channel, tag, false));
                }
            }
            // The consumer is still active, so it would receive the message again, behind the unread ones.
            _ if self.keeps_order && !self.is_consuming => self.subscription.put_back(),
            _ => {
                if self.subscription.finish(tag, true) {
                    self.requeue(tag);
                }
            }
        }
    }

    /// Writes settlements. The broker would close the channel if it has settled the deliveries itself.
    fn write(&self, write: impl FnOnce(&mut bytes::BytesMut, u16)) {
        if self.consumer.is_presettled() {
            return;
        }
        let channel = self.channel.id();
        self.connection.consuming_wire().write(|buffer| write(buffer, channel));
    }

    /// Before 4.3, RabbitMQ counts this as a failure.
    fn requeue(&self, tag: u64) {
        self.backlog.add_return(1);
        self.write(|buffer, channel| write_nack(buffer, channel, tag, true));
    }

    fn fail(&self, tag: u64) {
        if self.subscription.finish(tag, true) {
            self.backlog.add(1);
            self.write(|buffer, channel| write_reject(buffer, channel, tag));
        }
    }

    fn retry(&mut self, tag: u64, after: Duration) {
        let Some(delivered) = self.subscription.unsettled_delivery(tag) else { return };
        if delivered.info.offset.is_some() {
            // Streams do not redeliver.
            self.subscription.ack(tag);
            return;
        }
        let client = self.subscription.client();
        let delay = if after.is_zero() {
            queue_retry_delay(client, self.connection.version(), &delivered)
        } else {
            after
        };
        if delay.is_zero() {
            self.fail(tag);
            return;
        }
        let client = client.clone();
        self.retries.spawn(async move { (tag, retry_later(&client, &delivered, delay).await) });
    }

    /// Acknowledges the original after its copy was published, or returns it to its queue.
    fn finish_retry(&self, tag: u64, copied: Result<()>) {
        match copied {
            Ok(()) => self.subscription.ack(tag),
            Err(error) => {
                let queue = self.subscription.queue();
                tracing::warn!(
                    %queue, error = %Escaped(&error),
                    "cannot delay a retry; requeueing the message at once"
                );
                self.fail(tag);
            }
        }
    }

    fn flush(&mut self) {
        self.flush_at = None;
        let mut acks = mem::take(&mut self.acks);
        let count = self.subscription.take_acks(&mut acks);
        if count > 0 {
            self.backlog.add(acks.len());
            self.write(|buffer, channel| {
                for ack in acks.drain(..) {
                    write_ack(buffer, channel, ack.tag, ack.multiple);
                }
            });
        }
        self.acks = acks;
        self.subscription.finish_acks(count);
        self.prefetch.count_acks(count);
    }
}
