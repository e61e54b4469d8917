//! One attempt of a task: it is admitted, runs, and its end is reported.

use std::{pin::pin, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{DeliveryInfo, Env, Envelope, Escaped, HeaderValue, Message};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    cancellation::CancelledTasks,
    chain::{self, Link},
    expiry::Expiry,
    handler::{EncodedResult, Handler, HandlerOptions, Params, Registered},
    held_keys::{HeldKey, HeldKeys},
    limit::Permit,
    listeners::Listeners,
    queue_watch::QueueWatch,
    report::{Skipped, TaskEvent},
    reporter::{Reporter, Reports},
    stored::{Begun, Recorder, Run, Turns, step_task},
    unique::{self, Age, CancellationMark, Refusal, key_of},
    wire::{self, Head},
};
use crate::{
    codec::{Body, Codec, Limits, decoder_advice},
    consumer::{
        Context, Counters, Disposition, HandlerRunner, MAX_HOLD, MiddlewareStack, Received,
        catch_panic, check_entity_type,
    },
    decoder::{Decoding, Foreign},
    error::{HandlerError, codes},
    idempotency::{ClaimGuard, IdempotencyStore, LEASE, Reaches, StepHandler, run_step},
    message::{derived_id, headers},
    middleware::complete_key,
    store::{Aftermath, LEASE_RECOVERY},
    version::{Accepts, HandlerTable, Labelled},
};

pub(super) struct TaskProcessor {
    /// Without the prefix.
    pub(super) queue: String,
    pub(super) handlers: HandlerTable<Registered>,
    pub(super) decoding: Decoding,
    pub(super) shares_queue: bool,
    pub(super) expiry: Expiry,
    pub(super) limits: Limits,
    pub(super) middleware: MiddlewareStack,
    pub(super) handler_runner: HandlerRunner,
    pub(super) env: Env,
    /// For the times that a submitter has written; it has the clock of the store, too.
    pub(super) clock: Env,
    pub(super) counters: Arc<Counters>,
    pub(super) reports: Arc<Reports>,
    pub(super) cancelled_tasks: Arc<CancelledTasks>,
    pub(super) recorder: Option<Recorder>,
    /// Set with a recorder and several handlers. A single handler keeps the order of all that its tasks do.
    pub(super) turns: Option<Turns>,
    pub(super) idempotency_store: Arc<dyn IdempotencyStore>,
    pub(super) held_keys: HeldKeys,
    pub(super) reaches: Reaches,
    pub(super) queue_watch: QueueWatch,

    pub(super) _listening: DropGuard,
}

/// A task that may run now.
struct Admitted<'a> {
    /// As a decoder has read it, if there is one.
    envelope: Option<Arc<Envelope>>,
    handler: &'a Handler,
    /// Set for the step of a saga.
    step: Option<StepHandler>,
    params: Params,
    listeners: Listeners<'a>,
    /// Its unique key.
    claim: Option<ClaimGuard<'a>>,
    held: Option<Box<HeldKey<'a>>>,
}

/// Why a task that is not stored does not start.
enum Denial {
    Skip(Skipped),
    Settle(Disposition),
    /// The store of keys is unavailable, or the task has expired in the wait for it.
    Unavailable,
}

impl TaskProcessor {
    /// `permit` is set if the task has a limit.
    pub(super) async fn attempt(
        &self,
        received: &Received<'_>,
        permit: Option<Permit>,
    ) -> Disposition {
        let mut turn = None;
        if let Some(turns) = &self.turns {
            turn = turns.enter(received, Recorder::is_stored(&received.envelope.message)).await;
            if turn.is_none() {
                return Disposition::Release;
            }
        }
        let Admitted { envelope, handler, step, params, listeners, mut claim, held: _held } =
            match self.admit(received).await {
                Ok(task) => task,
                Err(disposition) => return self.not_started(received, disposition),
            };
        let envelope = envelope.as_ref().unwrap_or(received.envelope);
        let (running_task, mut result) = (self.cancelled_tasks.enter(), None);
        let context = |cancelled: &CancellationToken| {
            let (envelope, info) = (Arc::clone(envelope), received.info.clone());
            listeners.running(Context::new(envelope, info, self.env.clone(), cancelled))
        };
        let options = HandlerOptions { params, is_tracked: listeners.want_result(), permit };
        let (result_slot, listening, task) = (&mut result, &listeners, &running_task);
        let may_run = match &mut turn {
            Some(turn) => turn.start().await,
            None => true,
        };
        let succeeded = || turn.iter_mut().for_each(|turn| turn.end(received));
        let handle = move |context: Context| {
            task.start(&context);
            async move {
                let own = context.clone();
                let handling = catch_panic(async move {
                    let undone = own
                        .message()
                        .headers
                        .get(headers::UNDONE_STEP)
                        .and_then(HeaderValue::as_text);
                    if let Some(aftermath) = undone.map(Aftermath::of_header) {
                        let handling = chain::within(envelope, handler(options, own));
                        return Box::pin(aftermath.undo(handling)).await;
                    }
                    match own.message_id().zip(step) {
                        // Boxed, because this future is part of that of each delivery.
                        Some((id, step)) => {
                            Box::pin(async {
                                let handling =
                                    chain::within(envelope, handler(options, own.clone()));
                                let (outcome, has_prepared_result) =
                                    run_step(id, own.env(), handling).await;
                                self.reaches
                                    .learn(step, has_prepared_result, outcome.is_ok())
                                    .await;
                                outcome
                            })
                            .await
                        }
                        None => chain::within(envelope, handler(options, own)).await,
                    }
                });
                *result_slot = listening.saving(context, pin!(handling), succeeded).await?;
                Ok(())
            }
        };
        let disposition = if may_run {
            // Pinned, because each future that took it would have room for a copy.
            let running =
                pin!(self.handler_runner.run(received, &self.middleware, context, handle));
            match &mut claim {
                Some(claim) => {
                    let mark = self.cancellation_mark(&envelope.message, received.info);
                    let is_cancelled = || running_task.is_cancelled();
                    Box::pin(async move { mark.keep(is_cancelled, claim.run(running)).await }).await
                }
                None => running.await,
            }
        } else {
            listeners.stored.iter().for_each(Run::withdraw);
            Disposition::Release
        };
        match listeners.ended(disposition, || running_task.is_cancelled()).await {
            Ok(()) => {
                self.complete(&envelope.message, received.info, &listeners, claim, result).await
            }
            Err(disposition) => disposition,
        }
    }

    /// Notes a task that returns to its queue after a delay, although its record has not changed.
    pub(super) fn not_started(&self, received: &Received<'_>, how: Disposition) -> Disposition {
        if let (
            Some(recorder),
            Disposition::Pass | Disposition::NoHandler(_) | Disposition::Postpone(_),
        ) = (&self.recorder, &how)
        {
            recorder.pass(&received.envelope.message, self.env.now());
        }
        how
    }

    /// Returns how to settle a task that must not run.
    async fn admit(&self, received: &Received<'_>) -> Result<Admitted<'_>, Disposition> {
        let (info, dead) = (received.info, Disposition::DeadLetter);
        let foreign = self.decoding.read(received.envelope, self.limits).map_err(dead)?;
        let message = &foreign.as_ref().map_or(received.envelope, |it| &it.envelope).message;
        let Head { codec, version, task_type, submitted } =
            self.head(message, foreign.as_ref()).map_err(dead)?;
        let name = task_type.as_deref().unwrap_or_default();
        self.check_type(name, message, received)?;
        let decoded = match &foreign {
            Some(foreign) => Some(self.params_when_due(foreign).await?),
            None => None,
        };
        let params = Params { codec, version, decoded, limits: self.limits };
        let (accepts, handler) =
            self.handler(Labelled { name, version, data: params.data(message) })?;
        // Before its record is read, which may be in the store of the other service.
        check_entity_type(message, name, accepts.entity_type).map_err(Disposition::NoHandler)?;
        let first_name = accepts.first_name();
        let is_step = message.message_id.as_deref().is_some_and(step_task::is_step);
        let step = is_step.then(|| {
            StepHandler::new(accepts.reach, ["task", &self.queue, first_name], accepts.version)
        });
        let reporter = self.reporter(message, foreign.as_ref(), info, codec);
        let mut listeners = Listeners { reporter, stored: None, counters: &self.counters };
        let key = key_of(message).map(|key| self.key_within_type(first_name, key));
        let claim = match self.recorder_of(message, name)? {
            Some(recorder) => {
                let wait = self.middleware.store_wait();
                let beginning = recorder.begin(
                    message,
                    info,
                    (codec, submitted, first_name, step),
                    received,
                    wait,
                );
                // Boxed, because this future is part of that of each delivery.
                match Box::pin(beginning).await {
                    Begun::Run(run) => listeners.stored = Some(run),
                    Begun::Skip(why) => return Err(listeners.skipped(why).await),
                    Begun::Settle(disposition) => return Err(disposition),
                }
                None
            }
            None => match self.claim(message, key.as_deref(), received, submitted).await {
                Ok(claim) => claim,
                Err(Denial::Skip(why)) => return Err(listeners.skipped(why).await),
                Err(Denial::Settle(disposition)) => return Err(disposition),
                Err(Denial::Unavailable) if self.is_expired(received) => {
                    return Err(Disposition::DeadLetter(HandlerError::expired()));
                }
                Err(Denial::Unavailable) => return Err(Disposition::Release),
            },
        };
        let held = claim.as_ref().and_then(|_| {
            let id = message.message_id.as_deref()?;
            Some(Box::new(self.held_keys.hold(key.as_deref()?, id, Link::of(message))))
        });
        let envelope = foreign.map(|it| it.envelope);
        Ok(Admitted { envelope, handler, step, params, listeners, claim, held })
    }

    pub(super) fn head<'a>(
        &self,
        message: &'a Message,
        foreign: Option<&Foreign>,
    ) -> Result<Head<'a>, HandlerError> {
        let Some(foreign) = foreign else {
            let has_handler = |name: &str| self.handlers.contains(name);
            let head = wire::decode_head(message, self.limits, has_handler);
            return head.map_err(|error| HandlerError::undecodable(&error));
        };
        let task_type = Some(foreign.message_type.clone().into());
        Ok(Head {
            codec: foreign.codec(),
            version: foreign.version.unwrap_or(1),
            task_type,
            submitted: message.timestamp,
        })
    }

    pub(super) fn is_expired(&self, received: &Received<'_>) -> bool {
        received.expires.is_some_and(|expires| self.env.now() >= expires)
    }

    fn check_type(
        &self,
        name: &str,
        message: &Message,
        received: &Received<'_>,
    ) -> Result<(), Disposition> {
        match self.handlers.contains(name) {
            false if self.shares_queue => Err(Disposition::Pass),
            _ if self.is_expired(received) => Err(Disposition::DeadLetter(HandlerError::expired())),
            true => Ok(()),
            false => Err(unknown_type(name, &decoder_advice(message, self.limits))),
        }
    }

    fn handler(&self, task: Labelled<'_>) -> Result<(&Accepts, &Handler), Disposition> {
        match self.handlers.select(task, &self.counters.tolerance) {
            Ok(Some((accepts, registered))) => Ok((accepts, &registered.handler)),
            Ok(None) => Err(unknown_type(task.name, "")),
            Err(error) => Err(Disposition::NoHandler(HandlerError::undecodable(&error))),
        }
    }

    /// Returns the parameters of a decoded task that can start, or otherwise how to settle it.
    async fn params_when_due(&self, foreign: &Foreign) -> Result<Body, Disposition> {
        let now = self.env.timestamp();
        let start = foreign.not_before.map_or(now, |time| time.max(now));
        let params = foreign.data_at(start).map_err(Disposition::DeadLetter)?;
        let wait = (start - now).to_std().unwrap_or_default();
        if wait > MAX_HOLD {
            return Err(Disposition::NotDue(wait));
        }
        if !wait.is_zero() {
            sleep(wait).await;
        }
        Ok(params)
    }

    fn reporter(
        &self,
        message: &Message,
        foreign: Option<&Foreign>,
        info: &DeliveryInfo,
        codec: Codec,
    ) -> Option<Reporter> {
        let (message, queue) = match foreign {
            Some(foreign) => (&foreign.envelope.message, foreign.report_queue.as_deref()),
            None => (message, message.reply_to.as_deref()),
        };
        let is_recorded =
            |queue: &&str| self.recorder.iter().any(|it| it.replaces_reports_to(queue));
        let queue = queue.filter(|queue| !is_recorded(queue));
        self.reports.reporter(message.message_id.as_deref(), queue, info, codec)
    }

    /// Returns `None` for a task that is not stored. Only its record says whether a stored one was cancelled, changed or done.
    fn recorder_of(&self, message: &Message, name: &str) -> Result<Option<&Recorder>, Disposition> {
        match &self.recorder {
            _ if !Recorder::is_stored(message) => Ok(None),
            Some(recorder) => Ok(Some(recorder)),
            None if self.shares_queue => Err(Disposition::Pass),
            None => {
                let why = format!(
                    "no store for stored tasks of type '{name}' (use Postrider::connect_with_store, or Worker::store)"
                );
                Err(Disposition::NoHandler(
                    HandlerError::unsupported(why).with_code(codes::UNKNOWN_TASK),
                ))
            }
        }
    }

    /// Keeps apart the keys of the types in a queue. The queue already names its own type.
    fn key_within_type(&self, first_name: &str, key: &str) -> String {
        match first_name == self.queue {
            true => key.to_owned(),
            false => derived_id([first_name, key].map(str::as_bytes)).simple().to_string(),
        }
    }

    /// Claims the unique key of a task that is not stored.
    async fn claim(
        &self,
        message: &Message,
        key: Option<&str>,
        received: &Received<'_>,
        submitted: Option<DateTime<Utc>>,
    ) -> Result<Option<ClaimGuard<'_>>, Denial> {
        let Some(id) = message.message_id.as_deref() else { return Ok(None) };
        let unless_cancelled = |claim| match self.cancelled_tasks.contains(id) {
            true => Err(Denial::Skip(Skipped::Cancelled)),
            false => Ok(claim),
        };
        unless_cancelled(None)?;
        let Some(key) = key else { return Ok(None) };
        let Received { info, expires, .. } = *received;
        let (age, link) = (self.age(received, submitted), Link::of(message));
        let (store, wait) = (&*self.idempotency_store, self.middleware.store_wait());
        let claiming = unique::claim(store, &info.queue, key, (id, &link), age, wait);
        let claiming = Box::pin(claiming);
        let claimed = match expires {
            // With the key, an expired task would have its duplicates skipped.
            Some(time) => timeout_at(time, claiming).await.map_err(|_| Denial::Unavailable)?,
            None => claiming.await,
        };
        match claimed {
            // Again, because the claim may have waited for the store.
            Ok(claim) => unless_cancelled(Some(claim)),
            Err(Refusal::Unavailable) => Err(Denial::Unavailable),
            Err(Refusal::Failed(error)) => {
                Err(Denial::Settle(self.handler_runner.judge(received, Err(error), 0)))
            }
            Err(Refusal::Completed(report)) => Err(Denial::Skip(Skipped::Done(Ok(report)))),
            // A task without a time would never be older than the lease.
            Err(Refusal::Leased) if submitted.is_some() => {
                let mark = self.cancellation_mark(message, info);
                // The lease may belong to this task's successor. The store shows that only after its end, so wait.
                let may_be_relative = link.is_successor() || info.attempt > 1;
                let twin = self.has_live_twin((key, &link), age, mark);
                Err(if !may_be_relative && Box::pin(twin).await {
                    Denial::Skip(Skipped::Duplicate)
                } else {
                    Denial::Settle(unique::wait_for_twin(message, age.claimed))
                })
            }
            Err(Refusal::Duplicate | Refusal::Leased) => Err(Denial::Skip(Skipped::Duplicate)),
        }
    }

    fn age(&self, received: &Received<'_>, submitted: Option<DateTime<Utc>>) -> Age {
        let claimed = submitted.and_then(|time| (self.clock.timestamp() - time).to_std().ok());
        let claimed = claimed.unwrap_or_default();
        let Some((arrival, delay)) = received.direct_arrival else {
            return Age { claimed, without_backlog: None };
        };
        let if_ready_at = |time: Instant| (self.env.now() - time).saturating_add(delay);
        let empty = self.queue_watch.backlog_end().filter(|end| *end < arrival);
        Age {
            claimed: empty.map_or(claimed, |time| claimed.min(if_ready_at(time))),
            without_backlog: Some(if_ready_at(arrival)),
        }
    }

    fn cancellation_mark(&self, message: &Message, info: &DeliveryInfo) -> CancellationMark<'_> {
        let (key, id) = (key_of(message), message.message_id.as_deref());
        let store = &*self.idempotency_store;
        CancellationMark::new(store, &info.queue, key.unwrap_or_default(), id.unwrap_or_default())
    }

    /// Whether the task that has the lease of `key` is known to have run, uncancelled, after the submission of a task of
    /// this `age`.
    async fn has_live_twin(
        &self,
        (key, link): (&str, &Link),
        age: Age,
        mark: CancellationMark<'_>,
    ) -> bool {
        if let Some((twin, its_link)) = self.held_keys.holder(key) {
            return !self.cancelled_tasks.contains(&twin) && !its_link.is_relative(link);
        }
        // A lease from before the submission would have ended, unless a stall of the store has prolonged it.
        let store = self.idempotency_store.backing_store();
        let stall = store.map_or(Duration::ZERO, |it| it.stalled_for(LEASE_RECOVERY));
        age.claimed > LEASE + stall && !mark.may_be_set().await
    }

    async fn complete(
        &self,
        message: &Message,
        info: &DeliveryInfo,
        listeners: &Listeners<'_>,
        mut claim: Option<ClaimGuard<'_>>,
        result: EncodedResult,
    ) -> Disposition {
        let report = listeners.final_report(result);
        // Before the report, because the submitter may then submit another task with the key.
        if let Some(claim) = &mut claim {
            let body = report.as_ref().and_then(|report| report.as_ref().ok().cloned());
            let id = message.message_id.as_deref();
            let is_queue_empty = Box::pin(self.queue_watch.note_success(&info.queue)).await;
            let completion =
                Some(unique::completion(&Link::of(message), id.zip(body), is_queue_empty));
            let completing =
                Box::pin(complete_key(claim, completion, self.middleware.store_wait()));
            if let Err(error) = completing.await {
                tracing::warn!(
                    error = %Escaped(&error),
                    "unique key not stored; duplicates may be handled"
                );
            }
        }
        let disposition = listeners.done(report).await;
        if matches!(disposition, Disposition::Release) {
            claim.into_iter().for_each(ClaimGuard::forget);
        }
        disposition
    }

    pub(super) async fn report_dead_letter(
        &self,
        envelope: &Arc<Envelope>,
        info: &DeliveryInfo,
        error: &HandlerError,
    ) {
        let message = &envelope.message;
        if let Some(recorder) = self.recorder.as_ref().filter(|_| Recorder::is_stored(message)) {
            recorder.fail(message, error, self.middleware.store_wait()).await;
        }
        // The sender of a message that the decoder cannot read may not understand a report.
        let Ok(foreign) = self.decoding.read(envelope, self.limits) else { return };
        let codec = match &foreign {
            Some(foreign) => foreign.codec(),
            None => {
                Codec::find(message.content_type.as_deref(), &message.body).unwrap_or(Codec::Json)
            }
        };
        if let Some(reporter) = self.reporter(message, foreign.as_ref(), info, codec) {
            // The task is dead-lettered in any case.
            let _outcome = reporter.report_end(TaskEvent::Failed(error)).await;
        }
    }
}

fn unknown_type(name: &str, advice: &str) -> Disposition {
    let why = format!("no handler for tasks of type '{name}'{advice}");
    let error = HandlerError::unsupported(why).with_code(codes::UNKNOWN_TASK);
    // No release has a handler for a task without a type.
    if name.is_empty() { Disposition::DeadLetter(error) } else { Disposition::NoHandler(error) }
}
