use std::{
    fmt,
    future::pending,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::{DeliveryInfo, Envelope, Error, ErrorKind, Transport};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Context, Obstacles, Outcome, Received, StoreWait, store_wait::LastWait};
use crate::{
    error::{ErrorClass, HandlerError},
    store::{Store, Tenant},
    telemetry::{System, metrics},
};

/// The maximum time of [`Next::wait_for`], 5 minutes. Brokers redeliver messages that are held too
/// long.
pub const MAX_WAIT: Duration = Duration::from_secs(300);

/// Wraps the handling of messages.
#[async_trait]
pub trait Middleware: fmt::Debug + Send + Sync + 'static {
    /// Handles a message, usually by calling [`Next::run`]. Returning `Ok` without it acknowledges
    /// the message.
    ///
    /// The future is dropped if a stop exceeds its deadline. Release resources in `Drop`.
    ///
    /// # Errors
    ///
    /// The error to which the retry policy applies. Return errors of [`Next`] unchanged.
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError>;

    /// Called when a message is settled, even if it has no handler or cannot be decoded. Must not
    /// block. Default: does nothing.
    fn settled(&self, _envelope: &Envelope, _info: &DeliveryInfo, _outcome: Outcome) {}

    /// Returns the store that this middleware needs. A [`Service`](crate::Service) is not ready while it is unavailable.
    /// Default: none.
    fn backing_store(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Identifies a resource that a message can hold only once, such as a permit. Two such
    /// middleware in one stack would deadlock, and are refused. Default: none.
    fn resource_id(&self) -> Option<usize> {
        None
    }

    /// Whether it uses the store of its service, if that has one.
    #[doc(hidden)]
    fn takes_default_store(&self) -> bool {
        false
    }
}

#[async_trait]
impl<M: Middleware + ?Sized> Middleware for Arc<M> {
    async fn handle(&self, context: &Context, next: Next<'_>) -> Result<(), HandlerError> {
        (**self).handle(context, next).await
    }

    fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        (**self).settled(envelope, info, outcome);
    }

    fn backing_store(&self) -> Option<Arc<dyn Store>> {
        (**self).backing_store()
    }

    fn resource_id(&self) -> Option<usize> {
        (**self).resource_id()
    }

    fn takes_default_store(&self) -> bool {
        (**self).takes_default_store()
    }
}

type Handler<'a> = BoxFuture<'a, Result<(), HandlerError>>;

/// The rest of the middleware stack and the handler.
#[must_use = "if the handler is not run, the message is acknowledged without it"]
pub struct Next<'a> {
    rest: &'a [Arc<dyn Middleware>],
    stack: &'a MiddlewareStack,
    /// Set for RPC requests.
    request: Option<&'a Context>,
    last_wait: &'a LastWait,
    /// The keys that outer middleware has claimed, with the addresses of their stores.
    claimed: Vec<(usize, Uuid)>,
    handler: Handler<'a>,
}

impl<'a> Next<'a> {
    /// Runs the inner middleware and the handler.
    ///
    /// # Errors
    ///
    /// The error of the handler or an inner middleware.
    pub async fn run(self, context: &Context) -> Result<(), HandlerError> {
        match self.rest.split_first() {
            Some((first, rest)) => first.handle(context, Next { rest, ..self }).await,
            None => self.handler.await,
        }
    }

    /// Whether the message is an RPC request.
    #[must_use]
    pub const fn is_request(&self) -> bool {
        self.request.is_some()
    }

    /// Returns false if an outer middleware has claimed the key already, so that this one would wait for it.
    pub(crate) fn note_claim(&mut self, store: usize, key: Uuid) -> bool {
        let is_new = !self.claimed.contains(&(store, key));
        self.claimed.push((store, key));
        is_new
    }

    pub(crate) const fn stack(&self) -> &'a MiddlewareStack {
        self.stack
    }

    /// Waits for a condition of the handler, for example a permit. The wait ends early
    ///
    /// - when the subscription, worker or server stops, or after [`MAX_WAIT`]
    /// - for a request, when it is cancelled or shortly before its deadline
    ///
    /// Cancellation safe if `future` is.
    ///
    /// # Errors
    ///
    /// If the wait ended early. Return it unchanged: the message [returns to its
    /// queue](Self::release), or the caller receives the code
    /// [`NOT_HANDLED`](crate::codes::NOT_HANDLED).
    pub fn wait_for<F>(
        &self,
        future: F,
    ) -> impl Future<Output = Result<F::Output, HandlerError>> + Send + use<'a, F>
    where
        F: Future<Output: Send> + Send,
    {
        let (stopping, request, last_wait) = (&self.stack.stopping, self.request, self.last_wait);
        // A release that the broker counts would end in the dead-letter queue.
        let after_max_wait = if self.stack.is_release_uncounted {
            HandlerError::released
        } else {
            HandlerError::released_as_copy
        };
        async move {
            let _waiting = Waiting(last_wait);
            tokio::select! {
                biased;
                output = future => Ok(output),
                () = stopping.cancelled() => Err(HandlerError::released()),
                error = request_ended(request) => Err(error),
                () = sleep(MAX_WAIT) => Err(after_max_wait()),
            }
        }
    }

    /// Returns an error that makes the message return to its queue without counting a failure. It
    /// may be redelivered immediately.
    #[must_use = "return it as the error"]
    pub fn release(self) -> HandlerError {
        HandlerError::released()
    }
}

/// The time until it is dropped does not count as that of the handler.
struct Waiting<'a>(&'a LastWait);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set_now();
    }
}

async fn request_ended(request: Option<&Context>) -> HandlerError {
    let Some(context) = request else { return pending().await };
    let deadline = async {
        match context.time_to_reply() {
            Some(time) => sleep(time).await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        () = context.cancellation().cancelled() => {
            HandlerError::new(ErrorClass::Cancelled, "the request was cancelled")
        }
        () = deadline => {
            HandlerError::not_handled("a middleware delayed the request until its deadline")
        }
    }
}

impl fmt::Debug for Next<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").field("rest", &self.rest).finish_non_exhaustive()
    }
}

/// The middleware of one subscription, worker or server, outermost first.
#[derive(Debug, Default)]
pub(crate) struct MiddlewareStack {
    list: Vec<Arc<dyn Middleware>>,
    /// That of the service.
    default_store: Option<Arc<dyn Store>>,
    stopping: CancellationToken,
    tenant: Tenant,
    system: System,
    is_release_uncounted: bool,
    last_store_wait: Arc<LastWait>,
    obstacles: OnceLock<Obstacles>,
}

impl MiddlewareStack {
    pub(crate) fn push(&mut self, middleware: impl Middleware) {
        self.list.push(Arc::new(middleware));
    }

    /// Returns this stack inside `outer`.
    pub(crate) fn inside(&self, outer: &[Arc<dyn Middleware>]) -> Self {
        let list = outer.iter().chain(&self.list).cloned().collect();
        let default_store = self.default_store.clone();
        Self { list, default_store, stopping: self.stopping.clone(), ..Self::default() }
    }

    pub(crate) fn set_default_store(&mut self, store: &Arc<dyn Store>) {
        self.default_store.get_or_insert_with(|| Arc::clone(store));
    }

    pub(crate) const fn default_store(&self) -> Option<&Arc<dyn Store>> {
        self.default_store.as_ref()
    }

    /// Prepares the stack for the messages of a transport.
    pub(crate) fn on(self, transport: &Arc<dyn Transport>) -> Self {
        let is_release_uncounted = transport.capabilities().uncounted_release;
        let system = System::of(&**transport);
        Self { tenant: Tenant::of(transport), system, is_release_uncounted, ..self }
    }

    pub(super) const fn system(&self) -> &System {
        &self.system
    }

    /// Counts a message that a middleware has skipped.
    pub(crate) fn count_duplicate(&self, queue: &str) {
        metrics::skipped(&metrics::Queue::new(&self.system, queue), "duplicates");
    }

    pub(crate) const fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// After [`MAX_WAIT`], the message returns to its queue, because another instance may reach the store. It is held
    /// instead if that would count towards its delivery limit.
    pub(crate) fn store_wait(&self) -> StoreWait {
        let last = Arc::clone(&self.last_store_wait);
        let obstacles = self.obstacles.get().cloned();
        StoreWait::new(self.stopping.clone(), last, obstacles, self.is_release_uncounted)
    }

    /// Of several loops that share the stack, the first one shows its waits for a store.
    pub(super) fn report_to(&self, obstacles: &Obstacles) {
        self.obstacles.get_or_init(|| obstacles.clone());
    }

    pub(super) fn last_store_wait(&self) -> Option<Instant> {
        self.last_store_wait.get()
    }

    /// Returns the stores of this middleware, and of that around it.
    pub(crate) fn stores(&self, outer: &[Arc<dyn Middleware>]) -> Vec<Arc<dyn Store>> {
        let store_of = |it: &Arc<dyn Middleware>| {
            it.backing_store()
                .or_else(|| self.default_store.clone().filter(|_| it.takes_default_store()))
        };
        outer.iter().chain(&self.list).filter_map(store_of).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn check(&self, operation: &'static str) -> Result<(), Error> {
        let ids: Vec<_> =
            self.list.iter().filter_map(|middleware| middleware.resource_id()).collect();
        if ids.iter().enumerate().all(|(index, id)| !ids[..index].contains(id)) {
            return Ok(());
        }
        let why = "a middleware was added twice and would wait for itself; add it once";
        Err(Error::new(ErrorKind::Invalid, operation, why))
    }

    pub(crate) async fn run(
        &self,
        received: &Received<'_>,
        context: &Context,
        handler: Handler<'_>,
    ) -> Result<(), HandlerError> {
        let (request, last_wait) = (context.reply_format().map(|_| context), received.last_wait);
        Next { rest: &self.list, stack: self, request, last_wait, claimed: Vec::new(), handler }
            .run(context)
            .await
    }

    /// Cancelled when no more messages are received.
    pub(crate) const fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    pub(crate) fn stop(&self) {
        self.stopping.cancel();
    }

    pub(crate) fn settled(&self, envelope: &Envelope, info: &DeliveryInfo, outcome: Outcome) {
        for middleware in &self.list {
            let call = AssertUnwindSafe(|| middleware.settled(envelope, info, outcome));
            // The message must be settled anyway.
            if catch_unwind(call).is_err() {
                tracing::error!(?middleware, "middleware panicked when a message was settled");
            }
        }
    }
}
