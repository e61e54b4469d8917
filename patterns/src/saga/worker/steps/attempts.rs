//! Repeats the work of an effect until it succeeds, is cancelled or has no retry left.

use std::{pin::pin, time::Duration};

use postrider_core::{Error, ErrorKind, Escaped};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{FIRST_DELAY, MAX_DELAY, Retries, StepRunner};
use crate::{
    background::Backoff,
    codec::{AnyEncoding, FiniteJson},
    consumer::{WorkFailure, outage_delay},
    error::{EarlierRuns, ErrorClass, HandlerError, RpcError, codes, is_answer},
    idempotency::run_step,
    message::headers,
    rpc::{CallOptions, RpcClient},
    saga::{
        engine::{AttemptWait, Done, Policy, UndoSignal, Work},
        format::{Call, Effect, LEVELS_IN_JOURNAL, Outcome, storable},
        function::StepClosure,
        worker::step_commits::{Commits, run_function},
    },
    store::Aftermath,
};

/// How long a step with the default retries waits for servers that have left their queue, before its retries count. They
/// may be connected to a node that restarts.
const WAIT_FOR_SERVERS: Duration = Duration::from_secs(60);

const UNSAVED: &str = "Its step has saved nothing; if the undo needs the data of the step, let it call `commit_reply` first";

pub(super) struct Attempts {
    pub(crate) runner: StepRunner,
    pub(crate) saga: String,
    pub(crate) conversation_id: String,
    pub(crate) metadata: Option<Value>,
    pub(crate) policy: Policy,
    pub(crate) retries: Retries,
    pub(crate) cancellation: CancellationToken,
    pub(crate) commits: Option<Box<Commits>>,
}

pub(super) struct Failure {
    error: HandlerError,
    was_sent: bool,
}

impl Failure {
    const fn sent(error: HandlerError) -> Self {
        Self { error, was_sent: true }
    }
}

impl Attempts {
    pub(crate) async fn run(self, effect: Effect, mut work: Work) -> Done {
        let mut backoff = Backoff::new(self.policy.age.clamp(FIRST_DELAY, MAX_DELAY), MAX_DELAY);
        let (mut retries, mut was_sent, mut earlier) = (0, false, EarlierRuns::None);
        let started = self.runner.env.now();
        loop {
            let attempted = self.runner.env.now();
            let working = (!matches!(work, Work::Sleep(_))).then(|| self.runner.ledger.working());
            let result = self.attempt(effect, &mut work).await;
            self.record(effect, result.as_ref().err().map(|failure| &failure.error));
            drop(working);
            let failure = match result {
                Ok(value) => return Done::succeeded(effect, value),
                Err(failure) => failure,
            };
            was_sent |= failure.was_sent;
            let error = failure.error.after(earlier);
            if failure.was_sent {
                earlier = EarlierRuns::including(&error);
            }
            if self.policy.waits_for_servers
                && !failure.was_sent
                && self.runner.env.now() < started + WAIT_FOR_SERVERS
                && matches!(&work, Work::Call(call) if self.awaits_servers(&call.service))
                && self.wait(effect, FIRST_DELAY).await
            {
                continue;
            }
            if error.class() != ErrorClass::Rejected && !self.cancellation.is_cancelled() {
                let (code, why) = (error.code(), error.message());
                let failure = format_args!("{code}: a step of saga '{}' failed: {why}", self.saga);
                self.runner.last_failure.set(self.runner.env.timestamp(), failure);
            }
            if error.is_outage() && !self.cancellation.is_cancelled() {
                let took = self.runner.env.now() - attempted;
                let lasted = self.runner.obstacles.report_outage(&error, took);
                // The saga stays in memory, because its store may be the one that has failed.
                if self.rest(effect, AttemptWait::Outage, outage_delay(lasted)).await {
                    continue;
                }
            }
            let delay = backoff.next_delay().max(error.retry_after().unwrap_or_default());
            let is_last = retries >= self.policy.max_retries || !error.class().is_retryable();
            retries = retries.saturating_add(1);
            // The journal has the only failure of a step before the pivot.
            let is_in_journal = is_last
                && retries == 1
                && !self.is_endless()
                && (!self.policy.may_hold || is_answer(&error))
                && matches!(effect, Effect::Execute(_));
            if !is_in_journal && !self.cancellation.is_cancelled() {
                self.retries.send_modify(|state| state.failures.push((effect, error.clone())));
            }
            if !is_last && !self.cancellation.is_cancelled() {
                tracing::warn!(
                    saga = self.saga, ?effect, retries, error = %Escaped(&error),
                    "saga step failed; retrying"
                );
            }
            if is_last || !self.wait(effect, delay).await {
                // The function decides what this failure means.
                self.record(effect, None);
                let was_cancelled = self.cancellation.is_cancelled();
                let closure = match work {
                    Work::Run(closure) => Some(closure),
                    _ => None,
                };
                return Done { effect, outcome: Err(error), was_sent, was_cancelled, closure };
            }
        }
    }

    fn record(&self, effect: Effect, error: Option<&HandlerError>) {
        self.runner.ledger.record(|| {
            let failure = error.map(|error| WorkFailure {
                id: Some(self.saga.clone()),
                ..WorkFailure::new("sagas", error.clone(), true)
            });
            (format!("step\0{}\0{effect:?}", self.saga), failure)
        });
    }

    /// The error can be retried, because another instance may have a broker with calls.
    pub(super) fn client(&self) -> Result<&RpcClient, Failure> {
        self.runner.channels.client().map_err(|missing| Failure {
            error: HandlerError::transient(missing.message().to_owned()),
            was_sent: false,
        })
    }

    fn awaits_servers(&self, service: &str) -> bool {
        self.runner.channels.client().is_ok_and(|client| client.awaits_servers(service))
    }

    const fn is_endless(&self) -> bool {
        self.policy.max_retries == u32::MAX
    }

    /// Waits for the next attempt. Returns false after a cancellation.
    async fn wait(&self, effect: Effect, delay: Duration) -> bool {
        let wait = match self.is_endless() {
            true => AttemptWait::EndlessRetry { at: self.runner.env.timestamp_after(delay) },
            false => AttemptWait::Retry,
        };
        self.rest(effect, wait, delay).await
    }

    /// Also waits while the saga holds retries back. Returns false after a cancellation.
    async fn rest(&self, effect: Effect, wait: AttemptWait, delay: Duration) -> bool {
        self.retries.send_modify(|state| _ = state.waits.insert(effect, wait));
        let resting = async {
            let _resting = self.runner.ledger.resting();
            sleep(delay).await;
            let _open =
                self.retries.subscribe().wait_for(|state| !state.are_held_back).await.is_ok();
        };
        let has_waited = Box::pin(self.cancellation.run_until_cancelled(resting)).await.is_some();
        self.retries.send_modify(|state| _ = state.waits.remove(&effect));
        has_waited
    }

    async fn attempt(&self, effect: Effect, work: &mut Work) -> Result<Value, Failure> {
        let kept = |result| storable(result, LEVELS_IN_JOURNAL).map_err(Failure::sent);
        match work {
            Work::Signal(call, step) => {
                let sending = self.runner.sagas.send_step_signal(
                    call,
                    &self.policy.key,
                    step.as_ref(),
                    &self.conversation_id,
                );
                signalled(Box::pin(sending).await)
            }
            Work::UndoSignal(signal) => {
                let UndoSignal { undo, step, first, is_open } = &**signal;
                if *is_open && !self.withdraw_signal(first).await? {
                    return Ok(Value::Null);
                }
                signalled(
                    Box::pin(self.runner.sagas.undo_step_signal(
                        undo,
                        &self.policy.key,
                        first,
                        step,
                    ))
                    .await,
                )
            }
            Work::Call(call) => {
                let (reply, repeats) =
                    EarlierRuns::noted_in(self.call(call, Aftermath::Done)).await;
                let FiniteJson(reply) =
                    reply.map_err(|it| Failure { error: it.error.after(repeats), ..it })?;
                kept(reply)
            }
            Work::Run(work) => {
                let running = self.run_closure(effect, work);
                let (result, _) = run_step(&self.policy.key, &self.runner.env, running).await;
                result.map_err(Failure::sent).and_then(kept)
            }
            Work::LocalUndo(undo, step) => {
                let aftermath = Box::pin(self.aftermath(step.as_deref())).await?;
                undone(aftermath, Box::pin(self.run_undo(effect, undo, aftermath))).await
            }
            Work::Sleep(until) => {
                self.cancellation.run_until_cancelled(self.runner.sleep_until(*until)).await;
                Ok(Value::Null)
            }
            Work::Undo(undo, step) => {
                let aftermath = Box::pin(self.aftermath(step.as_deref())).await?;
                match undone(aftermath, Box::pin(self.call(undo, aftermath))).await {
                    // The erasure has taken back what the step did.
                    Err(failure)
                        if undo.undone_entity.is_some()
                            && failure.error.code() == codes::ERASED =>
                    {
                        Ok(Value::Null)
                    }
                    ended => ended,
                }
            }
            Work::Done(value) => Ok(value.clone()),
            Work::Nothing => Ok(Value::Null),
        }
    }

    async fn run_undo(
        &self,
        effect: Effect,
        undo: &mut StepClosure,
        aftermath: Aftermath,
    ) -> Result<Value, Failure> {
        aftermath.undo(self.run_closure(effect, undo)).await.map_err(Failure::sent)
    }

    async fn run_closure(&self, effect: Effect, closure: &mut StepClosure) -> Outcome {
        // The closure is not `Sync`, so it must stay borrowed mutably.
        let mut function = move || (closure as &mut StepClosure)(self.policy.key.clone());
        match &self.commits {
            Some(commits) => {
                Box::pin(commits.attempt(
                    effect,
                    function,
                    self.policy.timeout,
                    &self.runner.reaches,
                ))
                .await
            }
            None => run_function(function(), self.policy.timeout).await,
        }
    }

    /// The entity type keeps a command, and its withdrawal, from the handler of another type of entity.
    pub(super) fn options(&self, call: &Call) -> CallOptions {
        let mut options = CallOptions::default().idempotent(true).with_timeout(self.policy.timeout);
        if let Some(entity_type) = &call.entity_type {
            options.headers.set(headers::ENTITY_TYPE, entity_type.to_string());
        }
        options
    }

    /// `undone` is what the step of an undo has left.
    async fn call<R: DeserializeOwned>(
        &self,
        call: &Call,
        undone: Aftermath,
    ) -> Result<R, Failure> {
        self.client()?;
        let mut options = (self.options(call).with_idempotency_key(self.policy.key.clone()))
            .with_version(call.version.unwrap_or(1))
            .with_header(headers::SAGA_ID, self.saga.clone())
            .with_header(headers::CONVERSATION_ID, self.conversation_id.clone());
        if let Some(entity_type) = &call.undone_entity {
            options.headers.set(headers::UNDONE_ENTITY, entity_type.to_string());
        }
        if let Some(undone) = undone.header() {
            options.headers.set(headers::UNDONE_STEP, undone);
        }
        // Pinned, because this large future would be stored twice and copied.
        let sending = pin!(self.runner.send(call, self.metadata.as_ref(), options));
        let reply = self.cancellation.run_until_cancelled(sending).await;
        reply
            .unwrap_or(Err(RpcError::Cancelled))
            .map(|AnyEncoding(reply)| reply)
            .map_err(Failure::from)
    }
}

/// Runs an undo, unless its step has left nothing.
async fn undone(
    aftermath: Aftermath,
    undo: impl Future<Output = Result<Value, Failure>>,
) -> Result<Value, Failure> {
    match aftermath {
        Aftermath::Nothing => Ok(Value::Null),
        Aftermath::Unsaved => {
            undo.await.or_else(|Failure { error, was_sent }| match error.code() {
                codes::NOTHING_TO_UNDO => Ok(Value::Null),
                _ if error.is_outage() || !was_sent => Err(Failure { error, was_sent }),
                _ => Err(Failure::sent(error.advised(UNSAVED))),
            })
        }
        Aftermath::Unknown | Aftermath::Done => undo.await,
    }
}

fn signalled(sent: Result<(), Error>) -> Result<Value, Failure> {
    match sent {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let code = HandlerError::from(error.clone()).code().to_owned();
            let error = HandlerError::rejected(code, error.to_string());
            Err(Failure { error, was_sent: true })
        }
        sent => Ok(sent.map(|()| Value::Null)?),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error: error.into(), was_sent: true }
    }
}

impl From<RpcError> for Failure {
    fn from(error: RpcError) -> Self {
        let was_sent = !matches!(
            error,
            RpcError::Unavailable { sent: false, .. }
                | RpcError::Throttled { .. }
                | RpcError::TooLarge { .. }
                | RpcError::Transport(_)
        );
        let error = match error {
            // Without the prefixes that `RpcError` adds to the text of the service.
            RpcError::Rejected { code, message, .. } => HandlerError::rejected(code, message),
            RpcError::Failed { class, code, message, retry_after } => {
                let error = HandlerError::of_reply(class, code, message);
                match retry_after {
                    Some(time) => error.with_retry_after(time),
                    None => error,
                }
            }
            RpcError::Codec(_) => HandlerError::from(error).with_code(codes::UNDECODABLE),
            _ => HandlerError::from(error),
        };
        Self { error, was_sent }
    }
}
