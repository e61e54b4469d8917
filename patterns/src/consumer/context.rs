use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use postrider_core::{Address, DeliveryInfo, Env, Envelope, HeaderValue, Message};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    FailedRequests, Format, KeySource, Received, TaskResult, sends::Sends, store_wait::Pauses,
};
use crate::{
    error::HandlerError,
    message::{derived_id, headers, tick_of},
    telemetry::forward_trace,
};

pub(crate) type ProgressCallback = Arc<dyn Fn(f64, &str) + Send + Sync>;

/// The message that a handler receives, with its metadata. Cloning is cheap.
#[derive(Clone)]
pub struct Context(Arc<Inner>);

struct Inner {
    envelope: Arc<Envelope>,
    info: DeliveryInfo,
    env: Env,
    deadline: Option<DateTime<Utc>>,
    idempotency_key: Option<Uuid>,
    /// The end of the time to live of a task.
    expires: Option<Instant>,
    /// Whether it may have crashed its process, although no broker has counted that.
    is_suspect: bool,
    /// Shared by all handlers.
    abort: CancellationToken,
    /// A child of `abort`, created on first use.
    cancellation: OnceLock<CancellationToken>,
    progress: Option<ProgressCallback>,
    /// Set for requests.
    reply_format: Option<Format>,
    key_source: OnceLock<KeySource>,
    task_result: Option<TaskResult>,
    /// Whether this run of the handler has a [`Completion`](crate::rpc::Completion).
    is_committing: AtomicBool,
    /// The sum of the versions of the entities that this run of the handler has tried to save.
    entity_versions: AtomicU64,
    /// Whether the reply to a query comes from a cache.
    is_cached: AtomicBool,
    pauses: Pauses,
    sends: Sends,
}

impl Context {
    /// Creates a context to call a handler in a test. It has a new message ID and is the first attempt.
    ///
    /// # Example
    ///
    /// ```
    /// use postrider::{Context, HandlerError};
    ///
    /// async fn greet(name: String, context: Context) -> Result<String, HandlerError> {
    ///     Ok(format!("Hello {name}, attempt {}", context.attempt()))
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), HandlerError> {
    /// assert_eq!(greet("Ann".into(), Context::for_test()).await?, "Hello Ann, attempt 1");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn for_test() -> Self {
        let id = Env::system().new_id().to_string();
        Self::for_test_with(Message::new("").with_message_id(id), 1)
    }

    /// As [`for_test`](Self::for_test), for handlers that read headers or other properties of the message, or the
    /// attempt. The [idempotency key](Self::idempotency_key) depends only on the message ID.
    #[must_use]
    pub fn for_test_with(message: Message, attempt: u32) -> Self {
        let mut info = DeliveryInfo::first("test".into());
        info.attempt = attempt;
        info.redelivered = attempt > 1;
        let key = message.message_id.as_ref().map(|id| derived_id([id.as_bytes()]));
        let envelope = Arc::new(Envelope::new(Address::queue("test"), message));
        Self::new(envelope, info, Env::system(), &CancellationToken::new())
            .with_idempotency_key(key)
            .with_key_source(Some(KeySource::Test))
    }

    pub(crate) fn new(
        envelope: Arc<Envelope>,
        info: DeliveryInfo,
        env: Env,
        abort: &CancellationToken,
    ) -> Self {
        Self(Arc::new(Inner {
            deadline: envelope.message.deadline,
            idempotency_key: None,
            expires: None,
            is_suspect: false,
            envelope,
            info,
            env,
            abort: abort.clone(),
            cancellation: OnceLock::new(),
            progress: None,
            reply_format: None,
            key_source: OnceLock::new(),
            task_result: None,
            is_committing: AtomicBool::new(false),
            entity_versions: AtomicU64::new(0),
            is_cached: AtomicBool::new(false),
            pauses: Pauses::default(),
            sends: Sends::default(),
        }))
    }

    /// Has no effect on a clone.
    pub(super) fn of_delivery(mut self, received: &Received<'_>) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.expires = received.expires;
            inner.is_suspect = received.stored.is_some_and(|stored| stored.is_suspect);
            inner.sends = Sends::tracked(None);
        }
        self
    }

    /// Tracks the sends of a request that has an idempotency key. Has no effect on a clone.
    pub(crate) fn of_request(mut self, requests: Option<&Arc<FailedRequests>>) -> Self {
        if let Some((inner, requests)) = Arc::get_mut(&mut self.0).zip(requests) {
            inner.sends = Sends::tracked(Some(Arc::clone(requests)));
        }
        self
    }

    /// Returns a context for one attempt of a saga's local step, which has this one as its cause.
    pub(crate) fn of_step(
        &self,
        key: Uuid,
        began: DateTime<Utc>,
        requests: &Arc<FailedRequests>,
    ) -> Self {
        let mut envelope = (*self.0.envelope).clone();
        envelope.message.timestamp = Some(began);
        Self::new(Arc::new(envelope), self.0.info.clone(), self.0.env.clone(), &self.0.abort)
            .with_idempotency_key(Some(key))
            .of_request(Some(requests))
    }

    pub(super) fn sends(&self) -> &Sends {
        &self.0.sends
    }

    /// Call it right before the handler, which middleware and batches can delay.
    pub(crate) fn check_expiry(&self) -> Result<(), HandlerError> {
        match self.0.expires {
            Some(expires) if self.0.env.now() >= expires => Err(HandlerError::expired()),
            _ => Ok(()),
        }
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.0.is_suspect
    }

    /// Has no effect on a clone.
    pub(crate) fn with_deadline(mut self, deadline: Option<DateTime<Utc>>) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.deadline = deadline;
        }
        self
    }

    /// Has no effect on a clone.
    pub(crate) fn with_idempotency_key(mut self, key: Option<Uuid>) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.idempotency_key = key;
        }
        self
    }

    /// Has no effect on a clone.
    pub(crate) fn with_progress(mut self, progress: Option<ProgressCallback>) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.progress = progress;
        }
        self
    }

    /// Has no effect on a clone.
    pub(crate) fn with_reply_format(mut self, format: Format) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.reply_format = Some(format);
        }
        self
    }

    /// Has no effect on a clone.
    pub(crate) fn with_task_result(mut self, result: TaskResult) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.0) {
            inner.task_result = Some(result);
        }
        self
    }

    pub(crate) fn task_result(&self) -> Option<&TaskResult> {
        self.0.task_result.as_ref()
    }

    pub(crate) fn reply_format(&self) -> Option<Format> {
        self.0.reply_format
    }

    pub(crate) fn with_key_source(self, source: Option<KeySource>) -> Self {
        if let Some(source) = source {
            self.offer_key_source(source);
        }
        self
    }

    /// The first source stays, because a handler commits one key.
    pub(crate) fn offer_key_source(&self, source: KeySource) {
        self.0.key_source.get_or_init(|| source);
    }

    pub(crate) fn key_source(&self) -> Option<&KeySource> {
        self.0.key_source.get()
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.0.is_committing.load(Ordering::Relaxed)
    }

    pub(crate) fn set_committing(&self, is_committing: bool) {
        self.0.is_committing.store(is_committing, Ordering::Relaxed);
    }

    pub(crate) fn note_entity_version(&self, version: u64) {
        self.0.entity_versions.fetch_add(version, Ordering::Relaxed);
    }

    /// If the result differs from that after the previous run, other writers have changed an entity in between.
    pub(crate) fn take_entity_versions(&self) -> u64 {
        self.0.entity_versions.swap(0, Ordering::Relaxed)
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.0.is_cached.load(Ordering::Relaxed)
    }

    pub(crate) fn set_cached(&self) {
        self.0.is_cached.store(true, Ordering::Relaxed);
    }

    /// Runs a future whose time does not count towards the timeout of the handler.
    pub(crate) async fn outside_timeout<F: Future>(&self, future: F) -> F::Output {
        self.0.pauses.during(future).await
    }

    pub(super) fn time_outside_timeout(&self) -> Duration {
        self.0.pauses.total()
    }

    pub(crate) fn envelope(&self) -> &Arc<Envelope> {
        &self.0.envelope
    }

    pub(super) fn info(&self) -> &DeliveryInfo {
        &self.0.info
    }

    /// Creates no token, unlike [`cancellation`](Self::cancellation).
    pub(super) fn is_cancelled(&self) -> bool {
        self.0.cancellation.get().unwrap_or(&self.0.abort).is_cancelled()
    }

    pub(crate) fn cancel(&self) {
        self.cancellation().cancel();
    }

    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The received message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.0.envelope.message
    }

    /// The address that the message was published to.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.0.envelope.address
    }

    /// The queue that delivered the message.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.0.info.queue
    }

    /// The attempt, starting at 1: [`DeliveryInfo::attempt`] plus the retries within this process.
    ///
    /// It rises after each failure: an error, a panic, a timeout, a crash or a lost connection. It also rises when the message
    /// returns to its queue for another reason, which normally uses up no retry:
    ///
    /// - The worker stops, or is paused.
    /// - The broker takes back the worker's messages at a consumer timeout.
    /// - On RabbitMQ, the worker lowers its prefetch.
    /// - The worker returns a stored task that found no free handler.
    /// - Middleware releases the message, for example after it has waited for 5 minutes.
    /// - An ordered subscription hands a partition to another instance.
    ///
    /// Postponing and parking do not raise it, and a redrive resets it.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.info.attempt
    }

    /// The message ID.
    #[must_use]
    pub fn message_id(&self) -> Option<&str> {
        self.message().message_id.as_deref()
    }

    /// The correlation ID of the message.
    #[must_use]
    pub fn correlation_id(&self) -> Option<&str> {
        self.message().correlation_id.as_deref()
    }

    /// The conversation of this message and of all messages sent from this context.
    #[must_use]
    pub fn conversation_id(&self) -> Option<&str> {
        self.message()
            .headers
            .get(headers::CONVERSATION_ID)
            .and_then(HeaderValue::as_text)
            .or_else(|| self.correlation_id())
            .or_else(|| self.message_id())
    }

    /// Identifies an RPC request with an idempotency key. It stays the same if the request is repeated.
    ///
    /// Pass it to external systems, such as a payment provider. After a crash or a failure, the handler runs again for
    /// the same request, and the external system recognises the repeated call. It is a hash of the client's key, which
    /// may not be unique among clients and methods.
    #[must_use]
    pub fn idempotency_key(&self) -> Option<Uuid> {
        self.0.idempotency_key
    }

    /// The scheduled time of a task from a schedule that was [set at run time](crate::Schedules::set), also if it is late. For a
    /// manual run, the time of the request.
    #[must_use]
    pub fn tick(&self) -> Option<DateTime<Utc>> {
        tick_of(self.message())
    }

    /// The time after which the result is no longer needed.
    #[must_use]
    pub fn deadline(&self) -> Option<DateTime<Utc>> {
        self.0.deadline
    }

    /// The time until the [`deadline`](Self::deadline), or zero if it has passed.
    #[must_use]
    pub fn remaining(&self) -> Option<Duration> {
        let remaining = self.deadline()? - self.0.env.timestamp();
        Some(remaining.to_std().unwrap_or(Duration::ZERO))
    }

    /// Leaves some time for sending the reply.
    pub(crate) fn time_to_reply(&self) -> Option<Duration> {
        self.remaining().map(|remaining| remaining - reply_margin(remaining))
    }

    /// The clock, random numbers and host of the transport.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.0.env
    }

    /// A token that is cancelled when the result is no longer needed:
    ///
    /// - in an RPC server, when the caller cancels the call or its deadline passes
    /// - in a worker, when the task is [cancelled](crate::WorkQueue::cancel)
    /// - when the handler exceeds its timeout, or is still running at the deadline of
    ///   [`Running::stop`](crate::Running::stop)
    /// - when the broker [revokes](postrider_core::Revocation) the deliveries of the consumer
    ///
    /// In the last two cases the handler is also dropped, so only tasks that it has spawned can react.
    #[must_use]
    pub fn cancellation(&self) -> &CancellationToken {
        self.0.cancellation.get_or_init(|| self.0.abort.child_token())
    }

    /// Reports the progress of a tracked or stored task: a fraction from 0 to 1, and a text
    /// for people. Does not wait. More than four reports a second are dropped.
    pub fn progress(&self, fraction: f64, message: &str) {
        if let Some(progress) = &self.0.progress {
            progress(fraction, message);
        }
    }

    pub(crate) fn mark_caused(&self, message: &mut Message) {
        if let Some(id) = self.message_id() {
            message.causation_id = Some(id.to_owned().into());
        }
        if let Some(id) = self.conversation_id() {
            message.correlation_id = Some(id.to_owned().into());
        }
        forward_trace(self.message(), message);
    }
}

fn reply_margin(remaining: Duration) -> Duration {
    (remaining / 10).min(Duration::from_millis(50))
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("address", self.address())
            .field("info", &self.0.info)
            .field("message_id", &self.message_id())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_time_to_send_the_reply() {
        let millis = |remaining| reply_margin(Duration::from_millis(remaining)).as_millis();
        assert_eq!([millis(60_000), millis(500), millis(100), millis(0)], [50, 50, 10, 0]);
    }
}
