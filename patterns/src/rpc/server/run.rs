//! Runs the handler of one request, and publishes its reply.

use std::{pin::pin, time::Duration};

use postrider_core::{HeaderValue, Message};
use tokio::time::{sleep, timeout};

use super::{
    active_calls::CallGuard,
    completion::retry_conflicts,
    method::{Handler, Items},
    processor::{Processor, Request},
    stream_sender::{StreamOutcome, StreamSender},
    withdraw::step_handler,
};
use crate::{
    background::query_scope,
    codec::Body,
    consumer::{AttemptTimer, Context, Count, Disposition, Received, catch_panic},
    error::{EarlierRuns, ErrorClass, HandlerError, codes},
    idempotency::run_step,
    message::headers,
    rpc::{Bus, control, repeats::first_key},
    store::Aftermath,
    version::Accepts,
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
    pub(super) fn is_interrupted(&self) -> bool {
        self.received.abort.is_cancelled() && !self.call.is_cancelled()
    }

    /// Keeps a request whose sender would not learn of its failure, and so could not repeat it. A rejection is its result.
    pub(super) fn keep_unheard(&self, error: Option<&HandlerError>) -> Option<Disposition> {
        let error = error.filter(|_| self.request.message.reply_to.is_none())?;
        if error.is_outage() {
            return Some(Disposition::Outage(error.clone()));
        }
        let is_settled = error.class() == ErrorClass::Rejected || self.call.is_cancelled();
        (self.server.is_unheard(&self.request) && !is_settled)
            .then(|| Disposition::DeadLetter(error.clone()))
    }

    pub(super) fn must_release<T>(&self, outcome: &Result<T, HandlerError>) -> bool {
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

    pub(super) async fn run(&self, handler: &Handler<Body>) -> Result<Body, HandlerError> {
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

    pub(super) fn encode(&self, outcome: Result<&Body, &HandlerError>) -> Option<Message> {
        self.server.replies.encode(self.request.format.codec, self.request.message, outcome)
    }

    pub(super) async fn publish(&self, reply: Option<Message>) -> Disposition {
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
