//! Steps of a saga that are plain functions of its own process.
#![allow(unreachable_pub, unnameable_types, reason = "the traits are sealed")]

use std::{
    any::{Any, type_name},
    fmt,
    sync::Arc,
};

use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Handler, Postrider, State,
    arguments::{Argument, Takes},
    returns::{HandlerResult, Reply},
};
use crate::{
    HandlerError, Saga,
    error::codes,
    saga::{Forward, InputFingerprint, Step, StepCommit},
};

type Value<H, P> = <<H as Handler<P>>::Output as HandlerResult>::Value;
type Extension = Option<Arc<dyn Any + Send + Sync>>;

/// The idempotency key of a [local step](LocalStep::step), as an argument of its function. It is the same in each attempt,
/// and in the undo.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "functions destructure it, and their tests create it")]
pub struct StepKey(pub String);

impl fmt::Display for StepKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Argument for StepKey {}

/// What the service has given to the function of a saga.
pub(super) struct Surroundings {
    pub(super) post: Postrider,
    pub(super) state: Box<dyn Any + Send + Sync>,
}

/// Adds local steps to [`Saga`] and [`Forward`]. The prelude imports it. This trait is sealed.
#[doc(alias = "activity")]
pub trait LocalStep: Sealed {
    /// What a step returns: a `Result` before the pivot, and the value after it.
    type Outcome<T>;

    /// Runs a function in this process, and records its result. It is a [`Saga::run`] that is written like a
    /// [handler](Handler): `function` takes `input`, and any of [`State`], [`Postrider`] and [`StepKey`].
    ///
    /// It runs again if it fails, or if the process crashes before its result is stored. The journal has a fingerprint of `input`. If a
    /// deploy changes the input of a step that is running or is repeated, as in a loop, the saga is stuck. A [key](Step::key) takes the place of
    /// the fingerprint. The step fails with [`Unsupported`](crate::ErrorClass::Unsupported) if the service has another state.
    ///
    /// To write to the database once, take a [`Postrider`], and end with [`commit_reply`](Postrider::commit_reply). The function
    /// never runs again after that commit. After a conflict with another transaction, it runs again at once, for at most 5 seconds.
    fn step<H, P>(
        &self,
        name: &str,
        function: H,
        input: H::Message,
    ) -> Step<'_, Self::Outcome<Value<H, P>>>
    where
        H: Handler<
                P,
                Future: Send,
                Message: Serialize + Clone + Send + 'static,
                Arguments: StepArguments,
                Output: HandlerResult,
            >,
        Value<H, P>: Serialize + DeserializeOwned,
        P: 'static;
}

/// Adds local undos to steps. The prelude imports it. This trait is sealed.
pub trait LocalUndo: Sealed {
    /// Sets the function that undoes this step, as [`Step::undo_run`]. It is written like that of a [step](LocalStep::step),
    /// and must succeed if there is nothing to undo.
    ///
    /// It also runs after a step that has failed or was interrupted. If such a step takes a [`Postrider`] and has saved nothing, the undo
    /// saves nothing either.
    #[doc(alias = "compensate")]
    #[must_use = "a step does nothing until it is awaited"]
    fn undo_step<H, P>(self, function: H, input: H::Message) -> Self
    where
        H: Handler<
                P,
                Future: Send,
                Message: Clone + Send + 'static,
                Arguments: StepArguments,
                Output: HandlerResult,
            >,
        Value<H, P>: Reply<()>,
        P: 'static;
}

pub trait Sealed {}

impl Sealed for Saga {}
impl Sealed for Forward {}
impl<T> Sealed for Step<'_, T> {}

macro_rules! local_step {
    ($handle:ty, $outcome:ty) => {
        impl LocalStep for $handle {
            type Outcome<T> = $outcome;

            fn step<H, P>(
                &self,
                name: &str,
                function: H,
                input: H::Message,
            ) -> Step<'_, Self::Outcome<Value<H, P>>>
            where
                H: Handler<
                        P,
                        Future: Send,
                        Message: Serialize + Clone + Send + 'static,
                        Arguments: StepArguments,
                        Output: HandlerResult,
                    >,
                Value<H, P>: Serialize + DeserializeOwned,
                P: 'static,
            {
                let fingerprint = InputFingerprint::of(name, &input);
                self.run(name, work(self.extension(), function, input, |value| value))
                    .with_input(fingerprint)
                    .committing(H::Arguments::TAKES.local_reach::<H>())
            }
        }
    };
}

local_step!(Saga, Result<T, HandlerError>);
local_step!(Forward, T);

impl<T> LocalUndo for Step<'_, Result<T, HandlerError>> {
    fn undo_step<H, P>(self, function: H, input: H::Message) -> Self
    where
        H: Handler<
                P,
                Future: Send,
                Message: Clone + Send + 'static,
                Arguments: StepArguments,
                Output: HandlerResult,
            >,
        Value<H, P>: Reply<()>,
        P: 'static,
    {
        let extension = self.extension();
        self.undo_run(work(extension, function, input, Reply::into_reply))
            .committing_undo(H::Arguments::TAKES.local_reach::<H>())
    }
}

fn work<H, P: 'static, R: 'static>(
    extension: Extension,
    function: H,
    input: H::Message,
    convert: fn(Value<H, P>) -> R,
) -> impl FnOnce(String) -> BoxFuture<'static, Result<R, HandlerError>> + Clone + Send + 'static
where
    H: Handler<
            P,
            Future: Send,
            Message: Clone + Send + 'static,
            Arguments: StepArguments,
            Output: HandlerResult,
        >,
{
    let function = Arc::new(function);
    move |key| {
        let running = StepArguments::extract(&Scope { extension, key })
            .map(|arguments| function.call(input, arguments));
        Box::pin(async move {
            let result = running?.await.into_result().map(convert);
            #[cfg(any(
                feature = "sqlx09-postgres",
                feature = "sqlx09-sqlite",
                feature = "diesel-async010-postgres"
            ))]
            let result = result.inspect_err(super::transaction::note_conflict);
            result
        })
    }
}

#[derive(Debug)]
pub struct Scope {
    extension: Extension,
    key: String,
}

impl Scope {
    fn surroundings(&self) -> Result<&Surroundings, HandlerError> {
        let why = "this step takes the state or the client, so add its saga to a service of `Postrider`. In `explore`, replace a \
                   step with `run_named`, and its undo with `undo_named` under the name of the step";
        self.extension
            .as_deref()
            .and_then(|it| it.downcast_ref())
            .ok_or_else(|| HandlerError::unsupported(why).with_code(codes::NOT_CONFIGURED))
    }

    pub(super) fn state<T: Clone + 'static>(&self) -> Result<T, HandlerError> {
        self.surroundings()?.state.downcast_ref().cloned().ok_or_else(|| {
            let name = type_name::<T>();
            HandlerError::unsupported(format!(
                "this step takes `State<{name}>`; call `.state(value)` with a `{name}` before you add its saga"
            )).with_code(codes::NOT_CONFIGURED)
        })
    }
}

#[diagnostic::on_unimplemented(
    message = "the function of a step cannot take `{Self}`",
    note = "it takes its input, and any of `State<S>`, `Postrider` and `StepKey`"
)]
pub trait StepArguments: Sized {
    const TAKES: Takes = Takes::NOTHING;

    fn extract(scope: &Scope) -> Result<Self, HandlerError>;
}

impl<T: Clone + 'static> StepArguments for State<T> {
    const TAKES: Takes = Takes::STATE;

    fn extract(scope: &Scope) -> Result<Self, HandlerError> {
        scope.state().map(Self)
    }
}

impl StepArguments for Postrider {
    const TAKES: Takes = Takes::CLIENT;

    fn extract(scope: &Scope) -> Result<Self, HandlerError> {
        let mut post = scope.surroundings()?.post.clone();
        post.step = StepCommit::current();
        if let Some(step) = &post.step {
            (post.cause, post.metadata) = (Some(step.cause().clone()), step.metadata());
        }
        Ok(post)
    }
}

impl StepArguments for StepKey {
    const TAKES: Takes = Takes::CONTEXT;

    fn extract(scope: &Scope) -> Result<Self, HandlerError> {
        Ok(Self(scope.key.clone()))
    }
}

impl StepArguments for () {
    fn extract(_: &Scope) -> Result<(), HandlerError> {
        Ok(())
    }
}

macro_rules! tuples {
    ($(($($argument:ident)+))*) => {$(
        impl<$($argument: StepArguments),+> StepArguments for ($($argument,)+) {
            const TAKES: Takes = Takes::NOTHING$(.and($argument::TAKES))+;

            fn extract(scope: &Scope) -> Result<Self, HandlerError> {
                Ok(($($argument::extract(scope)?,)+))
            }
        }
    )*};
}

tuples! { (X) (X Y) (X Y Z) }
