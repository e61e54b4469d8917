//! Handles the events of an ordered subscription, including dead letters that block their key.

use std::{pin::pin, sync::Arc, time::Duration};

use postrider_core::{DeliveryInfo, Envelope, Escaped};
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;

use super::blocked_keys::{BlockedKeys, Reservation};
use crate::{
    consumer::{Attempts, EarlyFlush, Ending, Outcome, Runner, Scope},
    dead_letters::{is_drain_request, listed_keys},
    error::{HandlerError, codes},
};

/// The broker redelivers a message at the moment that it notifies the previous instance, which needs time to cancel its
/// handler.
const TAKEOVER_PAUSE: Duration = Duration::from_millis(100);

/// Handles one message after the earlier messages of its key are settled.
///
/// Methods return `None` if the message must be released, because the subscription stops or pauses, or the
/// transport was closed.
pub(super) struct OrderedHandler {
    pub(super) runner: Arc<Runner>,
    pub(super) halt: CancellationToken,
    pub(super) batches: Option<EarlyFlush>,
    pub(super) key: Option<Arc<str>>,
    pub(super) partition: Arc<BlockedKeys>,
    pub(super) slots: Arc<Semaphore>,
    pub(super) scope: Arc<Scope>,
}

impl OrderedHandler {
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
            let (id, mut keys) = listed_keys(&envelope.message).unzip();
            let has_list = keys.as_ref().is_some_and(|keys| !keys.is_empty());
            // The request with the list stays unacknowledged until all of its keys are drained.
            if has_list || !id.is_some_and(|id| self.partition.requests.is_listed(id)) {
                keys.get_or_insert_default().insert(key.to_string());
                self.drain(keys.unwrap_or_default(), &info).await?;
            }
            return Some(Outcome::Acked);
        }
        if let Some(key) = &self.key {
            // Otherwise a busy key could get dead letters as fast as they are drained.
            self.unless_stopped(self.partition.requests.drained(key)).await?;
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
        let envelope = &mut Arc::clone(envelope);
        match self.attempt(envelope, info).await? {
            Ok(()) => Some(Outcome::Acked),
            Err((error, info)) => self.dead_letter(envelope, &info, &error).await,
        }
    }

    pub(super) async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        self.halt.run_until_cancelled(future).await
    }

    pub(super) async fn attempt(
        &self,
        envelope: &mut Arc<Envelope>,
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
        if keys.is_empty() { Some(()) } else { self.drain(keys, info).await }
    }
}
