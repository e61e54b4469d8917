use std::{any::Any, fmt::Display, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use serde::{Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{
    handle::Saga,
    signals::SignalReply,
    step::{Step, decode_required},
    typed::{SagaId, SagaInput, Signal, TaskStep},
};
use crate::{error::HandlerError, pubsub::Event, rpc::Request};

/// The handle of a saga after its [pivot](Saga::pivot).
///
/// Calls and other work are retried until they succeed, so they return no errors. If a service rejects a call, the saga
/// is [stuck](crate::saga::StuckReason::FailedAfterPivot) until an operator decides.
///
/// A step that is dropped while it is running, for example by a `select!`, is not retried any more.
#[derive(Debug)]
pub struct Forward(Saga);

impl Forward {
    pub(crate) const fn new(saga: Saga) -> Self {
        Self(saga)
    }

    /// The ID of the saga.
    #[must_use]
    pub fn id(&self) -> &str {
        self.0.id()
    }

    /// For the crate `postrider`.
    #[doc(hidden)]
    #[must_use]
    pub fn extension(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.0.extension()
    }

    /// Runs a [child](Saga::child). If that fails, this saga is stuck.
    pub fn child<I: SagaInput>(&self, input: &I) -> Step<'_, I::Output> {
        self.0.child(input).with_decoder(decode_required)
    }

    /// Waits for a [task](Saga::task). If that fails, the saga is stuck until a redrive of the task succeeds.
    pub fn task<T: TaskStep>(&self, task: &T) -> Step<'_, T::Value> {
        self.0.task(task).with_decoder(decode_required)
    }

    /// Publishes an event, as [`Saga::publish`].
    pub fn publish<E: Event>(&self, event: &E) -> Step<'_, ()> {
        self.0.publish(event).with_decoder(decode_required)
    }

    /// Waits for an event, as [`Saga::event`]. If that cannot be decoded, the saga is stuck.
    pub fn event<E: Event>(&self, key: impl Display) -> Step<'_, E> {
        self.0.event::<E>(key).with_decoder(decode_required)
    }

    /// Sends a signal to another saga, as [`Saga::signal_saga`]. If that saga does not exist or has ended, this one is stuck.
    pub fn signal_saga<I: SagaInput>(
        &self,
        id: impl Into<SagaId<I>>,
        signal: &impl Signal,
    ) -> Step<'_, ()> {
        self.0.signal_saga(id, signal).with_decoder(decode_required)
    }

    /// Waits for a signal, as [`Saga::receive`].
    pub fn receive<S: Signal>(&self) -> impl Future<Output = (S, SignalReply<S>)> + Send {
        self.0.receive()
    }

    /// Waits until a time, as [`Saga::sleep_until`].
    pub fn sleep_until(&self, time: DateTime<Utc>) -> Step<'_, ()> {
        self.0.sleep_until(time)
    }

    /// Sets the status, as [`Saga::set_status`].
    pub fn set_status(&self, status: &impl Serialize) {
        self.0.set_status(status);
    }

    /// Starts a new run, as [`Saga::continue_as`]. That run begins before its pivot.
    ///
    /// # Errors
    ///
    /// None.
    pub fn continue_as<T, I: Serialize>(
        self,
        input: &I,
    ) -> impl Future<Output = Result<T, HandlerError>> + Send + use<T, I> {
        self.0.continue_as(input)
    }

    /// Calls a service until it succeeds.
    pub fn call<R: Request>(&self, service: &str, request: &R) -> Step<'_, R::Reply> {
        self.0.call(service, request).with_decoder(decode_required)
    }

    /// Calls the service that the type of the request [names](Request::SENT_TO), until it succeeds.
    pub fn request<R: Request>(&self, request: &R) -> Step<'_, R::Reply> {
        self.0.request(request).with_decoder(decode_required)
    }

    /// Calls a method of a service by its name, until it succeeds.
    pub fn call_named<R: DeserializeOwned>(
        &self,
        service: &str,
        method: &str,
        params: &impl Serialize,
    ) -> Step<'_, R> {
        self.0.call_named::<R>(service, method, params).with_decoder(decode_required)
    }

    /// Sends a [command](Saga::command) until it succeeds.
    pub fn command<C: Request>(&self, aggregate_id: &str, command: &C) -> Step<'_, C::Reply> {
        self.0.command(aggregate_id, command).with_decoder(decode_required)
    }

    /// Runs [other work](Saga::run) until it succeeds.
    pub fn run<R, W, F>(&self, name: &str, work: W) -> Step<'_, R>
    where
        R: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F + Clone + Send + 'static,
        F: Future<Output = Result<R, HandlerError>> + Send + 'static,
    {
        self.0.run(name, work).with_decoder(decode_required)
    }

    /// Waits for a duration, as [`Saga::sleep`].
    pub fn sleep(&self, duration: Duration) -> Step<'_, ()> {
        self.0.sleep(duration)
    }

    /// Waits for a signal, as [`Saga::signal`]. The only error is a signal that cannot be decoded.
    pub fn signal<T: DeserializeOwned>(&self, name: &str) -> Step<'_, Result<T, HandlerError>> {
        self.0.signal(name)
    }

    /// Returns the time, as [`Saga::now`].
    #[must_use]
    pub fn now(&self) -> DateTime<Utc> {
        self.0.now()
    }

    /// Returns an ID, as [`Saga::uuid`].
    #[must_use]
    pub fn uuid(&self, name: &str) -> Uuid {
        self.0.uuid(name)
    }

    /// Returns an ID, as [`Saga::fresh_uuid`].
    #[must_use]
    pub fn fresh_uuid(&self, name: &str) -> Uuid {
        self.0.fresh_uuid(name)
    }

    /// Returns a random number, as [`Saga::random`].
    #[must_use]
    pub fn random(&self, name: &str) -> u64 {
        self.0.random(name)
    }

    /// Returns whether the saga uses a change of its code, as [`Saga::patched`].
    #[must_use]
    pub fn patched(&self, name: &str) -> bool {
        self.0.patched(name)
    }

    /// Replaces [`patched`](Self::patched), as [`Saga::retire_patch`].
    pub fn retire_patch(&self, name: &str) {
        self.0.retire_patch(name);
    }
}
