//! What a saga exchanges with its clients: signals, replies and its status. Also its continuation as a new run.

use std::{fmt, future::pending, marker::PhantomData, sync::Arc};

use serde::Serialize;
use serde_json::Value;

use super::{handle::Saga, state::Shared, step::Step, stuck::StuckReason, typed::Signal};
use crate::{
    codec::{from_json_value, to_json_value},
    error::HandlerError,
    saga::format::{Action, Outcome, StepId},
};

/// The status is written with each change of the saga.
const MAX_STATUS_BYTES: usize = 64 * 1024;

impl Saga {
    /// Waits for a signal, which may have arrived before. Returns it with the handle for its reply.
    ///
    /// A `select!` over several types receives the signals in the order of their arrival. A signal that the type cannot decode
    /// stays unread, and is a problem of the service. In a race with a [sleep](Self::sleep), the signal wins if it was sent before the deadline.
    pub fn receive<S: Signal>(&self) -> impl Future<Output = (S, SignalReply<S>)> + Send {
        let decode = |outcome: &mut Outcome| from_json_value::<S>(outcome.as_ref().ok()?).ok();
        let step = Step::new(self, Ok(Action::Signal(S::NAME.to_owned())), decode);
        let mut step = step.accepting(|value| from_json_value::<S>(value).map(drop));
        async move {
            let signal = (&mut step).await;
            let shared = Arc::clone(&self.shared);
            (signal, SignalReply { shared, step: step.finished_as, signal: PhantomData })
        }
    }

    /// Sets a status that clients [read](crate::saga::SagaRef::own_status), and that operators see. It is stored with the turn, and
    /// stays until it is set again.
    ///
    /// The saga is stuck if JSON cannot represent the status in 64 KiB.
    pub fn set_status(&self, status: &impl Serialize) {
        if self.shared.state().is_replay {
            return;
        }
        let status =
            to_json_value(status).map_err(|error| error.to_string()).and_then(
                |status| match status.to_string().len() {
                    bytes if bytes > MAX_STATUS_BYTES => {
                        Err(format!("it has {bytes} bytes; the maximum is {MAX_STATUS_BYTES}"))
                    }
                    _ => Ok(status),
                },
            );
        let status = self.unless_stuck("the status", status);
        self.shared.state().told.status = status;
    }

    /// Ends this run, and starts the function again with `input`, under the same ID. Never returns.
    ///
    /// The new run has an empty journal, and the signals that are still unread. The steps of this run are not undone any
    /// more. Clients that wait for the result receive that of the last run.
    ///
    /// # Errors
    ///
    /// None; the type lets the function return this future. If JSON cannot represent the input, the saga is stuck.
    pub fn continue_as<T, I: Serialize>(
        self,
        input: &I,
    ) -> impl Future<Output = Result<T, HandlerError>> + Send + use<T, I> {
        let input = to_json_value(input).map_err(|error| error.to_string());
        async move {
            let input = self.unless_stuck("the input of the next run", input);
            self.shared.state().turn.continues_with = input;
            pending().await
        }
    }

    fn unless_stuck(&self, what: &str, value: Result<Value, String>) -> Option<Value> {
        let stuck = |reason| {
            self.shared.state().turn.stuck =
                Some(StuckReason::Unsendable { call: what.to_owned(), reason });
        };
        value.map_err(stuck).ok()
    }
}

/// Answers a signal, now or in a later turn. The answer is stored together with that turn.
///
/// Dropping it confirms the signal with the reply `()`. A sender that waits for another reply then receives an error.
pub struct SignalReply<S> {
    shared: Arc<Shared>,
    /// `None` after the answer.
    step: Option<StepId>,
    signal: PhantomData<fn() -> S>,
}

impl<S: Signal> SignalReply<S> {
    /// Sends the reply. If JSON cannot represent it, the sender receives an error.
    #[allow(clippy::needless_pass_by_value, reason = "handlers return their replies by value, too")]
    pub fn send(mut self, reply: S::Reply) {
        let unencodable = |error| {
            HandlerError::internal(format!("cannot encode the reply to the signal: {error}"))
        };
        self.answer(Some(to_json_value(&reply).map_err(unencodable)));
    }

    /// Refuses the signal. Its sender receives [`SagaError::Refused`](crate::SagaError::Refused), and the saga goes on.
    pub fn refuse(mut self, error: HandlerError) {
        self.answer(Some(Err(error)));
    }
}

impl<S> SignalReply<S> {
    fn answer(&mut self, outcome: Option<Outcome>) {
        // Otherwise the saga leaves the memory, and a replay creates the handle again.
        if let Some(step) = self.step.take().filter(|_| self.shared.waker.is_in_turn()) {
            self.shared.state().told.replies.push((step, outcome));
        }
    }
}

impl<S> Drop for SignalReply<S> {
    fn drop(&mut self) {
        self.answer(None);
    }
}

impl<S> fmt::Debug for SignalReply<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SignalReply").field("step", &self.step).finish_non_exhaustive()
    }
}
