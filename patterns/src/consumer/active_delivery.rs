//! Settles a delivery of an unordered queue after its attempts.

use std::{pin::pin, sync::Arc};

use postrider_core::{Delivery, DeliveryInfo, Envelope, ErrorKind, Escaped};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Attempts, Ending, FromStore, Outcome, Runner, Scope, carried::Carried,
    dead_letter_writer::is_refused, received::Slot,
};
use crate::{error::HandlerError, message::headers};

/// Returns the message to its queue on drop.
pub(super) struct ActiveDelivery {
    runner: Arc<Runner>,
    delivery: Option<Delivery>,
}

impl ActiveDelivery {
    pub(super) fn new(runner: &Arc<Runner>, delivery: Delivery) -> Self {
        Self { runner: Arc::clone(runner), delivery: Some(delivery) }
    }

    /// Keeps `slot` while the message needs a handler.
    pub(super) async fn handle(
        self,
        scope: &Scope,
        stored: Option<&FromStore>,
        slot: Option<OwnedSemaphorePermit>,
    ) {
        let slot = Slot(slot.into());
        let Some(delivery) = &self.delivery else { return };
        let (mut envelope, mut info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
        let runner = &*self.runner;
        let mut carried = Carried::take(&mut envelope, &runner.clock);
        if let Some(room) = runner.unhandled.as_ref().filter(|it| *info.queue == it.name) {
            // Keys, records, copies and dead letters belong to the usual queue.
            info.queue = Arc::clone(&room.queue);
        }
        carried.expires = match stored {
            Some(stored) => stored.expires,
            None => runner.process.expiry(delivery).into_iter().chain(carried.expires).min(),
        };
        carried.direct_arrival = delivery
            .arrival()
            .zip(carried.direct_arrival.map(|(_, delay)| delay))
            .filter(|_| !info.redelivered);
        // Requests are never postponed.
        carried.early_by.take_if(|_| runner.process.handler_runner().is_none());
        let ending = {
            let mut attempts =
                Attempts::new((runner, scope), (&mut envelope, &mut info), carried, stored);
            // A single handler also keeps the order of what follows it.
            attempts.slot = (runner.settings.concurrency > 1).then_some(&slot);
            scope.run(pin!(attempts.run())).await
        };
        match ending {
            None => runner.process.revoked(),
            Some(Ending::Ack(outcome)) => self.settle(outcome, Delivery::ack),
            Some(Ending::Retry(delay)) => self.settle(Outcome::Retried, |it| it.retry(delay)),
            Some(Ending::Release) => drop(self),
            Some(Ending::DeadLetter(error)) => {
                if runner.settings.dates_dead_letters {
                    let now = runner.clock.timestamp().timestamp_millis();
                    Arc::make_mut(&mut envelope).message.headers.set(headers::READY_AT, now);
                }
                let may_reject = runner.settings.has_dead_letter_route && stored.is_none();
                // Boxed, because this future is part of that of each delivery.
                Box::pin(self.dead_letter((&envelope, &info), &error, may_reject, (scope, slot)))
                    .await;
            }
        }
    }

    /// With `may_reject`, the broker can move the message to the dead-letter queue itself.
    async fn dead_letter(
        self,
        (envelope, info): (&Arc<Envelope>, &DeliveryInfo),
        error: &HandlerError,
        may_reject: bool,
        (scope, slot): (&Scope, Slot),
    ) {
        let (runner, queue) = (&*self.runner, &info.queue);
        let (writer, mut is_rejected) = (runner.dead_letters.of(queue), false);
        match writer.try_store(envelope, info, error).await {
            Ok(()) => {}
            Err(refused) if is_refused(refused.kind()) && writer.drops_refused() => {
                tracing::error!(%queue, error = %Escaped(&error), refused = %Escaped(&refused), "message dropped");
                return self.settle(Outcome::Acked, Delivery::ack);
            }
            Err(closed) if closed.kind() != ErrorKind::Invalid => return,
            // The broker has accepted the message once, and does not measure it again.
            Err(too_large) if may_reject && writer.has_queue().await => {
                tracing::warn!(
                    %queue, refused = %Escaped(&too_large),
                    "the broker dead-letters a message without its error, for which it is too large"
                );
                is_rejected = true;
            }
            Err(_too_large) => {
                drop(slot);
                let writer = writer.until(&runner.control.stop);
                let storing = pin!(writer.store(envelope, info, error));
                let Some(Ok(())) = scope.run(storing).await else { return };
            }
        }
        let id = envelope.message.message_id.as_deref().unwrap_or_default();
        tracing::error!(%queue, id = %Escaped(&id), error = %Escaped(&error), "message dead-lettered");
        runner.process.dead_lettered(envelope, info, error).await;
        self.settle(Outcome::DeadLettered, |delivery| match is_rejected {
            true => delivery.reject(super::brief(error)),
            false => delivery.ack(),
        });
    }

    fn settle(mut self, outcome: Outcome, settle: impl FnOnce(Delivery)) {
        if let Some(delivery) = self.delivery.take() {
            self.runner.record(delivery.envelope(), delivery.info(), outcome);
            settle(delivery);
        }
    }
}

impl Drop for ActiveDelivery {
    fn drop(&mut self) {
        let Some(delivery) = self.delivery.take() else { return };
        if self.runner.control.abort.is_cancelled()
            && let Some(id) = delivery.message().message_id.as_deref()
        {
            self.runner.counters.add_unfinished(id);
        }
        self.runner.record(delivery.envelope(), delivery.info(), Outcome::Released);
        delivery.release();
    }
}
