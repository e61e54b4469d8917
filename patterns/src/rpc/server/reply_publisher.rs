use std::{sync::Arc, time::Duration};

use postrider_core::{
    Address, Confirm, Env, Envelope, Error, ErrorKind, Escaped, HeaderValue, Message, Publisher,
    Result, Transport, Verdict, is_reserved_name,
};

use super::silent_callers::{Silence, SilentCallers};
use crate::{
    codec::{Body, Codec, Limits},
    consumer::{Count, Counters, Disposition},
    error::{ErrorClass, HandlerError},
    io::ignore_unroutable,
    message::headers,
    rpc::{
        Request,
        bus::{self, Bus, Format},
        shortcut, unconfirmed, wire,
        withdraw::Withdraw,
    },
};

#[derive(Debug)]
pub(super) struct ReplyPublisher {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) publisher: Arc<dyn Publisher>,
    /// For replies that are no part of a stream.
    pub(super) unconfirmed: Option<Arc<dyn Publisher>>,
    pub(super) env: Env,
    pub(super) bus: Option<Bus>,
    /// The exchange that also receives the results of commands.
    pub(super) result_exchange: Option<String>,
    pub(super) limits: Limits,
    pub(super) expose_details: bool,
    pub(super) counters: Arc<Counters>,
    pub(super) silent_callers: Arc<SilentCallers>,
}

impl ReplyPublisher {
    pub(super) const fn format(&self, codec: Codec) -> Format {
        Format { bus: self.bus, codec, limits: self.limits, version: 1, entity_type: None }
    }

    /// Returns a reply without its address, or `None` if an error cannot be encoded.
    pub(super) fn encode(
        &self,
        codec: Codec,
        request: &Message,
        outcome: Result<&Body, &HandlerError>,
    ) -> Option<Message> {
        match outcome {
            Ok(body) => Some(body.clone().into_message()),
            Err(error) => Some(
                self.encode_error(codec, request, error)?.with_content_type(codec.content_type()),
            ),
        }
    }

    fn encode_error(
        &self,
        codec: Codec,
        request: &Message,
        error: &HandlerError,
    ) -> Option<Message> {
        if error.is_internal() {
            tracing::error!(error = %Escaped(&error), "request failed");
        }
        if error.is_outage() {
            self.counters.obstacles.report_outage(error, Duration::ZERO);
        }
        let message = error.reply_message("service", self.expose_details);
        let time = self.env.timestamp();
        // A rejection is a regular answer.
        if error.class() != ErrorClass::Rejected {
            self.counters.last_failure.set_for(request, time, error);
        }
        match self.format(codec).encode_error(error.code(), &message, time) {
            Ok(body) => {
                let mut reply = wire::with_error_headers(Message::new(body), codec, error);
                if self.bus.is_some() {
                    reply.headers.set(headers::ERROR_CODE, error.code().to_owned());
                }
                Some(reply)
            }
            Err(failed) => {
                self.counters.add(Count::RepliesDropped);
                tracing::error!(
                    error = %Escaped(&error), failed = %Escaped(&failed),
                    "error reply not encoded"
                );
                None
            }
        }
    }

    /// If the reply is too large, the caller receives an error instead.
    pub(super) async fn publish(
        &self,
        codec: Codec,
        request: &Message,
        reply: Message,
    ) -> Disposition {
        let instance = reply.headers.get(headers::INSTANCE).cloned();
        let mut published = self.try_publish(request, reply).await;
        if let Err(refused) = &published
            && let Some(error) = unsendable(refused)
            && let Some(mut error_reply) = self.encode(codec, request, Err(&error))
        {
            if let Some(instance) = instance {
                error_reply.headers.set(headers::INSTANCE, instance);
            }
            published = self.try_publish(request, error_reply).await;
        }
        match published {
            Err(error) if self.must_retry(&error) => Disposition::Release,
            _ => Disposition::Ack,
        }
    }

    async fn try_publish(&self, request: &Message, reply: Message) -> Result<()> {
        let class = reply.headers.get(headers::ERROR_CLASS).and_then(HeaderValue::as_text);
        // An earlier copy of the command may still succeed, and a withdrawal is no command.
        let is_result = class != Some(ErrorClass::DeadlineExceeded.as_str())
            && request.message_type.as_deref() != Some(Withdraw::METHOD);
        let result = match self.result_exchange.as_ref().filter(|_| is_result) {
            Some(exchange) => Some(self.send_result(exchange, request, reply.clone()).await?),
            None => None,
        };
        let replied = match self.send_with(self.unconfirmed.as_ref(), request, reply).await {
            Ok(Some(confirm)) => {
                let queue = request.reply_to.as_deref().unwrap_or_default();
                let verdict = self.silent_callers.verdict(&*self.transport, queue, confirm).await;
                verdict.unwrap_or(Verdict::Unroutable).into_result()
            }
            sent => sent.map(drop),
        };
        if let Some(confirm) = result {
            ignore_unroutable(confirm.await)?;
        }
        replied
    }

    async fn send_result(
        &self,
        exchange: &str,
        request: &Message,
        result: Message,
    ) -> Result<Confirm> {
        let key = bus::result_key(result.headers.get(headers::ERROR_CLASS).is_none());
        let address = Address::exchange(exchange.to_owned(), key);
        self.publisher.send(Envelope::new(address, self.reply_to(request, result))).await
    }

    /// Returns `None` if the request has no reply address.
    pub(super) async fn send(&self, request: &Message, reply: Message) -> Result<Option<Confirm>> {
        self.send_with(None, request, reply).await
    }

    async fn send_with(
        &self,
        unconfirmed: Option<&Arc<dyn Publisher>>,
        request: &Message,
        reply: Message,
    ) -> Result<Option<Confirm>> {
        let reply_to = request.reply_to.clone().filter(|queue| !queue.is_empty());
        let Some(reply_to) = reply_to else { return Ok(None) };
        if self.silent_callers.get(&reply_to) == Some(Silence::Confirmed) {
            return Ok(Some(Confirm::ready(Verdict::Unroutable)));
        }
        // The reply queue does not survive a restart of the broker.
        let reply = self.reply_to(request, reply).transient();
        let Some(envelope) = shortcut::reply(Envelope::new(Address::Queue(reply_to), reply)) else {
            return Ok(Some(Confirm::ready(Verdict::Accepted)));
        };
        let unconfirmed = unconfirmed.filter(|_| unconfirmed::is_suitable(&envelope));
        unconfirmed.unwrap_or(&self.publisher).send(envelope).await.map(Some)
    }

    /// Sets the properties that relate a reply to its request.
    fn reply_to(&self, request: &Message, reply: Message) -> Message {
        let mut reply = reply
            .with_message_id(self.env.new_id().to_string())
            .with_timestamp(self.env.timestamp());
        reply.correlation_id.clone_from(&request.correlation_id);
        reply.causation_id.clone_from(&request.message_id);
        reply
    }

    /// Returns whether the broker reports that the caller is gone. This is only checked for
    /// addresses that the broker has generated, because it may accept replies to them even without
    /// a caller. Cancellation safe.
    pub(super) async fn is_caller_gone(&self, request: &Message) -> bool {
        let Some(reply_to) = request.reply_to.as_deref() else { return false };
        is_reserved_name(reply_to) && matches!(self.transport.queue_info(reply_to).await, Ok(None))
    }

    /// Records that a reply was not published. Returns whether the request must be handled again:
    /// otherwise the caller is gone, or the reply will never be accepted.
    pub(super) fn must_retry(&self, error: &Error) -> bool {
        let must_retry = matches!(
            error.kind(),
            ErrorKind::Closed
                | ErrorKind::Unavailable
                | ErrorKind::TimedOut
                | ErrorKind::Unknown
                | ErrorKind::Internal
        );
        if must_retry {
            tracing::warn!(
                error = %Escaped(&error),
                "reply not published; the request will be handled again"
            );
        } else {
            self.counters.add(Count::RepliesDropped);
            tracing::debug!(error = %Escaped(&error), "reply dropped");
        }
        must_retry
    }
}

/// Returns the error for the caller if the reply itself is invalid, for example too large.
pub(super) fn unsendable(error: &Error) -> Option<HandlerError> {
    let to_caller = || HandlerError::internal(format!("the reply cannot be sent: {error}"));
    (error.kind() == ErrorKind::Invalid).then(to_caller)
}
