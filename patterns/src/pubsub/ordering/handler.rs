use std::{pin::pin, sync::Arc, time::Duration};

use postrider_core::{Address, DeliveryInfo, Envelope, Escaped};
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::blocked_keys::{BlockedKeys, Reservation};
use crate::{
    consumer::{Attempts, Count, EarlyFlush, Ending, Outcome, Process, Runner, Scope},
    dead_letters::{DeadMessage, is_drain_request},
    error::{HandlerError, codes},
    telemetry,
};

/// The broker redelivers a message at the moment that it notifies the previous instance, which needs time to cancel its
/// handler.
const TAKEOVER_PAUSE: Duration = Duration::from_millis(100);

/// A drain is repeated if more dead letters arrive.
const MAX_DRAIN_ROUNDS: usize = 100;
const DRAIN_PAUSE: Duration = Duration::from_millis(100);

/// Handles one message after the earlier messages of its key are settled.
///
/// Methods return `None` if the message must be released, because the subscription stops or pauses, or the
/// transport was closed.
pub(super) struct OrderedHandler<P> {
    pub(super) runner: Arc<Runner<P>>,
    pub(super) halt: CancellationToken,
    pub(super) batches: Option<EarlyFlush>,
    pub(super) key: Option<Arc<str>>,
    pub(super) partition: Arc<BlockedKeys>,
    pub(super) slots: Arc<Semaphore>,
    pub(super) scope: Arc<Scope>,
}

impl<P: Process> OrderedHandler<P> {
    /// With `is_takeover`, another instance may have handled the key until now.
    pub(super) async fn handle(
        &self,
        envelope: &Arc<Envelope>,
        info: DeliveryInfo,
        is_takeover: bool,
    ) -> Outcome {
        let handling = pin!(async {
            if is_takeover {
                self.unless_stopped(sleep(TAKEOVER_PAUSE)).await?;
            }
            if !self.runner.pause.is_open() {
                self.unless_stopped(self.runner.pause.opened()).await?;
            }
            self.try_handle(envelope, info).await
        });
        self.scope.run(handling).await.flatten().unwrap_or(Outcome::Released)
    }

    async fn try_handle(&self, envelope: &Arc<Envelope>, info: DeliveryInfo) -> Option<Outcome> {
        // First, because a paused queue may need the drain to resume.
        if let Some(key) = &self.key
            && info.malformed.is_none()
            && is_drain_request(&envelope.message)
        {
            self.drain(key, &info).await?;
            return Some(Outcome::Acked);
        }
        self.unless_stopped(self.runner.counters.paused.resumed(&info.queue)).await?;
        if let Some(reason) = &info.malformed {
            return self.dead_letter(envelope, &info, &HandlerError::malformed(reason)).await;
        }
        if self.key.is_some() {
            let why = "an earlier message of the key was dead-lettered";
            let error = HandlerError::transient(why).with_code(codes::KEY_BLOCKED);
            if self.store(envelope, &info, &error, true).await? {
                return Some(Outcome::DeadLettered);
            }
        }
        if self.partition.is_last_attempt(&info) {
            let why = "the message reached the delivery limit of its queue";
            let error = HandlerError::internal(why).with_code(codes::DELIVERY_LIMIT);
            return self.dead_letter(envelope, &info, &error).await;
        }
        match self.attempt(envelope, info).await? {
            Ok(()) => Some(Outcome::Acked),
            Err((error, info)) => self.dead_letter(envelope, &info, &error).await,
        }
    }

    async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        self.halt.run_until_cancelled(future).await
    }

    async fn attempt(
        &self,
        envelope: &Arc<Envelope>,
        mut info: DeliveryInfo,
    ) -> Option<Result<(), (HandlerError, DeliveryInfo)>> {
        let (consumer, message) = ((&*self.runner, &*self.scope), (envelope, &mut info));
        let ending = Attempts::in_order(consumer, message, &self.slots, &self.halt).run().await;
        match ending {
            Ending::Ack(_) => Some(Ok(())),
            Ending::DeadLetter(error) => Some(Err((error, info))),
            Ending::Release | Ending::Retry(_) => None,
        }
    }

    async fn dead_letter(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) -> Option<Outcome> {
        self.store(envelope, info, error, false).await?;
        Some(Outcome::DeadLettered)
    }

    /// Waits for room. With `only_if_blocked`, stores only if the key is blocked. Returns whether it was stored.
    async fn store(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
        only_if_blocked: bool,
    ) -> Option<bool> {
        let (partition, key) = (&self.partition, self.key.as_deref());
        let number = loop {
            let removed = partition.removed();
            match self.unless_stopped(partition.reserve(key, only_if_blocked)).await? {
                Reservation::Number(number) => break number,
                Reservation::NotBlocked => return Some(false),
                Reservation::Full => self.make_room(info, removed).await?,
            }
        };
        partition.store((number, key), envelope, info, error, &self.halt).await.ok()?;
        tracing::error!(queue = %info.queue, error = %Escaped(&error), "message dead-lettered");
        self.runner.process.dead_lettered(envelope, info, error).await;
        Some(true)
    }

    async fn make_room(
        &self,
        info: &DeliveryInfo,
        removed: impl Future<Output = ()>,
    ) -> Option<()> {
        let requests = self.unless_stopped(self.partition.find_drain_requests()).await?;
        let Some((keys, _searching)) = requests else { return self.unless_stopped(removed).await };
        for key in keys {
            self.drain(&key, info).await?;
        }
        Some(())
    }

    /// Handles the dead letters of a key in order, until one fails again, and unblocks the key.
    async fn drain(&self, key: &str, info: &DeliveryInfo) -> Option<()> {
        let _draining = self.unless_stopped(self.partition.lock_drain()).await?;
        let _flushing = self.batches.as_ref().map(EarlyFlush::begin);
        for _round in 0..MAX_DRAIN_ROUNDS {
            if !self.drain_once(key, info).await? {
                return Some(());
            }
            if self.partition.unblock(key).await {
                tracing::info!(queue = %info.queue, key, "key unblocked");
                return Some(());
            }
            self.unless_stopped(sleep(DRAIN_PAUSE)).await?;
        }
        tracing::error!(queue = %info.queue, key, "dead letters arrive faster than the drain");
        Some(())
    }

    async fn drain_once(&self, key: &str, info: &DeliveryInfo) -> Option<bool> {
        let (letters, is_complete) =
            self.unless_stopped(self.partition.dead_letters_of(key)).await?;
        let (total, mut handled) = (letters.len(), Vec::<DeadMessage>::new());
        let mut is_released = false;
        let mut letters = letters.into_iter();
        for letter in letters.by_ref() {
            // The message was redelivered after its dead letter was stored.
            if !is_copy(&letter, &handled) {
                let outcome = self.handle_again(key, &letter, info).await;
                is_released = outcome == Outcome::Released;
                if outcome != Outcome::Acked {
                    break;
                }
            }
            handled.push(letter);
        }
        // Copies that remained would be handled after newer messages.
        let copies: Vec<_> = letters.filter(|letter| is_copy(letter, &handled)).collect();
        handled.extend(copies);
        let removed = self.partition.remove(key, &handled, !is_released).await.ok()?;
        if is_released {
            return None;
        }
        if handled.len() < total {
            return Some(false);
        }
        if !is_complete || !removed {
            tracing::error!(queue = %info.queue, key, "dead letters of the key are missing");
            self.partition.recount(key).await;
        }
        Some(true)
    }

    async fn handle_again(&self, key: &str, letter: &DeadMessage, info: &DeliveryInfo) -> Outcome {
        let queue = || Address::queue(info.queue.to_string());
        let address = letter.origin_address().unwrap_or_else(queue);
        let envelope = Arc::new(Envelope::new(address, letter.original()));
        let mut delivery = DeliveryInfo::first(Arc::clone(&info.queue));
        delivery.redelivered = true;
        let system = &self.runner.counters.system;
        let span = telemetry::delivery_span(system, P::SPAN_KIND, &envelope, &delivery);
        let outcome = match self.attempt(&envelope, delivery).instrument(span.clone()).await {
            Some(Ok(())) => Outcome::Acked,
            Some(Err((error, _))) => {
                span.in_scope(|| {
                    tracing::error!(
                        queue = %info.queue, key, error = %Escaped(&error),
                        "key stays blocked"
                    );
                });
                Outcome::DeadLettered
            }
            None => Outcome::Released,
        };
        self.runner.counters.add(Count::Received);
        self.runner.record(&envelope, info, outcome);
        outcome
    }
}

fn is_copy(letter: &DeadMessage, handled: &[DeadMessage]) -> bool {
    let id = &letter.message().message_id;
    let has_id = |other: &&DeadMessage| other.message().message_id == *id;
    id.is_some() && handled.iter().filter(has_id).any(|other| other.original() == letter.original())
}
