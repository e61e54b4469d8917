mod availability;
mod batch;
mod builder;
mod bus_call;
mod call;
mod call_handle;
mod call_options;
mod check;
mod control_sender;
mod gather;
mod pending_calls;
mod published_results;
mod refusals;
mod request_reply;
mod standby_probe;
mod stream;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use postrider_core::{Result, Transport};
use serde::{Serialize, de::DeserializeOwned};

use self::request_reply::Inner;
pub use self::{
    batch::BatchOptions,
    builder::RpcClientBuilder,
    call_handle::CallHandle,
    call_options::CallOptions,
    gather::{Answer, Gather, GatherFailure, Gathered},
    stream::{ReplyStream, StreamOptions},
};
use super::{
    Request, RpcError, wire,
    withdraw::{FailedStep, Withdraw},
};
use crate::store::Aftermath;

/// Calls the methods of services. Clones share one reply queue.
///
/// If the connection or the last server of a service is lost, calls that were sent fail, or are retried if they are
/// idempotent. The client continues when the transport has reconnected.
///
/// Prefer the client `Postrider`. Its method `rpc_client` returns this type, for example to stream a reply.
#[derive(Debug, Clone)]
pub struct RpcClient {
    inner: Arc<Inner>,
}

/// Counters of an [`RpcClient`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RpcClientStats {
    /// The number of calls that wait for replies.
    pub in_flight: usize,
    /// The number of replies that arrived after their calls had ended.
    pub late_replies: u64,
    /// The number of retries of idempotent calls, and of calls whose method or version a server did not know.
    pub retries: u64,
}

impl RpcClient {
    /// Creates a client with the default options, as [`RpcClientBuilder::connect`].
    ///
    /// # Errors
    ///
    /// As [`RpcClientBuilder::connect`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::builder(transport).connect().await
    }

    /// Returns a builder to configure a client.
    pub fn builder(transport: &Arc<dyn Transport>) -> RpcClientBuilder {
        RpcClientBuilder::new(transport)
    }

    /// Calls the method of `request` at `service`, and waits for the reply.
    ///
    /// If no server is running, the call fails before the request is sent. A successful check is
    /// valid for 5 seconds. While the call waits, the check is repeated after half a second, then
    /// after 1, 2, 4, and every 5 more seconds. The call fails if all servers have stopped; a
    /// server that is still stopping may reply.
    ///
    /// Dropping the future cancels the call: a waiting request is not handled, and a running
    /// handler is notified by [`Context::cancellation`](crate::Context::cancellation).
    ///
    /// Prefer `Postrider::call` if the type of the request names its service.
    ///
    /// # Errors
    ///
    /// [`RpcError`], which also shows whether the request may have been handled.
    pub async fn call<R: Request>(&self, service: &str, request: &R) -> Result<R::Reply, RpcError> {
        self.call_with(service, request, CallOptions::default()).await
    }

    /// Calls a method with options, as [`call`](Self::call).
    ///
    /// Prefer `Postrider::call_with` if the type of the request names its service.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    pub async fn call_with<R: Request>(
        &self,
        service: &str,
        request: &R,
        options: CallOptions,
    ) -> Result<R::Reply, RpcError> {
        self.call_named(service, R::METHOD, request, options_for::<R>(options)).await
    }

    /// Calls a method by name, as [`call`](Self::call). The header [`VERSION`](crate::headers::VERSION) sets its version.
    ///
    /// Prefer `Postrider::call` if the request has a Rust type.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call).
    pub async fn call_named<P, R>(
        &self,
        service: &str,
        method: &str,
        params: &P,
        options: CallOptions,
    ) -> Result<R, RpcError>
    where
        P: Serialize + Sync + ?Sized,
        R: DeserializeOwned,
    {
        let (inner, options) = (&*self.inner, options.with_input(params));
        let call = inner.call(service, method, &options)?;
        let request = inner.request(&call, params, &options)?;
        inner.request_reply(&call, request, options.parent.as_ref(), wire::decode_reply).await
    }

    /// As [`call_named`](Self::call_named), but the input is not compared with that of an earlier call. A repair or a new
    /// release may change the input of a saga's step.
    pub(crate) async fn call_step<P: Serialize + Sync, R: DeserializeOwned>(
        &self,
        service: &str,
        method: &str,
        params: &P,
        options: CallOptions,
    ) -> Result<R, RpcError> {
        let call = self.inner.call(service, method, &options)?;
        let request = self.inner.request(&call, params, &options)?;
        self.inner.request_reply(&call, request, options.parent.as_ref(), wire::decode_reply).await
    }

    /// Prevents an earlier call from being handled later, for example after a timeout. Returns whether it may have been
    /// handled, so that its effect must be undone.
    ///
    /// `method` and `key` are the method and the [idempotency key](CallOptions::idempotency_key) of the call. If a
    /// handler is running, this waits for its end. The result is false if no handler has run, or if it has
    /// [rejected](crate::HandlerError::rejected) the request. It is true if a handler has succeeded, but also if it has
    /// failed or crashed, because it may have done a part of its work.
    ///
    /// A request that arrives later is rejected with the code [`WITHDRAWN`](crate::codes::WITHDRAWN).
    ///
    /// The call that undoes the effect must also succeed if there is nothing to undo.
    ///
    /// # Example
    ///
    /// ```
    /// use postrider::{CallOptions, RpcClient, RpcError};
    ///
    /// /// Reserves an item, or makes sure that it is not reserved.
    /// async fn reserve(client: &RpcClient, order: &str, sku: &str) -> Result<(), RpcError> {
    ///     let options = CallOptions::default;
    ///     let call = options().idempotent(true).with_idempotency_key(order);
    ///     let reserved = client.call_named("inventory", "reserve", sku, call).await;
    ///     if reserved.is_err()
    ///         && client.withdraw("inventory", "reserve", order, options()).await?
    ///     {
    ///         let call = options().idempotent(true).with_idempotency_key(order);
    ///         client.call_named::<_, ()>("inventory", "release", sku, call).await?;
    ///     }
    ///     reserved
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call). The class is [`Unsupported`](crate::ErrorClass::Unsupported) if the servers have no
    /// common [store](crate::RpcServer::idempotent_with).
    pub async fn withdraw(
        &self,
        service: &str,
        method: &str,
        key: &str,
        options: CallOptions,
    ) -> Result<bool, RpcError> {
        Ok(self.withdraw_step(service, method, key, None, options).await? != Aftermath::Nothing)
    }

    /// As [`withdraw`](Self::withdraw), with the details that the undo of a step needs.
    pub(crate) async fn withdraw_step(
        &self,
        service: &str,
        method: &str,
        key: &str,
        step: Option<FailedStep>,
        options: CallOptions,
    ) -> Result<Aftermath, RpcError> {
        let request = Withdraw::new(&self.inner.name, method, key, step);
        Ok(self.call_with(service, &request, options).await?.aftermath())
    }

    /// Returns the counters of the client.
    #[must_use]
    pub fn stats(&self) -> RpcClientStats {
        RpcClientStats {
            in_flight: self.inner.pending.in_flight(),
            late_replies: self.inner.pending.late_replies(),
            retries: self.inner.retries.load(Ordering::Relaxed),
        }
    }
}

fn options_for<R: Request>(mut options: CallOptions) -> CallOptions {
    options.idempotent.get_or_insert(R::IDEMPOTENT);
    options.with_version(R::PARAMS_VERSION)
}

impl fmt::Display for RpcClientStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { in_flight, late_replies, retries } = self;
        write!(f, "{in_flight} calls in flight, {late_replies} late replies, {retries} retries")
    }
}
