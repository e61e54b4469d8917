//! What each kind of handler may return. Each rule is a trait, so that the compiler can name its remedy.

#![allow(unreachable_pub, unnameable_types, reason = "the traits are sealed")]

use futures_util::TryFutureExt;

use crate::{
    Batch, BatchLimits, Context, HandlerError, Task, TaskWithResult, Worker, consumer::Outcomes,
};

#[diagnostic::on_unimplemented(
    message = "a handler cannot return `{Self}`",
    note = "return `anyhow::Result<T>`, `Result<T, HandlerError>`, or a `Result` with an error that is `Error + Send + Sync`"
)]
pub trait HandlerResult: 'static {
    type Value;

    fn into_result(self) -> Result<Self::Value, HandlerError>;
}

#[diagnostic::do_not_recommend]
impl<T: 'static, E: Into<HandlerError> + 'static> HandlerResult for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, HandlerError> {
        self.map_err(Into::into)
    }
}

#[diagnostic::on_unimplemented(
    message = "the handler returns `{Self}`, but must return `{R}`",
    note = "the handler of a request returns the `reply` that its type declares, and that of an event returns `Ok(())`"
)]
pub trait Reply<R>: 'static {
    fn into_reply(self) -> R;
}

impl<R: 'static> Reply<R> for R {
    fn into_reply(self) -> R {
        self
    }
}

#[diagnostic::on_unimplemented(
    message = "the handler of a batch takes `Batch<{Self}>`",
    note = "add a handler of single messages with `task` or `event`"
)]
pub trait IsBatch {
    type Item;

    fn from_batch(batch: Batch<Self::Item>) -> Self;
}

impl<T> IsBatch for Batch<T> {
    type Item = T;

    fn from_batch(batch: Self) -> Self {
        batch
    }
}

/// The future of a handler, as the builders take it.
pub trait Handling<R>: Future<Output = Result<R, HandlerError>> + Send + 'static {}

impl<R, F: Future<Output = Result<R, HandlerError>> + Send + 'static> Handling<R> for F {}

/// `HAS_OUTPUT` keeps the two implementations apart, because a task need not implement [`TaskWithResult`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not the output of the task `{T}`",
    note = "return the type that the task declares with `#[task(…, output = Type)]`, or `Ok(())` if it has none"
)]
pub trait TaskOutput<T, const HAS_OUTPUT: bool>: Sized {
    fn add<F: Handling<Self>>(
        worker: Worker,
        handler: impl Fn(T, Context) -> F + Send + Sync + 'static,
    ) -> Worker;
}

#[diagnostic::do_not_recommend]
impl<T: Task> TaskOutput<T, false> for () {
    fn add<F: Handling<Self>>(
        worker: Worker,
        handler: impl Fn(T, Context) -> F + Send + Sync + 'static,
    ) -> Worker {
        worker.on(handler)
    }
}

#[diagnostic::do_not_recommend]
impl<T: TaskWithResult, R: Reply<T::Output>> TaskOutput<T, true> for R {
    fn add<F: Handling<Self>>(
        worker: Worker,
        handler: impl Fn(T, Context) -> F + Send + Sync + 'static,
    ) -> Worker {
        worker.on_result(move |task, context| handler(task, context).map_ok(R::into_reply))
    }
}

#[diagnostic::on_unimplemented(
    message = "the handler of a batch of `{T}` cannot return `{Self}`",
    note = "return a `Vec<Result<_, HandlerError>>` with the output of each task, or `Ok(())` if they have none"
)]
pub trait BatchOutput<T, const HAS_OUTPUT: bool>: Sized {
    fn add<F: Handling<Self>>(
        worker: Worker,
        limits: BatchLimits,
        handler: impl Fn(Batch<T>) -> F + Send + Sync + 'static,
    ) -> Worker;
}

#[diagnostic::do_not_recommend]
impl<T: Task, O: Outcomes> BatchOutput<T, false> for O {
    fn add<F: Handling<Self>>(
        worker: Worker,
        limits: BatchLimits,
        handler: impl Fn(Batch<T>) -> F + Send + Sync + 'static,
    ) -> Worker {
        worker.on_batch(limits, handler)
    }
}

#[diagnostic::do_not_recommend]
impl<T: TaskWithResult> BatchOutput<T, true> for Vec<Result<T::Output, HandlerError>> {
    fn add<F: Handling<Self>>(
        worker: Worker,
        limits: BatchLimits,
        handler: impl Fn(Batch<T>) -> F + Send + Sync + 'static,
    ) -> Worker {
        worker.on_batch_result(limits, handler)
    }
}

pub(super) const fn assert_output<T: Task>(is_returned: bool) {
    assert!(
        is_returned || !T::DECLARES_OUTPUT,
        "the task declares an `output`; return it from the handler"
    );
}

#[diagnostic::on_unimplemented(
    message = "the saga function returns `{Self}`, but must return `{R}`",
    note = "return the type that its input declares with `#[saga(…, output = Type)]`, or `Ok(())` if it has none"
)]
pub trait SagaOutput<R>: 'static {
    fn into_output(self) -> R;
}

impl<R: 'static> SagaOutput<R> for R {
    fn into_output(self) -> R {
        self
    }
}
