use std::{
    fmt,
    sync::{Arc, Mutex},
};

use futures_util::future::BoxFuture;
use postrider_core::sync::lock;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::handle::Saga;
use crate::{
    codec::from_json_value,
    consumer::catch_panic,
    error::HandlerError,
    saga::format::{Encoded, Outcome, Shape},
};

/// The work of a [`Saga::run`] step. It receives the idempotency key of the step. Panics become errors.
pub type StepClosure = Box<dyn Fn(String) -> BoxFuture<'static, Outcome> + Send>;

/// The closure of an undo, which can be needed several times.
#[derive(Clone)]
pub(crate) struct UndoClosure(Arc<Mutex<StepClosure>>);

impl UndoClosure {
    pub(crate) fn new(closure: StepClosure) -> Self {
        Self(Arc::new(Mutex::new(closure)))
    }

    pub(crate) fn into_closure(self) -> StepClosure {
        Box::new(move |key| lock(&self.0)(key))
    }
}

/// A saga function without its types.
#[derive(Clone)]
pub struct SagaFunction {
    start: Arc<dyn Fn(Saga, Value) -> BoxFuture<'static, Outcome> + Send + Sync>,
    /// Marks the sets and structs in an input.
    read_input: fn(&mut Shape, &Value),
    tag: fn(&Value) -> Option<String>,
}

impl SagaFunction {
    /// Wraps an `async fn(Saga, I) -> Result<T, HandlerError>`.
    pub fn new<I, T, F, Fut>(function: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        T: Serialize + 'static,
        F: Fn(Saga, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
    {
        let function = Arc::new(function);
        let start = move |saga: Saga, input| -> BoxFuture<'static, Outcome> {
            let function = Arc::clone(&function);
            Box::pin(catch_panic(async move {
                let shared = Arc::clone(&saga.shared);
                let input = from_json_value(&input).map_err(|error| {
                    shared.state().has_invalid_input = true;
                    HandlerError::invalid(format!("cannot decode the input of the saga: {error}"))
                })?;
                let result = function(saga, input).await;
                let result = result.inspect_err(|_| shared.state().has_returned_error = true)?;
                let Encoded { value, is_lossy } = encode(&result)?;
                let shape = shared.shape(&result, &value);
                let mut state = shared.state();
                state.turn.result = shape;
                if is_lossy {
                    state.refuse_lossy("the result".to_owned());
                }
                Ok(value)
            }))
        };
        Self { start: Arc::new(start), read_input: Shape::read_as::<I>, tag: |_| None }
    }

    /// Gives its sagas the tag of their input.
    pub(crate) fn tag_as<I: super::SagaInput>(&mut self) {
        self.tag = |input| from_json_value::<I>(input).ok()?.declared_tag();
    }

    pub(crate) fn tag_of(&self, input: &Value) -> Option<String> {
        (self.tag)(input)
    }

    /// Adds to the shape of `input` what the function's own type says about it.
    pub(crate) fn shape_of_input(&self, input: &Value, shape: &Shape) -> Shape {
        let mut shape = shape.clone();
        (self.read_input)(&mut shape, input);
        shape
    }

    pub(crate) fn start(&self, saga: Saga, input: Value) -> BoxFuture<'static, Outcome> {
        // Otherwise `select!` and channels would pause when the task has used its cooperative budget.
        Box::pin(tokio::task::unconstrained((self.start)(saga, input)))
    }
}

pub(super) fn step_closure<R, W, F>(work: W) -> StepClosure
where
    R: Serialize,
    W: FnOnce(String) -> F + Clone + Send + 'static,
    F: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    Box::new(move |key| {
        let work = work.clone();
        Box::pin(catch_panic(async move { encode_step_result(&work(key).await?) }))
    })
}

/// A replay takes this outcome from the journal. The error is not retried, because the work has succeeded.
pub(crate) fn encode_step_result(result: &impl Serialize) -> Outcome {
    let Encoded { value, is_lossy } =
        encode(result).map_err(|error| HandlerError::invalid(error.message().to_owned()))?;
    if is_lossy {
        return Err(HandlerError::invalid(
            "cannot encode the result: JSON has no number inf or NaN; return `None` or text instead",
        ));
    }
    Ok(value)
}

fn encode(result: &impl Serialize) -> Result<Encoded<Value>, HandlerError> {
    Encoded::new(result)
        .map_err(|error| HandlerError::internal(format!("cannot encode the result: {error}")))
}

impl fmt::Debug for SagaFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SagaFunction").finish_non_exhaustive()
    }
}
