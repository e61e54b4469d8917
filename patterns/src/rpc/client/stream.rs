//! An interrupted stream is not resumed, because another run of the request may return other items.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    sync::Arc,
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use futures_util::Stream;
use postrider_core::{Envelope, Error, ErrorKind, HeaderValue, Message, clamp_setting};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use super::{
    CallOptions, RpcClient,
    call::Call,
    call_options::MAX_TIMEOUT,
    pending_calls::{PendingGuard, RepliesReceiver},
    request_reply::{CancelOnDrop, Inner, whole_millis},
};
use crate::{
    consumer::Context,
    message::headers,
    rpc::{Request, RpcError, control, wire},
    telemetry::Operation,
};

/// Number of checks within the idle timeout. Each sends the credit again, because it may have been
/// lost.
const IDLE_CHECKS: u32 = 4;

/// Options of a call with a streamed reply.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StreamOptions {
    /// The maximum number of items in flight, from 1 to 10,000. Default: 32.
    pub window: u16,
    /// The maximum time without a message from the server, from 4 milliseconds to a day. The server sends one at
    /// least every 5 seconds. Default: the timeout of the client. Zero is an error.
    pub idle_timeout: Option<Duration>,
    /// The timeout for the whole stream, at most a day. Default: none.
    pub timeout: Option<Duration>,
    /// The context of the handler that makes the call. Default: none.
    pub parent: Option<Context>,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self { window: 32, idle_timeout: None, timeout: None, parent: None }
    }
}

impl StreamOptions {
    /// Sets [`window`](Self::window).
    #[must_use]
    pub const fn with_window(mut self, items: u16) -> Self {
        self.window = items;
        self
    }

    /// Sets [`idle_timeout`](Self::idle_timeout).
    #[must_use]
    pub const fn with_idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = Some(timeout);
        self
    }

    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets [`parent`](Self::parent). The stream belongs to the conversation of the handler's
    /// message, and ends before the handler's deadline.
    #[must_use]
    pub fn within(mut self, context: &Context) -> Self {
        self.parent = Some(context.clone());
        self
    }
}

/// The items of a streamed reply, in order and without gaps.
///
/// The stream ends after the last item or an error: the error of the service, or
/// [`RpcError::StreamBroken`] with the number of received items if the connection or server was
/// lost. Dropping the stream cancels the call.
pub struct ReplyStream<T> {
    inner: Arc<Inner>,
    service: String,
    method: String,
    pending: PendingGuard,
    replies: RepliesReceiver,
    window: u64,
    next: u64,
    /// The number of items that the server may send in total.
    credit: u64,
    source: Option<Source>,
    idle_timeout: Duration,
    idle_checks: u32,
    /// The next idle check, or the deadline.
    timer: Pin<Box<Sleep>>,
    deadline: Option<Instant>,
    timeout: Duration,
    is_finished: bool,
    operation: Option<Operation>,
    items: PhantomData<fn() -> T>,
}

/// The run of the request that sends the items.
#[derive(Debug, PartialEq, Eq)]
struct Source {
    run: String,
    control_queue: String,
}

fn run_of(frame: &Message) -> Option<&str> {
    frame.headers.get(headers::STREAM_RUN).and_then(HeaderValue::as_text)
}

impl Source {
    fn of(frame: &Message) -> Option<Self> {
        let (run, control_queue) = (run_of(frame)?, frame.reply_to.as_deref()?);
        Some(Self { run: run.to_owned(), control_queue: control_queue.to_owned() })
    }
}

impl RpcClient {
    /// Calls a method that returns a stream. Methods with a single reply return a stream of one
    /// item.
    ///
    /// Dropping the future cancels the call.
    ///
    /// # Errors
    ///
    /// As [`call`](Self::call), until the broker has accepted the request. The stream returns later
    /// errors. [`ErrorKind::Invalid`] for an idle timeout of zero.
    pub async fn call_stream<R: Request>(
        &self,
        service: &str,
        request: &R,
        options: StreamOptions,
    ) -> Result<ReplyStream<R::Reply>, RpcError> {
        self.open_stream(service, (R::METHOD, R::PARAMS_VERSION), request, options).await
    }

    /// Calls a method by name, as [`call_stream`](Self::call_stream).
    ///
    /// # Errors
    ///
    /// As [`call_stream`](Self::call_stream).
    pub async fn call_stream_named<P, T>(
        &self,
        service: &str,
        method: &str,
        params: &P,
        options: StreamOptions,
    ) -> Result<ReplyStream<T>, RpcError>
    where
        P: Serialize + Sync + ?Sized,
        T: DeserializeOwned,
    {
        self.open_stream(service, (method, 1), params, options).await
    }

    async fn open_stream<P: Serialize + Sync + ?Sized, T: DeserializeOwned>(
        &self,
        service: &str,
        (method, version): (&str, u32),
        params: &P,
        options: StreamOptions,
    ) -> Result<ReplyStream<T>, RpcError> {
        let inner = &*self.inner;
        let StreamOptions { window, idle_timeout, timeout, parent } = options;
        let window = u64::from(clamp_setting("StreamOptions::window", window, 1..=10_000));
        if idle_timeout.is_some_and(|timeout| timeout.is_zero()) {
            let why = "the idle timeout must not be zero; use more than 5 seconds";
            return Err(Error::new(ErrorKind::Invalid, "call", why).into());
        }
        let idle_timeout = clamp_setting(
            "StreamOptions::idle_timeout",
            idle_timeout.unwrap_or(inner.timeout),
            Duration::from_millis(IDLE_CHECKS.into())..=MAX_TIMEOUT,
        );
        let has_deadline =
            timeout.is_some() || parent.as_ref().is_some_and(|parent| parent.deadline().is_some());
        let timeout = timeout.or(Some(MAX_TIMEOUT));
        let options =
            CallOptions { timeout, parent, ..CallOptions::default().with_version(version) };
        let call = inner.call(service, method, &options)?;
        let mut request = inner.request(&call, params, &options)?;
        let operation = Operation::call(inner.env(), &inner.system, &call.address, &mut request);
        request.headers.set(headers::STREAM_CREDIT, control::count_header(window));
        if !has_deadline {
            request.deadline = None;
        }
        let send_timeout = idle_timeout.min(call.timeout);
        request.ttl = Some(whole_millis(send_timeout));
        // The last frame and keep-alive frames need no credit.
        let capacity = usize::try_from(window).unwrap_or(usize::MAX) + 4;
        let (pending, replies) = inner.pending.add_with_replies(capacity)?;
        request.correlation_id = Some(pending.correlation_id().into());
        let envelope = Envelope::new(call.address.clone(), request);
        inner.start_stream(&call, &pending, envelope, send_timeout).await?;
        Ok(ReplyStream {
            inner: Arc::clone(&self.inner),
            service: service.to_owned(),
            method: method.to_owned(),
            pending,
            replies,
            window,
            next: 0,
            credit: window,
            source: None,
            idle_timeout,
            idle_checks: 0,
            timer: Box::pin(sleep(idle_timeout / IDLE_CHECKS)),
            deadline: has_deadline.then_some(call.deadline),
            timeout: call.timeout,
            is_finished: false,
            operation: Some(operation),
            items: PhantomData,
        })
    }
}

impl Inner {
    /// Sends a request and waits until the broker has accepted it. Cancels the call after the
    /// timeout, because the request may still arrive.
    async fn start_stream(
        &self,
        call: &Call<'_>,
        pending: &PendingGuard,
        envelope: Envelope,
        timeout: Duration,
    ) -> Result<(), RpcError> {
        let mut cancel = CancelOnDrop::new(self, call, pending);
        let sending = async {
            let bytes = envelope.message.body.len() as u64;
            let confirm = self.send(call, pending, envelope).await?;
            let sent_at = self.env().now();
            self.explain_verdict(call, bytes, sent_at, confirm.await).await?;
            self.set_sent(pending)
        };
        let Ok(sent) = timeout_at(self.env().now() + timeout, sending).await else {
            return Err(call.not_sent_within(timeout));
        };
        cancel.disarm();
        sent
    }
}

enum Frame<T> {
    Item(T),
    End,
    /// A keep-alive frame, or a repeated item.
    Other,
}

impl<T: DeserializeOwned> ReplyStream<T> {
    fn broken(&self, reason: impl Into<String>) -> RpcError {
        RpcError::StreamBroken { resume_from: self.next, reason: reason.into() }
    }

    fn decode(&mut self, frame: &Message) -> Result<Frame<T>, RpcError> {
        let limits = self.inner.limits;
        match &self.source {
            Some(source) if run_of(frame) == Some(&*source.run) => {}
            // An earlier run has sent keep-alive frames at most.
            _ if self.next == 0 => self.source = Source::of(frame),
            _ => {
                return Err(
                    self.broken("the server was lost, and another one started the stream again")
                );
            }
        }
        if self.source.is_none() {
            // A single reply, or an error before the first item.
            let item = wire::decode_reply(frame, limits)?;
            self.finish(None);
            return Ok(Frame::Item(item));
        }
        let seq = frame.headers.get(headers::STREAM_SEQ).and_then(HeaderValue::as_int);
        let seq = seq.and_then(|seq| u64::try_from(seq).ok());
        let Some(seq) = seq.filter(|seq| *seq >= self.next) else { return Ok(Frame::Other) };
        if seq > self.next {
            return Err(self.broken(format!("received item {seq} instead")));
        }
        let is_end = frame.headers.get(headers::STREAM_END).and_then(HeaderValue::as_bool);
        if is_end == Some(true) {
            return Ok(Frame::End);
        }
        let item = wire::decode_reply(frame, limits)?;
        self.next += 1;
        if self.credit - self.next <= self.window / 2 {
            self.credit = self.next + self.window;
            self.send_credit();
        }
        Ok(Frame::Item(item))
    }

    fn fail(&mut self, error: RpcError) -> Poll<Option<Result<T, RpcError>>> {
        self.cancel(Some(error.class().as_str()));
        Poll::Ready(Some(Err(error)))
    }
}

impl<T> ReplyStream<T> {
    fn send_credit(&self) {
        if let Some(source) = &self.source {
            self.inner.control.credit(&source.control_queue, &self.pending, self.credit);
        }
    }

    fn reset_timer(&mut self) {
        let next_check = self.inner.env().now() + self.idle_timeout / IDLE_CHECKS;
        let wake_at = self.deadline.map_or(next_check, |deadline| deadline.min(next_check));
        self.timer.as_mut().reset(wake_at);
    }

    fn is_timed_out(&self) -> bool {
        self.deadline.is_some_and(|deadline| self.inner.env().now() >= deadline)
    }

    fn finish(&mut self, error_type: Option<&'static str>) {
        self.is_finished = true;
        if let Some(operation) = self.operation.take() {
            operation.end(error_type);
        }
    }

    fn cancel(&mut self, error_type: Option<&'static str>) {
        if !self.is_finished {
            self.finish(error_type);
            self.inner.control.cancel(&self.service, &self.pending);
        }
    }
}

impl<T: DeserializeOwned> Stream for ReplyStream<T> {
    type Item = Result<T, RpcError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if this.is_finished {
                return Poll::Ready(None);
            }
            // Also applies while there are buffered items.
            if this.is_timed_out() {
                let (service, method) = (this.service.clone(), this.method.clone());
                let after = this.timeout;
                return this.fail(RpcError::TimedOut { service, method, after });
            }
            match this.replies.poll_recv(cx) {
                Poll::Ready(Ok(envelope)) => {
                    this.idle_checks = 0;
                    this.reset_timer();
                    match this.decode(&envelope.message) {
                        Ok(Frame::Item(item)) => return Poll::Ready(Some(Ok(item))),
                        Ok(Frame::End) => this.finish(None),
                        Ok(Frame::Other) => {}
                        Err(error) => return this.fail(error),
                    }
                }
                Poll::Ready(Err(cause)) => {
                    let error = this.broken(&*cause);
                    return this.fail(error);
                }
                Poll::Pending => {
                    if this.timer.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                    if this.is_timed_out() {
                        continue;
                    }
                    this.idle_checks += 1;
                    if this.idle_checks >= IDLE_CHECKS {
                        let why = format!("the server sent nothing for {:?}", this.idle_timeout);
                        let error = this.broken(why);
                        return this.fail(error);
                    }
                    this.send_credit();
                    this.reset_timer();
                }
            }
        }
    }
}

impl<T> Drop for ReplyStream<T> {
    fn drop(&mut self) {
        self.cancel(None);
    }
}

impl<T> fmt::Debug for ReplyStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyStream")
            .field("service", &self.service)
            .field("method", &self.method)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}
