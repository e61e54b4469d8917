//! Handles one delivery, and settles it.

use std::{pin::pin, sync::Arc, time::Duration};

use postrider_core::{Delivery, DeliveryInfo, Envelope, Escaped};
use tokio::time::sleep;

use super::{
    Count, Disposition, MAX_HOLD, MIN_HOLD, Outcome, Process, Runner, Scope,
    dead_letter_writer::is_refused,
    overruns::noting_waits,
    put_back::take_postponed_until,
    requeue::{Requeue, add_failures, take_failures},
};
use crate::error::HandlerError;

/// Returns the message to its queue on drop.
pub(super) struct ActiveDelivery<P: Process> {
    runner: Arc<Runner<P>>,
    delivery: Option<Delivery>,
    requeue: Requeue,
}

/// Where a postponed message has waited.
enum Waited {
    /// It is still waiting, as a copy.
    InBroker,
    InProcess,
    /// The loop stops.
    NotAtAll,
}

impl<P: Process> ActiveDelivery<P> {
    pub(super) fn new(runner: &Arc<Runner<P>>, delivery: Delivery) -> Self {
        let requeue = runner.settings.requeue;
        Self { runner: Arc::clone(runner), delivery: Some(delivery), requeue }
    }

    /// For a delivery that no queue holds, so that none can count its failures.
    pub(super) fn uncounted(mut self) -> Self {
        if self.requeue == Requeue::Counted {
            self.requeue = Requeue::Copied;
        }
        self
    }

    pub(super) async fn handle(self, scope: &Scope) {
        let Some(delivery) = &self.delivery else { return };
        let (mut envelope, mut info) = (Arc::clone(delivery.envelope()), delivery.info().clone());
        let runner = &*self.runner;
        let mut held = runner.held_failures.get(&envelope, &info);
        take_failures(&mut envelope, &mut info);
        add_failures(&mut info, held);
        let mut early_by = self.early_by(&mut envelope);
        let disposition = loop {
            let decided = {
                let deciding = pin!(self.decide(scope, &envelope, &info, early_by.take()));
                scope.run(deciding).await
            };
            // The waits are boxed, because this future is part of that of each delivery.
            match decided {
                Some(Disposition::Retry(delay)) if self.requeue != Requeue::Counted => {
                    let copied = {
                        let mut copying =
                            Box::pin(self.copy_or_wait(&envelope, &info, delay, held));
                        scope.run(copying.as_mut()).await
                    };
                    match copied {
                        Some(true) => return self.settle(Outcome::Retried, Delivery::ack),
                        Some(false) => add_failures(&mut info, 1),
                        None => return runner.process.revoked(),
                    }
                    held = held.saturating_add(1);
                }
                Some(Disposition::Postpone { delay, retries }) => {
                    add_failures(&mut info, retries);
                    let waited = {
                        let mut waiting = Box::pin(self.postpone(&envelope, &info, delay));
                        scope.run(waiting.as_mut()).await
                    };
                    match waited {
                        Some(Waited::InBroker) => break Disposition::Postpone { delay, retries },
                        Some(Waited::InProcess) => {}
                        Some(Waited::NotAtAll) => break Disposition::Release,
                        None => return runner.process.revoked(),
                    }
                }
                Some(disposition) => break disposition,
                None => return runner.process.revoked(),
            }
        };
        if held > 0 && !matches!(disposition, Disposition::Release) {
            runner.held_failures.set(&envelope, 0);
        }
        match disposition {
            Disposition::Ack => self.settle(Outcome::Acked, Delivery::ack),
            Disposition::Retry(delay) => {
                self.settle(Outcome::Retried, |delivery| delivery.retry(delay));
            }
            Disposition::Release => drop(self),
            Disposition::Postpone { .. } | Disposition::Parked => {
                self.settle(Outcome::Postponed, Delivery::ack);
            }
            Disposition::DeadLetter(error) => self.dead_letter(&envelope, &info, &error).await,
        }
    }

    /// Returns the rest of the delay of a postponed message, for brokers that cannot delay it.
    fn early_by(&self, envelope: &mut Arc<Envelope>) -> Option<Duration> {
        // Requests are never postponed.
        self.runner.process.handler_runner()?;
        let until = take_postponed_until(envelope)?;
        (until - self.runner.dead_letters.env().timestamp()).to_std().ok()
    }

    async fn decide(
        &self,
        scope: &Scope,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        early_by: Option<Duration>,
    ) -> Disposition {
        let runner = &*self.runner;
        let malformed = info.malformed.as_deref().map(HandlerError::malformed);
        let refusal = malformed.or_else(|| runner.take_exhausted(envelope, info));
        if let Some(error) = refusal.or_else(|| runner.last_delivery(info)) {
            return runner.process.refuse(envelope, error).await;
        }
        match early_by {
            Some(delay) if delay > MAX_HOLD => return Disposition::Postpone { delay, retries: 0 },
            Some(delay) => sleep(delay).await,
            None => {}
        }
        noting_waits(async {
            let _handling = runner.start_handling(scope, envelope, info);
            runner.process.process(envelope, info, &scope.abort).await
        })
        .await
    }

    /// Stores a copy for the next attempt and returns true, or else waits for the delay. `held` is the number of
    /// earlier failures that only this process knows.
    async fn copy_or_wait(
        &self,
        envelope: &Envelope,
        info: &DeliveryInfo,
        delay: Duration,
        held: u32,
    ) -> bool {
        let runner = &*self.runner;
        let is_copied =
            self.requeue == Requeue::Copied && runner.copies.store(envelope, info, delay).await;
        if is_copied && held > 0 {
            runner.held_failures.set(envelope, 0);
        }
        if !is_copied {
            runner.held_failures.set(envelope, held.saturating_add(1));
            // An error can ask for a longer delay, which would block a handler slot.
            sleep(runner.process.retry_policy().map_or(delay, |it| delay.min(it.max_delay))).await;
        }
        is_copied
    }

    /// Stores a delayed copy, or else waits for the delay.
    async fn postpone(&self, envelope: &Envelope, info: &DeliveryInfo, delay: Duration) -> Waited {
        let runner = &*self.runner;
        if self.requeue != Requeue::Held
            && !runner.has_temporary_queue()
            && runner.put_back.postpone(envelope, info, delay).await
        {
            return Waited::InBroker;
        }
        let stop = &runner.control.stop;
        if stop.run_until_cancelled(sleep(delay.max(MIN_HOLD))).await.is_none()
            || stop.run_until_cancelled(runner.pause.opened()).await.is_none()
        {
            return Waited::NotAtAll;
        }
        runner.counters.add(Count::Received);
        runner.record(envelope, info, Outcome::Postponed);
        Waited::InProcess
    }

    async fn dead_letter(
        self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        let runner = &*self.runner;
        match runner.dead_letters.store(envelope, info, error).await {
            Ok(()) => {
                tracing::error!(
                    queue = %info.queue, error = %Escaped(&error),
                    "message dead-lettered"
                );
                runner.process.dead_lettered(envelope, info, error).await;
                self.settle(Outcome::DeadLettered, Delivery::ack);
            }
            Err(refused) if is_refused(refused.kind()) => {
                tracing::error!(
                    queue = %info.queue, error = %Escaped(&error), refused = %Escaped(&refused),
                    "message dropped"
                );
                self.settle(Outcome::Acked, Delivery::ack);
            }
            Err(_closed) => drop(self),
        }
    }

    fn settle(mut self, outcome: Outcome, settle: impl FnOnce(Delivery)) {
        if let Some(delivery) = self.delivery.take() {
            self.runner.record(delivery.envelope(), delivery.info(), outcome);
            settle(delivery);
        }
    }
}

impl<P: Process> Drop for ActiveDelivery<P> {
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
