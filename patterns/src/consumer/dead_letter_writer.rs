//! Stores dead letters.
//!
//! A dead letter has the reason in its headers, because not all brokers store the reason of a
//! rejected message. If it cannot be stored, the queue is paused. A retry of the message would run
//! its handler again. One that is too large concerns only its own message, so it pauses nothing.

use std::{iter::once, sync::Arc, time::Duration};

use postrider_core::{
    Address, DeliveryInfo, Env, Envelope, Error, ErrorKind, Escaped, Headers, Publisher,
    PublisherExt, Result, Transport,
};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    ConsumedQueue, Counters, Obstacle,
    dead_letter_target::DeadLetterTarget,
    paused::{PauseGuard, PausedQueue},
};
use crate::{
    background::Backoff,
    error::{HandlerError, truncate},
    io::standby,
    message::{
        Naming, format_time, headers,
        parked::{PARKED_KEY, PARKED_NUMBER},
    },
};

const MAX_CODE_BYTES: usize = 128;
const MAX_MESSAGE_BYTES: usize = 4_096;

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(crate) struct DeadLetterWriter {
    transport: Arc<dyn Transport>,
    publisher: Arc<dyn Publisher>,
    target: Arc<DeadLetterTarget>,
    watching: Option<Arc<DropGuard>>,
    counters: Arc<Counters>,
    may_drop: bool,
    /// Ends the wait of a dead letter that is too large.
    halt: CancellationToken,
    /// The writers of the further queues of its loop.
    others: Arc<[Self]>,
}

impl DeadLetterWriter {
    /// Pauses `queue` in `counters` while a dead letter cannot be stored. Restores a missing dead-letter queue until
    /// the writer is dropped.
    pub(crate) fn new(
        transport: &Arc<dyn Transport>,
        publisher: Arc<dyn Publisher>,
        naming: &Naming,
        queue: &str,
        counters: &Arc<Counters>,
    ) -> Self {
        let target = Arc::new(DeadLetterTarget::new(transport, naming, queue, counters));
        Self {
            transport: Arc::clone(transport),
            publisher,
            watching: Some(Arc::new(Arc::clone(&target).watch())),
            target,
            counters: Arc::clone(counters),
            may_drop: false,
            halt: CancellationToken::new(),
            others: Arc::default(),
        }
    }

    /// For a loop that also consumes the queues of `others`.
    pub(crate) fn beside(mut self, others: impl IntoIterator<Item = Self>) -> Self {
        self.others = others.into_iter().collect();
        self
    }

    /// Returns the writer for a message from `queue`.
    pub(super) fn of(&self, queue: &str) -> &Self {
        let queue = standby::original(queue).unwrap_or(queue);
        self.others.iter().find(|it| it.target.source_queue == queue).unwrap_or(self)
    }

    /// Describes its own queue, and those [beside](Self::beside) it.
    pub(crate) fn sources(&self) -> impl Iterator<Item = ConsumedQueue> {
        once(self).chain(&*self.others).map(|it| it.consumed(&it.target.source_queue))
    }

    /// Returns an error if the broker refuses a dead letter, instead of pausing the queue.
    /// Otherwise clients could stop an RPC service by filling its dead-letter queue.
    pub(crate) fn may_drop(mut self) -> Self {
        self.may_drop = true;
        self
    }

    /// Returns a writer that gives up a dead letter that is too large at `halt`, with [`ErrorKind::Invalid`].
    pub(crate) fn until(&self, halt: &CancellationToken) -> Self {
        Self { halt: halt.clone(), ..self.clone() }
    }

    /// For a dead-letter queue that is not meant to exist.
    pub(crate) fn stop_watching(&mut self) {
        self.watching = None;
    }

    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// Describes the queue whose dead letters this writes.
    pub(super) fn consumed(&self, queue: &str) -> ConsumedQueue {
        let source = self.target.source_queue.clone();
        ConsumedQueue { source, ..ConsumedQueue::new(queue, Some(self.target.queue.clone())) }
    }

    /// Copies share the publisher.
    pub(crate) const fn broker(&self) -> (&Arc<dyn Transport>, &Arc<dyn Publisher>) {
        (&self.transport, &self.publisher)
    }

    pub(super) const fn drops_refused(&self) -> bool {
        self.may_drop
    }

    /// Whether the dead-letter queue exists and is bound.
    pub(super) async fn has_queue(&self) -> bool {
        self.check_target().await.is_ok()
    }

    pub(crate) fn env(&self) -> &Env {
        self.transport.env()
    }

    /// Stores a dead letter, with retries until it succeeds. Acknowledge the message afterwards.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Closed`] if the transport was closed
    /// - [`ErrorKind::Rejected`] if the message [may be dropped](Self::may_drop)
    pub(crate) async fn store(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) -> Result<()> {
        self.send_when_it_fits(self.dead_letter(envelope, info, error, Headers::new()), info, error)
            .await
    }

    /// As [`store`](Self::store), but returns [`ErrorKind::Invalid`] if the dead letter is too large.
    pub(super) async fn try_store(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) -> Result<()> {
        self.send(self.dead_letter(envelope, info, error, Headers::new()), info, error).await
    }

    pub(crate) async fn store_blocking(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
        (key, number): (&str, i64),
    ) -> Result<()> {
        let mut block = Headers::new();
        block.set(headers::BLOCKED_KEY, key.to_owned());
        block.set(headers::BLOCKED_NUMBER, number);
        let mut letter = self.dead_letter(envelope, info, error, block);
        // An `x-death` of the partition marks dead letters of the broker, which block no key.
        letter.message.headers.remove("x-death");
        self.send_when_it_fits(letter, info, error).await
    }

    /// An operator can raise the size limit of the broker. Until then, the message is a problem in the health.
    async fn send_when_it_fits(
        &self,
        letter: Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) -> Result<()> {
        let mut obstacle = None;
        loop {
            let refused = match self.send(letter.clone(), info, error).await {
                Err(refused) if refused.kind() == ErrorKind::Invalid => refused,
                sent => return sent,
            };
            obstacle.get_or_insert_with(|| {
                let id = letter.message.message_id.as_deref().unwrap_or_default();
                let reason = format!(
                    "the message '{id}' has failed, and stays in its queue because the broker refuses its dead letter: {refused}"
                );
                tracing::error!(queue = %info.queue, error = %Escaped(&error), reason = %Escaped(&reason), "dead letter not stored");
                self.counters.obstacles.add(Obstacle { queue: info.queue.to_string(), reason })
            });
            self.halt.run_until_cancelled(sleep(MAX_BACKOFF)).await.ok_or(refused)?;
        }
    }

    async fn send(
        &self,
        letter: Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) -> Result<()> {
        self.counters.last_failure.set_for(&letter.message, self.env().timestamp(), error);
        self.counters.last_dead_letter.set_for(&letter.message, self.env().timestamp(), error);
        self.counters.ledger.failed(&letter, info, error, false);
        let (mut backoff, mut pause) = (Backoff::new(MIN_BACKOFF, MAX_BACKOFF), None);
        let mut was_refused = false;
        loop {
            let failed = match self.publish(letter.clone()).await {
                Err(failed) if !matches!(failed.kind(), ErrorKind::Closed | ErrorKind::Invalid) => {
                    failed
                }
                ended => return ended,
            };
            if self.may_drop && is_refused(failed.kind()) {
                if was_refused {
                    return Err(failed);
                }
                was_refused = true;
                self.restore().await;
                continue;
            }
            let dead_letter_queue = &*self.target.queue;
            tracing::error!(
                queue = %info.queue, dead_letter_queue, error = %Escaped(&error), failed = %Escaped(&failed),
                "dead letter not stored; the queue is paused until it is"
            );
            pause.get_or_insert_with(|| self.pause(info, &failed));
            if matches!(failed.kind(), ErrorKind::Unroutable | ErrorKind::Rejected) {
                self.restore().await;
            }
            backoff.wait().await;
        }
    }

    async fn publish(&self, letter: Envelope) -> Result<()> {
        if letter.message.headers.get(headers::STORED).is_some() && !self.target.is_unmanaged() {
            return Box::pin(self.publish_stored_task(letter)).await;
        }
        if self.transport.capabilities().provisioned {
            // The operator may have left out the exchange or its binding, or permitted only one of the two routes.
            let (mut direct, queue) = (letter.clone(), self.target.queue.clone());
            direct.address = Address::queue(queue);
            return match Box::pin(self.publisher.publish(letter)).await {
                Err(error)
                    if matches!(error.kind(), ErrorKind::Unroutable | ErrorKind::Rejected) =>
                {
                    Box::pin(self.publisher.publish(direct)).await
                }
                published => published,
            };
        }
        if self.target.is_unmanaged() {
            // Such a broker may confirm a message to a queue that was deleted.
            self.check_target().await?;
        }
        self.publisher.publish(letter).await
    }

    /// The exchange also routes a stored task to its status queue, and so confirms it although the dead-letter queue is
    /// missing. It is used only if that queue has just been checked.
    async fn publish_stored_task(&self, letter: Envelope) -> Result<()> {
        let mut direct = letter.clone();
        direct.address = Address::queue(self.target.queue.clone());
        let is_checked = self.target.check().await.is_ok();
        if is_checked && !self.transport.capabilities().provisioned {
            return self.publisher.publish(letter).await;
        }
        // The check of a provisioned topology leaves out the binding, but the exchange may be the only permitted route.
        match self.publisher.publish(direct).await {
            Err(error) if is_checked && error.kind() == ErrorKind::Rejected => {
                self.publisher.publish(letter).await
            }
            published => published,
        }
    }

    /// Boxed, because this future is part of that of each delivery.
    async fn check_target(&self) -> Result<()> {
        Box::pin(self.target.check()).await
    }

    async fn restore(&self) {
        if let Err(failed) = self.check_target().await {
            let dead_letter_queue = &*self.target.queue;
            tracing::error!(dead_letter_queue, failed = %Escaped(&failed), "check of a dead-letter queue failed");
        }
    }

    fn pause(&self, info: &DeliveryInfo, failed: &Error) -> PauseGuard {
        self.counters.paused.pause(PausedQueue {
            queue: Arc::clone(&info.queue),
            dead_letter_queue: self.target.queue.clone(),
            reason: failed.to_string(),
        })
    }

    fn dead_letter(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        error: &HandlerError,
        block: Headers,
    ) -> Envelope {
        let env = self.env();
        let now = env.timestamp();
        let mut reason = block;
        let (code, text) = (error.code(), error.message());
        reason.set(headers::ERROR_CLASS, error.class().as_str());
        reason.set(headers::ERROR_CODE, truncate(code, MAX_CODE_BYTES).into_owned());
        reason.set(headers::ERROR_MESSAGE, truncate(text, MAX_MESSAGE_BYTES).into_owned());
        reason.set(headers::ATTEMPTS, i64::from(info.attempt) + i64::from(error.retries()));
        if error.retries() > 0 {
            reason.set(headers::LOCAL_RETRIES, i64::from(error.retries()));
        }
        reason.set(headers::HOST, env.host());
        reason.set(headers::ORIGIN_QUEUE, info.queue.to_string());
        reason.set(headers::ORIGIN_EXCHANGE, envelope.address.exchange_name().to_owned());
        reason.set(headers::ORIGIN_KEY, envelope.address.routing_key().to_owned());
        // The time of an earlier failure may be unknown.
        let is_first = info.failures == 0 && !info.redelivered && error.retries() == 0;
        if let Some(time) = info.first_failed.or(is_first.then_some(now)) {
            reason.set(headers::FIRST_FAILED_AT, format_time(time));
        }
        reason.set(headers::DEAD_LETTERED_AT, format_time(now));
        if envelope.message.headers.get(headers::STORED).is_some() {
            reason.set(headers::WAS_DEAD, true);
        }

        let mut message = envelope.message.republished(&reason, self.transport.capabilities());
        // Optional headers may remain from an earlier dead letter, or be forged.
        for name in [
            headers::BLOCKED_KEY,
            headers::BLOCKED_NUMBER,
            headers::FIRST_FAILED_AT,
            headers::LOCAL_RETRIES,
            PARKED_KEY,
            PARKED_NUMBER,
        ] {
            if reason.get(name).is_none() {
                message.headers.remove(name);
            }
        }
        message.ttl = None;
        message.durable = true;
        Envelope::new(self.target.address(), message)
    }
}

/// Whether the broker refuses a dead letter, because its queue is full or the message is too large.
pub(crate) const fn is_refused(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Rejected | ErrorKind::Invalid)
}

#[cfg(test)]
mod tests {
    use postrider_core::{ConsumerOptions, HeaderValue, Message, PublisherOptions};
    use postrider_transport_inmemory::InMemory;

    use super::*;
    use crate::message::dead_letter_topology;

    async fn dead_letter(message: Message) -> Message {
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://").unwrap());
        let (naming, counters) = (Naming::default(), Arc::default());
        transport.declare(&dead_letter_topology(&naming, "orders")).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        let writer = DeadLetterWriter::new(&transport, publisher, &naming, "orders", &counters);
        let long = "ä".repeat(1_000_000);
        let error = HandlerError::invalid(long.clone()).with_code(long);
        let envelope = Envelope::new(Address::queue("orders"), message);
        writer.store(&envelope, &DeliveryInfo::first("orders".into()), &error).await.unwrap();
        let options = ConsumerOptions::default();
        let mut letters = transport.consumer("dead_letter_orders", options).await.unwrap();
        letters.recv().await.expect("a dead letter").unwrap().message().clone()
    }

    fn text<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
        message.headers.get(name).and_then(HeaderValue::as_text)
    }

    #[tokio::test(start_paused = true)]
    async fn truncates_errors_and_replaces_forged_headers() {
        let forged = Message::new("x")
            .with_header(headers::ORIGIN_QUEUE, "elsewhere")
            .with_header(headers::BLOCKED_KEY, "a key");
        let letter = dead_letter(forged).await;
        let code = text(&letter, headers::ERROR_CODE).unwrap();
        let error = text(&letter, headers::ERROR_MESSAGE).unwrap();
        assert!(code.len() <= MAX_CODE_BYTES && error.len() <= MAX_MESSAGE_BYTES);
        assert!(code.ends_with("ä…") && error.ends_with("ä…"));
        assert_eq!(text(&letter, headers::ORIGIN_QUEUE), Some("orders"));
        assert_eq!(text(&letter, headers::BLOCKED_KEY), None);
    }
}
