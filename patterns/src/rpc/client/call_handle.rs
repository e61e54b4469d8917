use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use serde::{Serialize, de::DeserializeOwned};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::{CallOptions, RpcClient, options_for};
use crate::{
    background::spawn_boxed,
    rpc::{Request, RpcError, wire},
};

/// A call that runs in the background. Await the handle for the reply, or drop it to cancel the
/// call.
///
/// # Example
///
/// ```
/// use postrider::{CallOptions, RpcClient, RpcServer};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let _server = RpcServer::new("math")
///     .method_named("double", |number: u32, _context| async move { Ok(number * 2) })
///     .start(&transport)
///     .await?;
/// let client = RpcClient::new(&transport).await?;
/// let options = CallOptions::default;
/// let four = client.call_async_named::<_, u32>("math", "double", &2, options());
/// let six = client.call_async_named::<_, u32>("math", "double", &3, options());
/// assert_eq!((six.await?, four.await?), (6, 4));
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping the handle cancels the call"]
pub struct CallHandle<R>(State<R>);

#[derive(Debug)]
enum State<R> {
    Running(AbortOnDropHandle<Result<R, RpcError>>),
    /// The request could not be created.
    Failed(Option<RpcError>),
}

impl<R> CallHandle<R> {
    /// Returns whether the call has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        match &self.0 {
            State::Running(task) => task.is_finished(),
            State::Failed(_) => true,
        }
    }

    /// Cancels the call, unless it has ended. The handle then returns [`RpcError::Cancelled`].
    pub fn cancel(&self) {
        if let State::Running(task) = &self.0 {
            task.abort();
        }
    }
}

impl<R> Future for CallHandle<R> {
    type Output = Result<R, RpcError>;

    /// # Panics
    ///
    /// If it is polled after it returned the outcome, or if decoding the reply panicked.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Running(task) => Poll::Ready(match ready!(Pin::new(task).poll(cx)) {
                Ok(outcome) => outcome,
                Err(error) if error.is_cancelled() => Err(RpcError::Cancelled),
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }),
            State::Failed(error) => {
                Poll::Ready(Err(error.take().expect("a call returns its outcome once")))
            }
        }
    }
}

// The reply is never pinned.
impl<R> Unpin for CallHandle<R> {}

impl RpcClient {
    /// Starts a call, as [`call`](Self::call). The handle returns all errors.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn call_async<R: Request>(&self, service: &str, request: &R) -> CallHandle<R::Reply> {
        self.call_async_with(service, request, CallOptions::default())
    }

    /// Starts a call with options, as [`call_async`](Self::call_async).
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn call_async_with<R: Request>(
        &self,
        service: &str,
        request: &R,
        options: CallOptions,
    ) -> CallHandle<R::Reply> {
        self.call_async_named(service, R::METHOD, request, options_for::<R>(options))
    }

    /// Starts a call of a method by name, as [`call_async`](Self::call_async).
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn call_async_named<P, R>(
        &self,
        service: &str,
        method: &str,
        params: &P,
        options: CallOptions,
    ) -> CallHandle<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned + Send + 'static,
    {
        let options = options.with_input(params);
        let prepared = self.inner.call(service, method, &options).and_then(|call| {
            let request = self.inner.request(&call, params, &options)?;
            Ok((call.into_owned(), request))
        });
        let (call, request) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => return CallHandle(State::Failed(Some(error))),
        };
        let inner = self.inner.clone();
        let calling = async move {
            inner.request_reply(&call, request, options.parent.as_ref(), wire::decode_reply).await
        };
        let task = spawn_boxed(calling.in_current_span());
        CallHandle(State::Running(AbortOnDropHandle::new(task)))
    }
}
