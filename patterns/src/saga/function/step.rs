use std::{
    any::Any,
    fmt, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    definition::{StepClosure, UndoClosure, step_closure},
    handle::Saga,
    state::{Accepts, NewStep, Turn},
    stuck::StuckReason,
};
use crate::{
    codec::from_json_value,
    error::{ErrorClass, HandlerError, codes},
    rpc::{Request, SentTo},
    saga::format::{
        Action, Call, Cause, CommandParams, Encoded, InputFingerprint, Method, Outcome, Payload,
        StepId, StepRequest,
    },
    store::Reach,
};

/// A repeated call must find its idempotency key, which services keep for a week.
pub(crate) const MAX_HOLD_TIME: Duration = Duration::from_secs(6 * 24 * 60 * 60);

/// Converts the result of a step. `None`: the function cannot continue with an error.
type Decoder<T> = fn(&mut Outcome) -> Option<T>;

/// A step of a saga. It starts when it is first polled.
///
/// The builder methods have no effect after that. A step that is dropped while it is running is undone.
///
/// An error of the class [`Rejected`](crate::ErrorClass::Rejected) states that this run of the step has done nothing. After any other error,
/// or after an earlier run, the step is undone as far as it may have had an effect. The function can handle the error and continue.
#[must_use = "a step does nothing until it is awaited"]
pub struct Step<'a, T> {
    saga: &'a Saga,
    /// `None` after the step has started. An error is returned instead of starting the step.
    request: Option<Result<StepRequest, HandlerError>>,
    pub(crate) parts: NewStep,
    /// Describes the call or undo, if it has infinity or NaN.
    lossy: Option<String>,
    /// `Some` while the step is running.
    slot: Option<usize>,
    /// Its number, after it has finished.
    pub(super) finished_as: Option<StepId>,
    decode: Decoder<T>,
}

impl<'a, T> Step<'a, T> {
    pub(crate) fn new(
        saga: &'a Saga,
        action: Result<Action, HandlerError>,
        decode: Decoder<T>,
    ) -> Self {
        let request = Some(action.map(StepRequest::new));
        let parts = saga.shared.new_step();
        Self { saga, request, parts, lossy: None, slot: None, finished_as: None, decode }
    }

    pub(crate) fn call(
        saga: &'a Saga,
        call: Result<Encoded<Call>, HandlerError>,
        params: &impl Serialize,
        decode: Decoder<T>,
    ) -> Self {
        let lossy = call.as_ref().ok().and_then(describe_lossy);
        let shape = call.as_ref().map(|call| saga.shared.shape(params, &call.value.params));
        let shape = shape.unwrap_or_default();
        let mut step = Self::new(saga, call.map(|call| Action::Call(call.value)), decode);
        (step.parts.shape, step.lossy) = (shape, lossy);
        step
    }

    /// Creates a step that sends `value`, which `payload` has encoded.
    pub(crate) fn send(
        saga: &'a Saga,
        action: fn(Payload) -> Action,
        payload: Result<Encoded<Payload>, HandlerError>,
        value: &impl Serialize,
        decode: Decoder<T>,
    ) -> Self {
        let is_lossy = payload.as_ref().is_ok_and(|it| it.is_lossy);
        let shape = payload.as_ref().map(|it| saga.shared.shape(value, &it.value.data));
        let shape = shape.unwrap_or_default();
        let route = payload.as_ref().map(|it| it.value.route.clone()).unwrap_or_default();
        let action = payload.map(|it| action(it.value));
        let lossy =
            action.as_ref().ok().filter(|_| is_lossy).map(|it| format!("the step {}", it.name()));
        let mut step = Self::new(saga, action, decode);
        step.parts.route = route;
        (step.parts.shape, step.lossy) = (shape, lossy);
        step
    }

    pub(super) fn with_closure(mut self, closure: StepClosure) -> Self {
        self.parts.closure = Some(closure);
        self
    }

    pub(super) fn accepting(mut self, accepts: Accepts) -> Self {
        self.parts.accepts = Some(accepts);
        self
    }

    pub(super) fn with_decoder<U>(mut self, decode: Decoder<U>) -> Step<'a, U> {
        let (request, parts, lossy) =
            (self.request.take(), mem::take(&mut self.parts), self.lossy.take());
        Step { saga: self.saga, request, parts, lossy, slot: None, finished_as: None, decode }
    }

    /// For the crate `postrider`.
    #[doc(hidden)]
    #[must_use]
    pub fn extension(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.saga.extension()
    }

    /// For the crate `postrider`: states how the closure saves. With [`Reach::Outside`], it cannot [commit](crate::saga::StepCommit) its result.
    #[doc(hidden)]
    pub fn committing(mut self, reach: Reach) -> Self {
        self.parts.reach = Some(reach).filter(|it| *it != Reach::Outside);
        self
    }

    /// For the crate `postrider`.
    #[doc(hidden)]
    pub fn with_input(self, input: InputFingerprint) -> Self {
        self.with(|request| request.input = Some(input))
    }

    /// As [`committing`](Self::committing), for the closure of the undo.
    #[doc(hidden)]
    pub fn committing_undo(mut self, reach: Reach) -> Self {
        self.parts.undo_reach = Some(reach).filter(|it| *it != Reach::Outside);
        self
    }

    /// Only starts the [child](Saga::child) or [task](Saga::task), and returns its ID. The saga does not wait for it, and
    /// neither a cancellation nor a failure of the saga reaches it.
    ///
    /// On any other kind of step, the saga is stuck.
    pub fn detached(self) -> Step<'a, String> {
        let is_possible = matches!(
            &self.request,
            Some(Ok(StepRequest { action: Action::Child(_) | Action::Task(_), .. }) | Err(_))
        );
        let step = self.unless(!is_possible, "only a child or a task can be detached");
        step.with(|request| request.is_detached = true).with_decoder(decode_required)
    }

    /// Makes the step return an error instead of starting.
    pub(super) fn failing(mut self, error: HandlerError) -> Self {
        if self.request.is_some() {
            self.request = Some(Err(error));
        }
        self
    }

    pub(super) fn unless(self, is_wrong: bool, why: &'static str) -> Self {
        if is_wrong { self.failing(HandlerError::unsupported(why)) } else { self }
    }

    pub(crate) fn action(&self) -> Option<&Action> {
        Some(&self.request.as_ref()?.as_ref().ok()?.action)
    }

    /// Whether the saga makes no attempts of its own for this step.
    fn has_no_attempts(&self) -> bool {
        matches!(
            self.action(),
            Some(Action::Child(_) | Action::Task(_) | Action::Publish(_) | Action::Event { .. })
        )
    }

    /// Distinguishes the step from equal ones. Without keys, a replay matches equal steps by their order.
    ///
    /// Give a key to a [closure](Saga::run) in a loop or a join, such as the ID of its input. A replay compares the key of a
    /// local step in place of its input.
    pub fn key(self, key: impl fmt::Display) -> Self {
        self.with(|request| (request.key, request.input) = (Some(key.to_string()), None))
    }

    /// Sets the timeout of each attempt, at most a day for a call. Default: 5 minutes. A signal, child, task or event has no
    /// timeout: race it with [`Saga::sleep`] in `select!`.
    ///
    /// It also limits the undo. Once a local undo has made the saga stuck, its attempts get at least 5 minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        let (is_signal, waits) =
            (matches!(self.action(), Some(Action::Signal(_))), self.has_no_attempts());
        self.unless(is_signal, "a signal has no timeout; race it with `saga.sleep` in `select!`")
            .unless(
                waits,
                "a child, task or event has no timeout; race it with `saga.sleep` in `select!`",
            )
            .with(|request| request.timeout = Some(timeout))
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut StepRequest)) -> Self {
        if let Some(Ok(request)) = &mut self.request {
            change(request);
        }
        self
    }
}

impl<T> Step<'_, Result<T, HandlerError>> {
    /// Sets the request that undoes this call, to the same service unless its type [names](Request::SENT_TO) one. A
    /// command is undone by a command to the same aggregate.
    #[doc(alias = "compensate")]
    pub fn undo<U: Request>(self, request: &U) -> Self {
        match U::SENT_TO {
            SentTo::Service(service) => self.undo_at(service, request),
            _ => self.undo_with(Method::of::<U>(), request),
        }
    }

    /// Sets the method that undoes this call, in the same service, or the type of the command that undoes this command.
    pub fn undo_named(self, method: &str, params: &impl Serialize) -> Self {
        self.undo_with(Method::named(method), params)
    }

    fn undo_with(self, method: Method<'_>, params: &impl Serialize) -> Self {
        let Some(Action::Call(call @ Call { addressee: None, .. })) = self.action() else {
            let error = "this step calls no service; use `undo_at` with the service of the undo, or `undo_run`";
            return self.with_undo(Err(HandlerError::unsupported(error)));
        };
        let undo = match call.as_command() {
            Some((aggregate_id, _)) => {
                Call::command(method, &CommandParams { aggregate_id, data: params })
            }
            None => Call::new(&call.service, method, params),
        };
        self.with_undo(undo)
    }

    /// Sets the request that undoes this step, to any service.
    pub fn undo_at<U: Request>(self, service: &str, request: &U) -> Self {
        self.with_undo(Call::new(service, Method::of::<U>(), request))
    }

    /// Sets the [command](Saga::command) that undoes this step, to any aggregate.
    pub fn undo_command<U: Request>(self, aggregate_id: &str, command: &U) -> Self {
        self.with_undo(Call::command(
            Method::of::<U>(),
            &CommandParams { aggregate_id, data: command },
        ))
    }

    /// Sets a closure that undoes this step. It receives the idempotency key of the step, and may run again, also if the step
    /// has never run. After a restart, the saga needs its function to get the closure.
    pub fn undo_run<W, F>(mut self, work: W) -> Self
    where
        W: FnOnce(String) -> F + Clone + Send + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.parts.undo = Some(UndoClosure::new(step_closure(work)));
        self.with(|request| (request.undo, request.has_local_undo) = (None, true))
    }

    pub(crate) fn with_undo(mut self, undo: Result<Encoded<Call>, HandlerError>) -> Self {
        match (&mut self.request, undo) {
            (Some(Ok(request)), Ok(undo)) => {
                self.lossy = self.lossy.take().or_else(|| describe_lossy(&undo));
                (request.undo, request.has_local_undo) = (Some(undo.value), false);
            }
            (Some(request @ Ok(_)), Err(error)) => *request = Err(error),
            _ => {}
        }
        self
    }

    /// Sets how long a failure of this step is held, at most six days. Use zero if the function has a fallback. Default:
    /// [`Sagas::hold_failures`](crate::saga::Sagas::hold_failures), which describes holds. Changing it needs no patch.
    pub fn hold_failures(mut self, time: Duration) -> Self {
        self.parts.hold_time = Some(time);
        self.unless(time > MAX_HOLD_TIME, "a failure can be held for at most six days")
    }

    /// Sets the maximum number of retries before the function receives the error. Default: 3; on RabbitMQ they begin
    /// after up to a minute if the service has a queue but no server, as during the restart of a node.
    pub fn retries(self, retries: u32) -> Self {
        let waits = self.has_no_attempts();
        self.unless(waits, "set the retries on the worker of a task, or on the steps of a child")
            .with(|request| request.retries = Some(retries))
    }
}

fn describe_lossy(call: &Encoded<Call>) -> Option<String> {
    call.is_lossy.then(|| format!("the call {}", call.value.name()))
}

/// Decodes a reply. The journal records a reply that cannot be decoded as an error.
pub(crate) fn decode<T: DeserializeOwned>(
    outcome: &mut Outcome,
) -> Option<Result<T, HandlerError>> {
    let decoded = match outcome {
        Ok(value) => from_json_value(value).map_err(|error| {
            let error = HandlerError::invalid(format!("cannot decode the result: {error}"));
            error.with_code(codes::UNDECODABLE)
        }),
        Err(error) => Err(error.clone()),
    };
    if let Err(error) = &decoded {
        *outcome = Err(error.clone());
    }
    Some(decoded)
}

pub(super) fn decode_required<T: DeserializeOwned>(outcome: &mut Outcome) -> Option<T> {
    decode(outcome)?.ok()
}

impl<T> Step<'_, T> {
    /// Decodes the result, and records it as the cause of the turn.
    fn finish(&self, turn: &mut Turn, step: Option<StepId>, mut outcome: Outcome) -> Poll<T> {
        let value = (self.decode)(&mut outcome);
        if let (None, Err(error)) = (&value, &outcome) {
            turn.stuck = Some(match step {
                None if matches!(error.class(), ErrorClass::Unsupported | ErrorClass::Invalid) => {
                    StuckReason::Unsendable {
                        call: "a step".to_owned(),
                        reason: error.message().to_owned(),
                    }
                }
                _ => StuckReason::FailedAfterPivot { step, error: error.clone() },
            });
        }
        if let Some(step) = step {
            turn.cause = Some(Cause::Replied(step, outcome));
        }
        value.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<T> Unpin for Step<'_, T> {}

impl<T> Future for Step<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let this = &mut *self;
        let shared = &this.saga.shared;
        if !shared.waker.is_in_turn() {
            // Another task polls the step. The saga then reports a foreign wait.
            shared.waker.wake_by_ref();
            return Poll::Pending;
        }
        let mut state = shared.state();
        match this.request.take() {
            Some(Ok(request)) => {
                if let Some(value) = this.lossy.take() {
                    state.refuse_lossy(value);
                }
                let (parts, attempt) = (mem::take(&mut this.parts), this.saga.attempt);
                this.slot = Some(state.start_step(request, parts, attempt, context.waker()));
                return Poll::Pending;
            }
            Some(Err(error)) => return this.finish(&mut state.turn, None, Err(error)),
            None => {}
        }
        let slot = this.slot.expect("a step was polled after it had finished");
        let Some((step, outcome)) = state.take_result(slot, context.waker()) else {
            return Poll::Pending;
        };
        (this.slot, this.finished_as) = (None, Some(step));
        this.finish(&mut state.turn, Some(step), outcome)
    }
}

impl<T> Drop for Step<'_, T> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.saga.shared.state().drop_step(slot);
        }
    }
}

impl<T> fmt::Debug for Step<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step").field("request", &self.request).finish_non_exhaustive()
    }
}
