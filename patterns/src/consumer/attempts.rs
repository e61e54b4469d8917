//! The loop of attempts. It carries out each [`Action`], until the delivery can be settled.

use std::{
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};

use postrider_core::{DeliveryInfo, Envelope, Escaped, HeaderValue};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    Count, Disposition, FromStore, Obstacle, Outcome, Received, Runner, Scope, brief,
    carried::{Carried, Memo, add_failures, count_pass, mark_delayed},
    copies::Refused,
    disposition::{Action, History, MAX_PASS_DELAY, QueueRules, Requeue, choose, outage_delay},
    received::Slot,
    store_wait::LastWait,
};
use crate::{error::HandlerError, message::headers, telemetry};

/// How a delivery is settled.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The message is handled, or waits elsewhere.
    Ack(Outcome),
    Retry(Duration),
    Release,
    DeadLetter(HandlerError),
}

/// The attempts of one delivery.
pub(crate) struct Attempts<'a> {
    runner: &'a Runner,
    scope: &'a Scope,
    /// Receives the progress of failed attempts, so that copies and dead letters have it.
    envelope: &'a mut Arc<Envelope>,
    info: &'a mut DeliveryInfo,
    rules: QueueRules,
    /// Set if each attempt needs a slot. Otherwise the delivery has one until it is settled.
    slots: Option<&'a Semaphore>,
    /// The slot of the delivery, if the pattern may free it early.
    pub(super) slot: Option<&'a Slot>,
    /// Ends the hold of a message.
    halt: &'a CancellationToken,
    stored: Option<&'a FromStore>,
    carried: Carried,
    memo: Option<Memo>,
    /// The sum of the delays of retries in this process, if there was one.
    held: Option<Duration>,
    /// The lost connections that were known before this delivery.
    losses: u64,
}

impl<'a> Attempts<'a> {
    /// For a message that must keep its place. It has no slot between its attempts.
    pub(crate) fn in_order(
        (runner, scope): (&'a Runner, &'a Scope),
        (envelope, info): (&'a mut Arc<Envelope>, &'a mut DeliveryInfo),
        slots: &'a Semaphore,
        halt: &'a CancellationToken,
    ) -> Self {
        let rules = QueueRules { is_ordered: true, requeue: Requeue::InProcess, ..runner.rules };
        let attempts = Self::new((runner, scope), (envelope, info), Carried::default(), None);
        Self { rules, slots: Some(slots), halt, ..attempts }
    }

    pub(super) fn new(
        (runner, scope): (&'a Runner, &'a Scope),
        (envelope, info): (&'a mut Arc<Envelope>, &'a mut DeliveryInfo),
        mut carried: Carried,
        stored: Option<&'a FromStore>,
    ) -> Self {
        let (mut rules, memo) = (runner.rules, runner.memos.get(envelope, info));
        // No queue holds a stored message, so none can count its failures. Only a copy keeps the end of a time to live.
        if (stored.is_some() || carried.expires.is_some()) && rules.requeue == Requeue::Counted {
            rules.requeue = Requeue::Copied;
        }
        let Memo { failures, waited } = memo.unwrap_or_default();
        add_failures(info, carried.failures.saturating_add(failures));
        info.redelivered |= carried.failures > 0;
        carried.waited = carried.waited.max(waited);
        let (slots, halt) = (None, &runner.control.stop);
        Self {
            runner,
            scope,
            envelope,
            info,
            rules,
            slots,
            slot: None,
            halt,
            stored,
            carried,
            memo,
            held: None,
            losses: runner.losses.known(),
        }
    }

    /// Run it in its [`Scope`].
    pub(crate) async fn run(&mut self) -> Ending {
        let ending = self.until_ending().await;
        if self.memo.is_some() && !matches!(ending, Ending::Release) {
            self.runner.memos.set(self.envelope, None);
        }
        ending
    }

    async fn until_ending(&mut self) -> Ending {
        let (runner, scope, envelope) = (self.runner, self.scope, &Arc::clone(self.envelope));
        let last_wait = LastWait::default();
        let (mut handling, mut is_first) = (None, true);
        loop {
            let (mut started, mut progress) = (None, None);
            let refusal = mem::take(&mut is_first).then(|| runner.refusal(envelope, self.info));
            let disposition = if let Some(Some(error)) = refusal {
                runner.process.refuse(envelope, error).await
            } else if let Some(rest) = self.rest_of_postponement().await {
                Disposition::Postpone(rest)
            } else {
                let _slot = match self.slots {
                    Some(slots) => match self.halt.run_until_cancelled(slots.acquire()).await {
                        None => return Ending::Release,
                        slot => slot,
                    },
                    None => None,
                };
                let attempt = self.info.attempt;
                handling.get_or_insert_with(|| {
                    runner.start_handling(scope, envelope, attempt, &last_wait)
                });
                let now = *started.insert(runner.env().now());
                let _listed = runner.counters.in_progress.add(envelope, attempt, now);
                let _working = runner.counters.ledger.handling(envelope, self.info);
                let received = Received {
                    envelope: self.envelope,
                    info: self.info,
                    abort: &scope.abort,
                    expires: self.carried.expires,
                    stored: self.stored,
                    was_unhandled: self.carried.unhandled_since.is_some(),
                    direct_arrival: self.carried.direct_arrival,
                    last_wait: &last_wait,
                    progress: OnceLock::new(),
                    slot: self.slot,
                };
                let disposition = runner.process.process(&received).await;
                progress = received.progress.into_inner();
                disposition
            };
            if let Some(progress) = progress {
                self.keep(progress);
            }
            runner.counters.ledger.attempted(envelope, self.info, &disposition);
            if self.carried.unhandled_since.is_some()
                && !matches!(disposition, Disposition::NoHandler(_))
            {
                (self.carried.unhandled_since, self.carried.visits) = (None, None);
                runner.unhandled.iter().for_each(|room| room.note_handled());
            }
            match disposition {
                // The result may be the reaction to the cancellation.
                _ if scope.revoked_after().is_some() => return Ending::Release,
                Disposition::Ack => {
                    self.held.iter().for_each(|_| telemetry::record_recovery());
                    return Ending::Ack(Outcome::Acked);
                }
                // These retries would start again after a revocation, so they count as one run of the handler.
                Disposition::Retry(_) if self.rules.requeue == Requeue::InProcess => {}
                _ => handling = None,
            }
            // Boxed, like all rare paths, because this future is part of that of each delivery.
            if let Some(ending) = Box::pin(self.carry_out(disposition, started)).await {
                return ending;
            }
        }
    }

    /// A message that returns to its queue keeps its headers, so new progress needs a copy.
    fn keep(&mut self, progress: String) {
        let known = self.envelope.message.headers.get(headers::PROGRESS);
        if known.and_then(HeaderValue::as_text) == Some(progress.as_str()) {
            return;
        }
        Arc::make_mut(self.envelope).message.headers.set(headers::PROGRESS, progress);
        if self.rules.requeue == Requeue::Counted {
            self.rules.requeue = Requeue::Copied;
        }
    }

    /// Waits for a copy that is a little early. Returns the rest of the delay of one that must circulate again.
    async fn rest_of_postponement(&mut self) -> Option<Duration> {
        let rest = self.carried.early_by.take().filter(|rest| !rest.is_zero())?;
        if rest > super::MAX_HOLD {
            return Some(rest);
        }
        sleep(rest).await;
        None
    }

    /// Returns `None` if another attempt follows. `started` is the start of the last one.
    async fn carry_out(
        &mut self,
        disposition: Disposition,
        started: Option<Instant>,
    ) -> Option<Ending> {
        let outcome = match disposition {
            Disposition::Retry(_) => Outcome::Retried,
            _ => Outcome::Postponed,
        };
        if let Disposition::NoHandler(error) = &disposition
            && !self.rules.handler_wait.is_zero()
            && !self.rules.is_temporary
        {
            let lasted = self.report_missing_handler(error);
            // Otherwise each event of a key would wait for the whole time, one after the other.
            if self.rules.is_ordered {
                self.carried.waited = self.carried.waited.max(lasted);
                self.runner.lacks_handler.notify_one();
            } else if self.carried.waited < self.rules.handler_wait && self.set_aside(error).await {
                return Some(Ending::Ack(outcome));
            }
        }
        let (mut refused, start) = (None::<Refused>, self.runner.env().now());
        let outage = match &disposition {
            Disposition::Outage(error) => {
                let took = started.map_or(Duration::ZERO, |started| start - started);
                Some(self.runner.counters.obstacles.report_outage(error, took))
            }
            _ => None,
        };
        loop {
            let refusal = refused.as_ref().map(|it| it.refusal);
            let history = History {
                refusal,
                waited: self.carried.waited,
                held: self.held.unwrap_or_default(),
                outage: outage.unwrap_or_default(),
            };
            match choose(&disposition, &self.rules, history) {
                Action::Ack => return Some(Ending::Ack(outcome)),
                Action::Retry(delay) => return Some(Ending::Retry(delay)),
                Action::Return { after } => {
                    if self.wait(&disposition, after).await {
                        self.remember(0);
                    }
                    return Some(Ending::Release);
                }
                Action::Copy { after, delay } => {
                    let copied = if let Some(lasted) = outage {
                        self.copy_in_outage(after, delay, lasted).await
                    } else {
                        self.wait(&disposition, after).await;
                        let elapsed = self.runner.env().now() - start;
                        Some(self.copy(&disposition, delay, elapsed).await)
                    };
                    match copied {
                        None => return Some(Ending::Release),
                        Some(Ok(())) => return Some(Ending::Ack(outcome)),
                        Some(Err(again)) => refused = Some(again),
                    }
                }
                Action::Hold(time) => {
                    let is_over = !self.hold(&disposition, time).await
                        || (outage.is_some() && self.is_delivered_again());
                    return is_over.then_some(Ending::Release);
                }
                Action::DeadLetter => return Some(Ending::DeadLetter(cause(disposition, refused))),
            }
        }
    }

    /// Returns whether a copy of the message waits for a handler.
    async fn set_aside(&self, error: &HandlerError) -> bool {
        let Some(room) = &self.runner.unhandled else { return false };
        self.slot.into_iter().for_each(Slot::free);
        let carried = Carried { failures: self.info.failures, ..self.carried };
        room.admit(self.runner, (&*self.envelope, self.info), carried, error).await
    }

    /// Returns whether the time counts as a wait for another consumer.
    async fn wait(&mut self, disposition: &Disposition, time: Duration) -> bool {
        if time.is_zero() {
            return false;
        }
        let _resting = self.runner.counters.ledger.resting();
        sleep(time).await;
        if is_for_others(disposition) {
            self.carried.waited = self.carried.waited.saturating_add(time);
        }
        is_for_others(disposition)
    }

    /// `elapsed` is the time since the attempt.
    async fn copy(
        &self,
        disposition: &Disposition,
        delay: Duration,
        elapsed: Duration,
    ) -> Result<(), Refused> {
        // The queue counts the failures of a copy from zero.
        let mut carried = Carried { failures: self.info.failures, ..self.carried };
        match *disposition {
            Disposition::Retry(_) => carried.failures = carried.failures.saturating_add(1),
            Disposition::Postpone(time) => carried.early_by = Some(time.saturating_sub(elapsed)),
            // A time to live begins after a delay.
            Disposition::NotDue(_) => carried.expires = None,
            _ => carried.waited = carried.waited.saturating_add(delay),
        }
        let mut headers = carried.to_headers(&self.runner.clock);
        if carried.early_by.is_some_and(|rest| delay >= rest) {
            mark_delayed(&mut headers);
        }
        count_pass(disposition, self.envelope, &mut headers);
        // A message that circulates would get a new one in each round.
        let keeps_ttl = matches!(disposition, Disposition::Retry(_));
        self.runner.copies.store(self.envelope, self.info, headers, (delay, keeps_ttl)).await
    }

    /// Returns `None` if the message must be released instead, because the loop stops or the connection was lost.
    async fn copy_in_outage(
        &self,
        after: Duration,
        delay: Duration,
        lasted: Duration,
    ) -> Option<Result<(), Refused>> {
        self.halt.run_until_cancelled(sleep(after)).await?;
        if self.is_delivered_again() {
            return None;
        }
        // A copy that is given up may still arrive, so a broker that works gets the time to confirm it.
        let stopped = async {
            self.halt.cancelled().await;
            sleep(super::MAX_HOLD).await;
        };
        let postponed = Disposition::Postpone(outage_delay(lasted));
        tokio::select! {
            biased;
            copied = self.copy(&postponed, delay, Duration::ZERO) => Some(copied),
            () = stopped => None,
        }
    }

    /// Ordered subscriptions watch their connection themselves, and a temporary queue ends with it.
    fn is_delivered_again(&self) -> bool {
        let is_watched =
            !self.rules.is_ordered && !self.rules.is_temporary && self.stored.is_none();
        is_watched && self.runner.losses.exceed(self.losses)
    }

    /// Returns false if the message must be released instead, because the loop stops.
    async fn hold(&mut self, disposition: &Disposition, time: Duration) -> bool {
        let (runner, halt) = (self.runner, self.halt);
        let _resting = runner.counters.ledger.resting();
        let outcome = match disposition {
            Disposition::Release | Disposition::Parked => None,
            Disposition::Retry(_) => Some(Outcome::Retried),
            _ => Some(Outcome::Postponed),
        };
        if let Some(outcome) = outcome {
            // Each attempt counts as a delivery.
            runner.counters.add(Count::Received);
            runner.record(self.envelope, self.info, outcome);
        }
        if outcome != Some(Outcome::Retried) {
            let waiting = async {
                self.wait(disposition, time).await;
                runner.pause.opened().await;
            };
            return halt.run_until_cancelled(waiting).await.is_some();
        }
        self.info.first_failed.get_or_insert_with(|| runner.env().timestamp());
        add_failures(self.info, 1);
        self.held = Some(self.held.unwrap_or_default().saturating_add(time));
        if self.rules.requeue != Requeue::InProcess {
            self.info.redelivered = true;
            self.remember(1);
        }
        if self.rules.is_ordered {
            return halt.run_until_cancelled(sleep(time)).await.is_some();
        }
        // A stop waits for it, because the queue would forget the failures, or end with the process.
        sleep(time).await;
        true
    }

    fn remember(&mut self, more_failures: u32) {
        let failures = self.memo.unwrap_or_default().failures.saturating_add(more_failures);
        self.memo = Some(Memo { failures, waited: self.carried.waited });
        self.runner.memos.set(self.envelope, self.memo);
    }

    /// Returns for how long the queue has had such messages without a break.
    fn report_missing_handler(&self, error: &HandlerError) -> Duration {
        let (queue, wait) = (&self.info.queue, self.rules.handler_wait);
        let reason = format!(
            "this instance has {}; they become dead letters unless another one takes them within {wait:?}",
            brief(error.message().trim_start_matches("there is "))
        );
        let until = self.runner.env().deadline(2 * MAX_PASS_DELAY);
        let obstacle = Obstacle { queue: queue.to_string(), reason };
        self.runner.counters.obstacles.add_until(obstacle, until).unwrap_or_else(|| {
            tracing::warn!(%queue, error = %Escaped(error), ?wait, "message waits for an instance with a handler");
            Duration::ZERO
        })
    }
}

const fn is_for_others(disposition: &Disposition) -> bool {
    matches!(disposition, Disposition::Pass | Disposition::NoHandler(_))
}

/// Returns the error of a dead letter.
fn cause(disposition: Disposition, refused: Option<Refused>) -> HandlerError {
    if let Disposition::DeadLetter(error) | Disposition::NoHandler(error) = disposition {
        return error;
    }
    let why = refused.map(|it| it.error.to_string()).unwrap_or_default();
    HandlerError::transient(format!("the message cannot return to its queue for later: {why}"))
}
