use std::{
    fmt, mem,
    pin::Pin,
    task::{Context, Poll, Wake},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    encoded::Encoded,
    function::StepClosure,
    handle::Saga,
    journal::{Action, Call, Cause, CommandParams, Method, Outcome, StepId, StepRequest},
    shape::Shape,
    state::Turn,
    stuck::StuckReason,
};
use crate::{
    error::{HandlerError, codes},
    rpc::{Request, SentTo},
};

/// Converts the result of a step. `None`: the function cannot continue with an error.
type Decoder<T> = fn(&mut Outcome) -> Option<T>;

/// A step of a saga. It starts when it is first polled.
///
/// The builder methods have no effect after that. A step that is dropped while it is running is undone.
///
/// An error of the class [`Rejected`](crate::ErrorClass::Rejected) states that nothing was done. After any other error,
/// the step is undone, because it may have been done. The function can handle the error and continue.
#[must_use = "a step does nothing until it is awaited"]
pub struct Step<'a, T> {
    saga: &'a Saga,
    /// `None` after the step has started. An error is returned instead of starting the step.
    request: Option<Result<StepRequest, HandlerError>>,
    closure: Option<StepClosure>,
    /// The shape of the parameters of a call.
    shape: Shape,
    /// Describes the call or undo, if it has infinity or NaN.
    lossy: Option<String>,
    /// `Some` while the step is running.
    slot: Option<usize>,
    decode: Decoder<T>,
}

impl<'a, T> Step<'a, T> {
    pub(super) fn new(
        saga: &'a Saga,
        action: Result<Action, HandlerError>,
        decode: Decoder<T>,
    ) -> Self {
        let request = Some(action.map(StepRequest::new));
        let shape = Shape::default();
        Self { saga, request, closure: None, shape, lossy: None, slot: None, decode }
    }

    pub(super) fn call(
        saga: &'a Saga,
        call: Result<Encoded<Call>, HandlerError>,
        shape: Shape,
        decode: Decoder<T>,
    ) -> Self {
        let lossy = call.as_ref().ok().and_then(describe_lossy);
        let mut step = Self::new(saga, call.map(|call| Action::Call(call.value)), decode);
        (step.shape, step.lossy) = (shape, lossy);
        step
    }

    pub(super) fn with_closure(mut self, closure: StepClosure) -> Self {
        self.closure = Some(closure);
        self
    }

    /// Distinguishes the step from an equal one that starts at the same time.
    ///
    /// Steps are equal if they have the same service, method and parameters, or the same name or end time.
    pub fn key(self, key: impl fmt::Display) -> Self {
        self.with(|request| request.key = Some(key.to_string()))
    }

    /// Sets the timeout of each attempt, at most a day for a call. Default: 5 minutes. A signal has no timeout: race it with
    /// [`Saga::sleep`] in `select!`.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        if let Some(Ok(StepRequest { action: Action::Signal(_), .. })) = &self.request {
            let why = "a signal has no timeout; race it with `saga.sleep` in `select!`";
            self.request = Some(Err(HandlerError::unsupported(why)));
        }
        self.with(|request| request.timeout = Some(timeout))
    }

    fn with(mut self, change: impl FnOnce(&mut StepRequest)) -> Self {
        if let Some(Ok(request)) = &mut self.request {
            change(request);
        }
        self
    }
}

impl<'a, T> Step<'a, Result<T, HandlerError>> {
    pub(super) fn with_decoder<U>(mut self, decode: Decoder<U>) -> Step<'a, U> {
        let (request, closure) = (self.request.take(), self.closure.take());
        let (shape, lossy) = (mem::take(&mut self.shape), self.lossy.take());
        Step { saga: self.saga, request, closure, shape, lossy, slot: None, decode }
    }

    /// Sets the request that undoes this call, to the same service unless its type [names](Request::SENT_TO) one. A
    /// command is undone by a command to the same aggregate.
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
        let Some(Ok(StepRequest { action: Action::Call(call), .. })) = &self.request else {
            let error = "this step calls no service; use `undo_at` with the service of the undo";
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

    pub(super) fn with_undo(mut self, undo: Result<Encoded<Call>, HandlerError>) -> Self {
        match (&mut self.request, undo) {
            (Some(Ok(request)), Ok(undo)) => {
                self.lossy = self.lossy.take().or_else(|| describe_lossy(&undo));
                request.undo = Some(undo.value);
            }
            (Some(request @ Ok(_)), Err(error)) => *request = Err(error),
            _ => {}
        }
        self
    }

    /// Sets the maximum number of retries before the function receives the error. Default: 3; on RabbitMQ they begin
    /// after up to a minute if the service has a queue but no server, as during the restart of a node.
    pub fn retries(self, retries: u32) -> Self {
        self.with(|request| request.retries = Some(retries))
    }
}

fn describe_lossy(call: &Encoded<Call>) -> Option<String> {
    call.is_lossy.then(|| format!("the call {}", call.value))
}

/// Decodes a reply. The journal records a reply that cannot be decoded as an error.
pub(super) fn decode<T: DeserializeOwned>(
    outcome: &mut Outcome,
) -> Option<Result<T, HandlerError>> {
    let decoded = match outcome {
        Ok(value) => T::deserialize(&*value).map_err(|error| {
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
            turn.stuck = Some(StuckReason::FailedAfterPivot { step, error: error.clone() });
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
                let (closure, attempt) = (this.closure.take(), this.saga.attempt);
                let (shape, waker) = (mem::take(&mut this.shape), context.waker());
                this.slot = Some(state.start_step(request, shape, closure, attempt, waker));
                return Poll::Pending;
            }
            Some(Err(error)) => return this.finish(&mut state.turn, None, Err(error)),
            None => {}
        }
        let slot = this.slot.expect("a step was polled after it had finished");
        let Some((step, outcome)) = state.take_result(slot, context.waker()) else {
            return Poll::Pending;
        };
        this.slot = None;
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
