use std::time::Duration;

use chrono::{DateTime, Utc};
use serde::{Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{
    handle::Saga,
    step::{Step, decode_required},
};
use crate::{error::HandlerError, rpc::Request};

/// The handle of a saga after its [pivot](Saga::pivot).
///
/// Calls and other work are retried until they succeed, so they return no errors. If a service rejects a call, the saga
/// is [stuck](super::StuckReason::FailedAfterPivot) until an operator decides.
///
/// A step that is dropped while it is running, for example by a `select!`, is not retried any more.
#[derive(Debug)]
pub struct Forward(Saga);

impl Forward {
    pub(super) const fn new(saga: Saga) -> Self {
        Self(saga)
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
