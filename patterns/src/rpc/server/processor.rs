//! Finds the method and the key of a request, or refuses it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use postrider_core::{Envelope, HeaderValue, Message};
use tokio_util::sync::DropGuard;
use tracing::Span;

use super::{
    active_calls::ActiveCalls, crowd::Crowd, method::Method, reply_publisher::ReplyPublisher,
    run::Run,
};
use crate::{
    codec::{Body, Codec, CodecError},
    consumer::{
        Context, Count, Disposition, FailedRequests, Format, KeySource, MiddlewareStack, Process,
        Received, check_entity_type,
    },
    error::{ErrorClass, HandlerError, codes},
    idempotency::{Claim, DurableIdempotencyStore, IdempotencyKey, IdempotencyStore, Reaches},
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
    telemetry::record_error,
    version::{self, Accepts, HandlerTable, Labelled},
};

pub(super) struct Processor {
    pub(super) service: String,
    pub(super) owners: Arc<Owners>,
    /// By their queues.
    pub(super) crowds: BTreeMap<String, Arc<Crowd>>,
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

pub(super) struct Request<'a> {
    pub(super) message: &'a Message,
    pub(super) format: Format,
    pub(super) method: &'a str,
    pub(super) command_id: Option<&'a str>,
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
        let durable = keys.map(|keys| (keys, ClaimedKey::new(keys.clone(), claim, None)));
        let source = durable.as_ref().map(|(_, key)| KeySource::Durable(key.clone()));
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
            (Method::Unary(handler), Some(claim)) => match durable.filter(|_| accepts.is_pure) {
                Some((keys, key)) => {
                    Box::pin(run.reply_unclaimed(handler, claim, keys, &key)).await
                }
                None => Box::pin(run.reply_once(handler, claim)).await,
            },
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
    pub(super) fn count(&self, count: Count) {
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
        let found =
            selected.map_err(|error| HandlerError::undecodable(&error))?.ok_or_else(|| {
                let why = format!("there is no method '{name}'");
                HandlerError::unsupported(why).with_code(codes::UNKNOWN_METHOD)
            })?;
        check_entity_type(message, name, found.0.entity_type)?;
        Ok(found)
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
    pub(super) fn is_unheard(&self, request: &Request<'_>) -> bool {
        let has_receiver =
            request.message.reply_to.is_some() || self.replies.result_exchange.is_some();
        !has_receiver && !request.is_broadcast
    }

    /// Replies with an error if there is a reply address, and dead-letters the request.
    async fn reject_undecodable(&self, request: &Message, error: HandlerError) -> Disposition {
        let Some(reply) = self.replies.encode(Codec::Json, request, Err(&error)) else {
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
        match self.replies.encode(request.format.codec, request.message, outcome) {
            Some(reply) => self.publish(request, reply).await,
            None => Disposition::Ack,
        }
    }

    pub(super) async fn publish(&self, request: &Request<'_>, mut reply: Message) -> Disposition {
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
