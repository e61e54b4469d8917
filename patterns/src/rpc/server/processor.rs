use std::{pin::pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, Escaped, HeaderValue, Message};
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;
use tracing::Span;

use super::{
    active_calls::{ActiveCalls, CallGuard},
    completion::retry_conflicts,
    method::{Handler, Items, Method},
    reply_publisher::ReplyPublisher,
    request_mark,
    stream_sender::{StreamOutcome, StreamSender},
    withdraw::step_handler,
};
use crate::{
    background::query_scope,
    codec::{Body, Codec, CodecError},
    consumer::{
        AttemptTimer, Context, Count, Disposition, FailedRequests, Format, KeySource,
        MiddlewareStack, Process, Received, catch_panic,
    },
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    idempotency::{
        Claim, ClaimGuard, ClaimStatus, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore,
        Reaches, StoredReply, run_step,
    },
    message::headers,
    middleware::ClaimedKey,
    rpc::{
        Bus,
        control::{self, Instance},
        owners::Owners,
        repeats::first_key,
        wire::RequestHead,
        withdraw::{command_key, request_key},
    },
    store::Aftermath,
    telemetry::record_error,
    version::{self, Accepts, HandlerTable, Labelled},
};

const MAX_SMALL_REPLY_BYTES: usize = 64 << 10;

pub(super) struct Processor {
    pub(super) service: String,
    pub(super) owners: Arc<Owners>,
    pub(super) methods: HandlerTable<Method>,
    pub(super) replies: ReplyPublisher,
    pub(super) idempotency_store: Arc<dyn IdempotencyStore>,
    /// The same store, if it is durable.
    pub(super) durable_keys: Option<DurableIdempotencyStore>,
    pub(super) failed_requests: Arc<FailedRequests>,
    pub(super) reaches: Reaches,
    pub(super) calls: Arc<ActiveCalls>,
    pub(super) instance: Instance,
    pub(super) clock_tolerance: Duration,
    pub(super) middleware: MiddlewareStack,
    /// Ends the task that receives control messages.
    pub(super) _control: DropGuard,
}

struct Request<'a> {
    message: &'a Message,
    format: Format,
    method: &'a str,
    command_id: Option<&'a str>,
    is_broadcast: bool,
}

#[async_trait]
impl Process for Processor {
    fn span_kind(&self) -> &'static str {
        "server"
    }

    async fn process(&self, received: &Received<'_>) -> Disposition {
        let Received { envelope, info, abort, .. } = *received;
        let message = &envelope.message;
        let (format, head) = match self.decode_head(message) {
            Ok(decoded) => decoded,
            Err(error) => {
                return self.reject_undecodable(message, HandlerError::undecodable(&error)).await;
            }
        };
        let is_broadcast = *info.queue == *self.instance.broadcast_queue;
        let (method, command_id) = (&*head.method, head.command_id.as_deref());
        let request = Request { message, format, method, command_id, is_broadcast };
        let deadline = self.deadline(message);
        if deadline.is_some_and(|deadline| deadline <= self.replies.env.timestamp()) {
            self.count(Count::Expired);
            let why = "the request arrived after its deadline";
            let error = HandlerError::new(ErrorClass::DeadlineExceeded, why);
            return self.reply(&request, Err(&error)).await;
        }
        let (accepts, method) = match self.method(&request) {
            Ok(found) => found,
            Err(error) if self.is_unheard(&request) => return Disposition::DeadLetter(error),
            Err(error) => return self.reply(&request, Err(&error)).await,
        };
        let sent_to = message.headers.get(headers::ENTITY_TYPE).and_then(HeaderValue::as_text);
        if sent_to.zip(accepts.entity_type).is_some_and(|(sent_to, own)| sent_to != own) {
            // The service of that entity has its own copy, and an error from here could overtake its reply.
            tracing::warn!(
                command = accepts.name,
                "command for another type of entity ignored; rename one of the commands"
            );
            return Disposition::Ack;
        }
        let service =
            match self.owners.first_service(accepts.first_name()).await.map_err(HandlerError::from)
            {
                Ok(service) => service,
                Err(error) if error.is_outage() && message.reply_to.is_none() => {
                    return Disposition::Outage(error);
                }
                Err(error) => return self.reply(&request, Err(&error)).await,
            };
        let key_by = |rule| self.idempotency_key(&request, (service, accepts.first_name()), rule);
        let key = if is_broadcast { None } else { key_by(|key| Some(key)) };
        let lasting_key = key.map(|key| key_by(first_key).unwrap_or(key));
        let (envelope, env) = (Arc::clone(envelope), self.replies.env.clone());
        let is_atomic = accepts.is_atomic;
        let claim = key.map(|key| Claim { is_atomic, ..Claim::new(key, env.new_id()) });
        let is_unary = matches!(method, Method::Unary(_));
        let keys = self.durable_keys.as_ref().filter(|_| is_unary);
        let source =
            keys.map(|keys| KeySource::Durable(ClaimedKey::new(keys.clone(), claim, None)));
        let context = Context::new(envelope, info.clone(), env, abort)
            .with_deadline(deadline)
            .with_idempotency_key(lasting_key.map(IdempotencyKey::as_uuid))
            .of_request(key.and(is_unary.then_some(&self.failed_requests)))
            .with_reply_format(Format { entity_type: accepts.entity_type, ..format })
            .with_key_source(source);
        let call = match format.bus {
            None => self.calls.start(&context),
            // Clients in other languages may use a correlation ID for several commands.
            Some(_) => Some(self.calls.untracked(&context)),
        };
        let Some(call) = call else {
            self.count(Count::Cancelled);
            return Disposition::Ack;
        };
        let run = Run { server: self, request, accepts, context: &context, call, received };
        // Boxed, because this future is part of that of each delivery.
        match (method, claim) {
            (Method::Unary(handler), Some(claim)) => Box::pin(run.reply_once(handler, claim)).await,
            (Method::Unary(handler), None) => run.reply(handler).await,
            (Method::Streaming(handler), _) => Box::pin(run.reply_with_stream(handler)).await,
        }
    }

    async fn refuse(&self, envelope: &Arc<Envelope>, error: HandlerError) -> Disposition {
        self.reject_undecodable(&envelope.message, error).await
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        Some(&self.middleware)
    }
}

impl Processor {
    fn count(&self, count: Count) {
        self.replies.counters.add(count);
    }

    fn decode_head<'a>(
        &self,
        request: &'a Message,
    ) -> Result<(Format, RequestHead<'a>), CodecError> {
        let version = version::header::read(&request.headers)?.unwrap_or(1);
        let format = |codec| Format { version, ..self.replies.format(codec) };
        let codec = Codec::of(request.content_type.as_deref(), &request.body);
        match request.message_type.as_deref() {
            // Its errors are sent as JSON.
            Some(method) if codec.is_err() && self.may_be_encoded(method, version) => {
                Ok((format(Codec::Json), RequestHead { method: method.into(), command_id: None }))
            }
            _ => {
                let format = format(codec?);
                Ok((format, format.decode_head(request)?))
            }
        }
    }

    /// Whether a body that no codec reads may be valid for this server, or for one of another release.
    fn may_be_encoded(&self, method: &str, version: u32) -> bool {
        let mut own = self.methods.named(method).filter(|(it, _)| it.version == version);
        self.replies.bus.is_none() && own.all(|(it, _)| it.has_encoding())
    }

    fn method(&self, request: &Request<'_>) -> Result<&(Accepts, Method), HandlerError> {
        let Request { message, format, method: name, .. } = *request;
        let request = Labelled { name, version: format.version, data: format.params(message) };
        let selected = self.methods.select(request, &self.replies.counters.tolerance);
        selected.map_err(|error| HandlerError::undecodable(&error))?.ok_or_else(|| {
            let why = format!("there is no method '{name}'");
            HandlerError::unsupported(why).with_code(codes::UNKNOWN_METHOD)
        })
    }

    /// `rule` chooses the part of the client's key that counts.
    fn idempotency_key(
        &self,
        request: &Request<'_>,
        (service, method): (&str, &str),
        rule: fn(&str) -> Option<&str>,
    ) -> Option<IdempotencyKey> {
        match self.replies.bus {
            None => {
                let text = |name| request.message.headers.get(name).and_then(HeaderValue::as_text);
                let key = text(headers::IDEMPOTENCY_KEY)?;
                let caller = text(headers::CALLER).unwrap_or_default();
                Some(request_key(service, method, caller, rule(key)?))
            }
            Some(Bus::Commands) => Some(command_key(service, method, rule(request.command_id?)?)),
            Some(Bus::Queries) => None,
        }
    }

    /// Returns the caller's deadline, plus the tolerance for its clock. It is limited by the time
    /// to live, which does not depend on clocks.
    fn deadline(&self, request: &Message) -> Option<DateTime<Utc>> {
        let add = |time: DateTime<Utc>, duration| {
            let duration = chrono::TimeDelta::from_std(duration).unwrap_or(chrono::TimeDelta::MAX);
            time.checked_add_signed(duration).unwrap_or(DateTime::<Utc>::MAX_UTC)
        };
        let deadline = add(request.deadline?, self.clock_tolerance);
        // A streamed reply may take longer than the time to live of its request.
        let ttl = request.ttl.filter(|_| control::credit_of(request).is_none());
        Some(ttl.map_or(deadline, |ttl| deadline.min(add(self.replies.env.timestamp(), ttl))))
    }

    /// Whether nothing would receive the error of a request. One to all servers has no queue to which it could be redriven.
    fn is_unheard(&self, request: &Request<'_>) -> bool {
        let has_receiver =
            request.message.reply_to.is_some() || self.replies.result_exchange.is_some();
        !has_receiver && !request.is_broadcast
    }

    /// Replies with an error if there is a reply address, and dead-letters the request.
    async fn reject_undecodable(&self, request: &Message, error: HandlerError) -> Disposition {
        let Some(reply) = self.replies.encode(Codec::Json, Err(&error)) else {
            return Disposition::DeadLetter(error);
        };
        match self.replies.publish(Codec::Json, request, reply).await {
            Disposition::Ack => Disposition::DeadLetter(error),
            other => other,
        }
    }

    async fn reply(
        &self,
        request: &Request<'_>,
        outcome: Result<&Body, &HandlerError>,
    ) -> Disposition {
        if let Err(error) = outcome {
            record_error(&Span::current(), error.class().as_str());
        }
        match self.replies.encode(request.format.codec, outcome) {
            Some(reply) => self.publish(request, reply).await,
            None => Disposition::Ack,
        }
    }

    async fn publish(&self, request: &Request<'_>, mut reply: Message) -> Disposition {
        let Request { message, format, method, is_broadcast, .. } = *request;
        if message.reply_to.is_none() && self.replies.result_exchange.is_none() {
            if let Some(class) = reply.headers.get(headers::ERROR_CLASS) {
                tracing::warn!(?class, method, "request without reply address failed");
            }
            return Disposition::Ack;
        }
        if is_broadcast {
            reply.headers.set(headers::INSTANCE, self.instance.id.clone());
        }
        self.replies.publish(format.codec, message, reply).await
    }
}

struct Run<'a> {
    server: &'a Processor,
    request: Request<'a>,
    accepts: &'a Accepts,
    context: &'a Context,
    call: CallGuard<'a>,
    received: &'a Received<'a>,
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

    async fn reply(&self, handler: &Handler<Body>) -> Disposition {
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
    async fn reply_once(&self, handler: &Handler<Body>, claim: Claim) -> Disposition {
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
        self.server.replies.encode(self.request.format.codec, outcome)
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

    async fn reply_with_stream(&self, handler: &Handler<Items>) -> Disposition {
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
