//! Runs the handler of one request, and stores and publishes its reply.

use std::{pin::pin, time::Duration};

use postrider_core::{Escaped, HeaderValue, Message};
use tokio::time::{sleep, timeout};

use super::{
    active_calls::CallGuard,
    completion::retry_conflicts,
    method::{Handler, Items},
    processor::{Processor, Request},
    request_mark,
    stream_sender::{StreamOutcome, StreamSender},
    withdraw::step_handler,
};
use crate::{
    background::query_scope,
    codec::Body,
    consumer::{AttemptTimer, Context, Count, Disposition, Received, catch_panic},
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    idempotency::{Claim, ClaimGuard, ClaimStatus, StoredReply, run_step},
    message::headers,
    rpc::{Bus, control, repeats::first_key},
    store::Aftermath,
    version::{self, Accepts},
};

const MAX_SMALL_REPLY_BYTES: usize = 64 << 10;

pub(super) struct Run<'a> {
    pub(super) server: &'a Processor,
    pub(super) request: Request<'a>,
    pub(super) accepts: &'a Accepts,
    pub(super) context: &'a Context,
    pub(super) call: CallGuard<'a>,
    pub(super) received: &'a Received<'a>,
}

impl Run<'_> {
    /// Returns whether the server stops while the caller still waits. Another server can then
    /// handle the request.
    fn is_interrupted(&self) -> bool {
        self.received.abort.is_cancelled() && !self.call.is_cancelled()
    }

    /// Keeps a request whose sender would not learn of its failure, and so could not repeat it. A rejection is its result.
    fn keep_unheard(&self, error: Option<&HandlerError>) -> Option<Disposition> {
        let error = error.filter(|_| self.request.message.reply_to.is_none())?;
        if error.is_outage() {
            return Some(Disposition::Outage(error.clone()));
        }
        let is_settled = error.class() == ErrorClass::Rejected || self.call.is_cancelled();
        (self.server.is_unheard(&self.request) && !is_settled)
            .then(|| Disposition::DeadLetter(error.clone()))
    }

    /// Lets a repeat of a failed request skip what its handler has sent. Call it while the key is claimed.
    async fn keep_progress(&self, progress: String) {
        /// The caller waits for its error, whose cause may be the store.
        const MAX_TIME: Duration = Duration::from_secs(1);

        let Some(key) = self.context.idempotency_key() else { return };
        let time = self.context.time_to_reply().filter(|time| !time.is_zero());
        let time = time.map_or(MAX_TIME, |time| time.min(MAX_TIME));
        let written = timeout(time, self.server.failed_requests.write(key, progress)).await;
        if !matches!(written, Ok(Ok(()))) {
            tracing::warn!("sends of a failed request not stored; a repeat will send them again");
        }
    }

    fn must_release<T>(&self, outcome: &Result<T, HandlerError>) -> bool {
        let Err(error) = outcome else { return false };
        let is_interrupted =
            error.class() == ErrorClass::Cancelled && self.received.abort.is_cancelled();
        (error.is_released() || is_interrupted) && !self.call.is_cancelled()
    }

    pub(super) async fn reply(&self, handler: &Handler<Body>) -> Disposition {
        let outcome = self.run(handler).await;
        if self.must_release(&outcome) {
            return Disposition::Release;
        }
        if let Some(kept) = self.keep_unheard(outcome.as_ref().err()) {
            return kept;
        }
        self.publish(self.encode(outcome.as_ref())).await
    }

    /// Returns the stored reply to a repeated request. Otherwise calls the handler and stores its
    /// reply.
    pub(super) async fn reply_once(&self, handler: &Handler<Body>, claim: Claim) -> Disposition {
        let mut claim = ClaimGuard::new(&*self.server.idempotency_store, claim);
        let remaining = self.context.remaining().unwrap_or(Duration::MAX);
        let stored = tokio::select! {
            biased;
            () = self.context.cancellation().cancelled() => {
                if self.is_interrupted() {
                    return Disposition::Release;
                }
                self.server.count(Count::Cancelled);
                return Disposition::Ack;
            }
            stored = claim.acquire() => stored,
            () = sleep(remaining) => Err(HandlerError::new(
                ErrorClass::DeadlineExceeded,
                "an earlier copy of the request was not finished before the deadline",
            )),
        };
        match stored {
            Ok(None) => {}
            Ok(Some(stored)) => return self.replay(stored).await,
            Err(error) => {
                return match self.keep_unheard(Some(&error)) {
                    Some(kept) => kept,
                    None => self.publish(self.encode(Err(&error))).await,
                };
            }
        }
        // A renewal would conflict with the transaction of the handler.
        let is_committing = || self.context.is_committing();
        let outcome = claim.run_with_pauses(self.run(handler), is_committing).await;
        if let Some(progress) = self.context.end_sends(outcome.as_ref().err()) {
            Box::pin(self.keep_progress(progress)).await;
        }
        if outcome.is_err()
            && is_committing()
            && let Ok(ClaimStatus::Completed(Some(stored))) = claim.try_acquire().await
        {
            // The handler has committed its effects, with this reply, before it failed.
            return self.replay(stored).await;
        }
        if outcome.as_ref().is_err_and(HandlerError::is_unhandled) {
            claim.set_unhandled();
        }
        if self.must_release(&outcome) {
            return Disposition::Release;
        }
        let error = outcome.as_ref().err();
        if let Some(kept) = self.keep_unheard(error) {
            return kept;
        }
        let reply = self.encode(outcome.as_ref());
        // A refusal under a derived key is not stored, because the sender's retry uses the same key.
        let is_derived = self.request.message.headers.get(headers::DERIVED_KEY).is_some();
        let is_final = error.is_none_or(|error| !error.class().is_retryable() && !is_derived);
        match reply {
            Some(reply) if is_final => self.store_and_publish(claim, reply).await,
            reply => {
                drop(claim);
                self.publish(reply).await
            }
        }
    }

    /// Stores the reply first, so that it is not lost in a crash. If the store does not respond, the caller still receives
    /// it before its deadline.
    async fn store_and_publish(&self, mut claim: ClaimGuard<'_>, reply: Message) -> Disposition {
        let content_type = reply.content_type.as_deref().unwrap_or_default();
        let mut stored = StoredReply::new(content_type, reply.body.clone(), reply.headers.clone());
        version::header::write(&mut stored.headers, self.request.format.version);
        request_mark::write(&mut stored.headers, self.context);
        let mut storing = pin!(async move {
            if let Err(error) = claim.complete(Some(stored)).await {
                tracing::error!(
                    error = %Escaped(&error),
                    "reply not stored; a repeated request will be handled again"
                );
            }
        });
        let time = self.context.time_to_reply().filter(|time| !time.is_zero());
        let is_stored = timeout(time.unwrap_or(Duration::MAX), &mut storing).await.is_ok();
        let rest = async {
            if !is_stored {
                storing.await;
            }
        };
        tokio::join!(self.publish(Some(reply)), rest).0
    }

    async fn replay(&self, mut stored: StoredReply) -> Disposition {
        self.server.count(Count::Replayed);
        if let Err(error) = request_mark::check(&mut stored.headers, self.context) {
            return self.publish(self.encode(Err(&error))).await;
        }
        let first = version::header::read(&stored.headers).ok().flatten().unwrap_or(1);
        let now = self.request.format.version;
        // Only versions that are converted into each other have the same reply.
        if first != now
            && !self.accepts.known.contains(&first)
            && stored.headers.get(headers::ERROR_CLASS).is_none()
        {
            let why = format!(
                "a request with this key has succeeded as version {first}, so it has no reply of version {now}"
            );
            let error = HandlerError::unsupported(why).with_code(codes::UNKNOWN_VERSION);
            return self.publish(self.encode(Err(&error))).await;
        }
        let mut reply = Message::new(stored.body).with_content_type(stored.content_type);
        reply.headers = stored.headers;
        self.publish(Some(reply)).await
    }

    async fn run(&self, handler: &Handler<Body>) -> Result<Body, HandlerError> {
        let mut reply = None;
        let handling = async {
            let has = |name| self.request.message.headers.get(name).is_some();
            let is_of_saga = has(headers::SAGA_ID) || has(headers::UNDONE_STEP);
            reply = Some(match is_of_saga {
                // Boxed, because this future is part of that of each request.
                true => Box::pin(self.call_for_saga(handler)).await?,
                false => self.call_handler(handler).await?,
            });
            Ok(())
        };
        self.with_middleware(handling).await?;
        reply.ok_or_else(not_answered)
    }

    /// Marks what a step saves, and keeps an undo from saving if its step has not.
    async fn call_for_saga(&self, handler: &Handler<Body>) -> Result<Body, HandlerError> {
        let text = |name| self.request.message.headers.get(name).and_then(HeaderValue::as_text);
        let (handling, is_atomic) = (self.call_handler(handler), self.accepts.is_atomic);
        let key = self.request.command_id.or(text(headers::IDEMPOTENCY_KEY));
        match (text(headers::UNDONE_STEP).map(Aftermath::of_header), key) {
            // An atomic undo can only commit, and might reject because there is nothing to undo.
            (Some(aftermath), _) if is_atomic => Err(aftermath.refusal()),
            (Some(aftermath), _) => aftermath.undo(handling).await,
            (None, Some(key)) if !is_atomic => {
                let Processor { service, replies, reaches, .. } = self.server;
                let key = first_key(key).unwrap_or(key);
                let (outcome, has_prepared_result) =
                    run_step(key, self.context.env(), handling).await;
                let handler = step_handler(service, replies.bus, self.accepts);
                reaches.learn(handler, has_prepared_result, outcome.is_ok()).await;
                outcome
            }
            (None, _) => handling.await,
        }
    }

    async fn call_handler<T>(&self, handler: &Handler<T>) -> Result<T, HandlerError> {
        let format = self.request.format;
        let run = || catch_panic(async { handler(format, self.context.clone()).await });
        let is_query = matches!(self.server.replies.bus, Some(Bus::Queries));
        let remaining = is_query.then(|| self.context.remaining()).flatten();
        if self.accepts.entity_type.is_some() {
            let _member = self.server.crowds.get(&*self.received.info.queue).map(|it| it.join());
            // Boxed, because this future is part of that of each request.
            return Box::pin(self.received.lending_slot(retry_conflicts(self.context, run))).await;
        }
        match query_scope::run(remaining, retry_conflicts(self.context, run)).await {
            (Err(_), Some(cause)) if is_query => {
                Err(HandlerError::unreadable_entity(self.request.method, &cause))
            }
            (outcome, _) => outcome,
        }
    }

    async fn with_middleware(
        &self,
        handling: impl Future<Output = Result<(), HandlerError>> + Send,
    ) -> Result<(), HandlerError> {
        let middleware = &self.server.middleware;
        let attempt = AttemptTimer::start(self.context, middleware);
        let result = if middleware.is_empty() {
            self.cancel_at_deadline(handling).await
        } else {
            let handling = middleware.run(self.received, self.context, Box::pin(handling));
            self.cancel_at_deadline(catch_panic(handling)).await
        };
        attempt.end(&result);
        result
    }

    /// Notifies the handler at the deadline, and continues to wait for it.
    async fn cancel_at_deadline<T>(&self, handling: impl Future<Output = T>) -> T {
        let mut handling = pin!(handling);
        if let Some(remaining) = self.context.remaining() {
            tokio::select! {
                biased;
                outcome = &mut handling => return outcome,
                () = sleep(remaining) => self.context.cancel(),
            }
        }
        handling.await
    }

    fn encode(&self, outcome: Result<&Body, &HandlerError>) -> Option<Message> {
        self.server.replies.encode(self.request.format.codec, self.request.message, outcome)
    }

    async fn publish(&self, reply: Option<Message>) -> Disposition {
        let Some(mut reply) = reply else { return Disposition::Ack };
        if self.call.is_cancelled() {
            self.server.count(Count::Cancelled);
            return Disposition::Ack;
        }
        // It may have run on a server that has crashed. This guess is not stored, because the key records real crashes.
        if self.received.info.redelivered
            && self.request.message.headers.get(headers::SAGA_ID).is_some()
        {
            EarlierRuns::Failed.add_to(&mut reply.headers);
        }
        // Large replies keep their slot, which limits their memory.
        if reply.body.len() <= MAX_SMALL_REPLY_BYTES {
            self.received.free_slot();
        }
        self.server.publish(&self.request, reply).await
    }

    pub(super) async fn reply_with_stream(&self, handler: &Handler<Items>) -> Disposition {
        let Some(credit) = control::credit_of(self.request.message) else {
            let error = HandlerError::unsupported("the method returns a stream; request a stream");
            return self.publish(self.encode(Err(&error.with_code(codes::STREAM_REQUIRED)))).await;
        };
        let mut sent = None;
        let handling = async {
            let items = self.call_handler(handler).await?;
            if self.call.is_cancelled() {
                return Err(stream_cancelled());
            }
            match sent.insert(self.send_items(items, credit).await) {
                StreamOutcome::Finished => Ok(()),
                StreamOutcome::Failed(error) => Err(error.clone()),
                StreamOutcome::Cancelled => Err(stream_cancelled()),
                StreamOutcome::TimedOut => Err(HandlerError::new(
                    ErrorClass::DeadlineExceeded,
                    "the stream did not end before the deadline",
                )),
            }
        };
        let outcome = self.with_middleware(handling).await;
        if self.call.is_cancelled() {
            self.server.count(Count::Cancelled);
            return Disposition::Ack;
        }
        match sent {
            // The next run starts with the first item, which the caller reports as a broken stream.
            Some(StreamOutcome::Cancelled) if self.is_interrupted() => Disposition::Release,
            Some(_) => Disposition::Ack,
            None if self.must_release(&outcome) => Disposition::Release,
            None => {
                let error = outcome.err().unwrap_or_else(not_answered);
                self.publish(self.encode(Err(&error))).await
            }
        }
    }

    async fn send_items(&self, items: Items, credit: u64) -> StreamOutcome {
        let Self { server, request, context, call, .. } = self;
        let sender = StreamSender {
            replies: &server.replies,
            request: request.message,
            codec: request.format.codec,
            control_queue: &server.instance.control_queue,
            run: server.replies.env.new_id().to_string(),
            credit: call.credit(credit),
            cancellation: context.cancellation(),
        };
        let remaining = context.remaining().unwrap_or(Duration::MAX);
        timeout(remaining, sender.send(items)).await.unwrap_or(StreamOutcome::TimedOut)
    }
}

fn stream_cancelled() -> HandlerError {
    HandlerError::new(ErrorClass::Cancelled, "the stream was cancelled")
}

fn not_answered() -> HandlerError {
    HandlerError::unsupported("a middleware of the server returned without calling the method")
        .with_code(codes::NO_REPLY)
}
