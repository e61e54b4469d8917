//! Sends requests and waits for their replies.

use std::{
    borrow::Cow,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::FutureExt;
use postrider_core::{
    Address, Confirm, Env, Envelope, Escaped, Message, Publisher, ReplyAddress, Transport, Verdict,
};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::DropGuard;
use tracing::Instrument;

use super::{
    CallOptions,
    availability::{Availability, AvailabilityCache, FIRST_CHECK},
    call::Call,
    control_sender::ControlSender,
    pending_calls::{PendingCalls, PendingGuard, ReplyReceiver},
    published_results::PublishedResults,
    refusals::{Refusals, is_refusal},
};
use crate::{
    background::Backoff,
    background::turn::allow_effect,
    codec::{Body, Codec, CodecError, Limits},
    consumer::Context,
    error::{CALL_REJECTED, EarlierRuns},
    io::{ExchangeWatch, SentRoutes, standby},
    message::{Naming, RouteKind, headers},
    rpc::{Request, RpcError, unconfirmed, wire, withdraw::Withdraw},
    telemetry::forward_trace,
    telemetry::{Operation, System},
};

/// The pauses between attempts of an idempotent call. The transport itself waits for the
/// connection.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// The maximum time between two checks whether a call can still be answered.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) system: System,
    pub(super) publisher: Arc<dyn Publisher>,
    pub(super) unconfirmed: Option<Arc<dyn Publisher>>,
    pub(super) shortcut: Arc<dyn Publisher>,
    pub(super) pending: Arc<PendingCalls>,
    pub(super) control: Arc<ControlSender>,
    pub(super) availability: AvailabilityCache,
    pub(super) name: String,
    pub(super) naming: Naming,
    pub(super) address: ReplyAddress,
    pub(super) results: Option<PublishedResults>,
    /// Of the exchanges of commands and of queries.
    pub(super) watches: [OnceLock<Arc<ExchangeWatch>>; 2],
    pub(super) codec: Codec,
    pub(super) limits: Limits,
    pub(super) timeout: Duration,
    pub(super) retries: AtomicU64,
    pub(super) sent: Arc<SentRoutes>,
    /// Ends the task that receives replies.
    pub(super) _replies: DropGuard,
}

impl Inner {
    pub(super) fn env(&self) -> &Env {
        self.transport.env()
    }

    pub(super) fn call<'a>(
        &self,
        service: &'a str,
        method: &'a str,
        options: &CallOptions,
    ) -> Result<Call<'a>, RpcError> {
        let address = Address::queue(self.naming.rpc_queue(service));
        self.call_to(address, service, method, options)
    }

    pub(super) fn call_to<'a>(
        &self,
        address: Address,
        service: impl Into<Cow<'a, str>>,
        method: &'a str,
        options: &CallOptions,
    ) -> Result<Call<'a>, RpcError> {
        address.check("call")?;
        let timeout = options.effective_timeout(self.timeout);
        let call = Call {
            service: service.into(),
            method: Cow::Borrowed(method),
            address,
            timeout,
            deadline: self.env().now() + timeout,
            is_idempotent: options.idempotent.unwrap_or(false),
            may_stay: false.into(),
        };
        if timeout.is_zero() { Err(call.timed_out()) } else { Ok(call) }
    }

    pub(super) fn request<P: Serialize + ?Sized>(
        &self,
        call: &Call<'_>,
        params: &P,
        options: &CallOptions,
    ) -> Result<Message, RpcError> {
        let mut message = self.message(RouteKind::Call, call, options, |_id, now| {
            wire::encode_request(self.codec, self.limits, &call.method, params, now)
        })?;
        let id = message.message_id.as_deref().filter(|_| call.is_idempotent);
        if let Some(key) = options.idempotency_key.as_deref().or(id).map(str::to_owned) {
            message.headers.set(headers::IDEMPOTENCY_KEY, key);
            message.headers.set(headers::CALLER, self.name.clone());
        }
        Ok(message)
    }

    /// Not every transport checks the size.
    pub(super) fn check_size(&self, body: &[u8]) -> Result<(), RpcError> {
        let bytes = body.len() as u64;
        match self.transport.capabilities().max_message_size.filter(|max| bytes > *max) {
            Some(max) => Err(RpcError::TooLarge { bytes, reason: format!("the maximum is {max}") }),
            None => Ok(()),
        }
    }

    /// Creates a request with a body from its ID and time. The correlation ID, reply address and time to live are set
    /// for each attempt.
    pub(super) fn message(
        &self,
        kind: RouteKind,
        call: &Call<'_>,
        options: &CallOptions,
        encode: impl FnOnce(&str, DateTime<Utc>) -> Result<Body, CodecError>,
    ) -> Result<Message, RpcError> {
        let (id, now) = (self.env().new_id().to_string(), self.env().timestamp());
        let body = encode(&id, now)?;
        self.check_size(&body.bytes)?;
        if call.method != Withdraw::METHOD {
            self.sent.add_in(Some(&body.content_type), kind, &call.method, &call.address);
        }
        let mut message = body
            .into_message()
            .with_message_id(id)
            .with_type(call.method.to_string())
            .with_timestamp(now)
            .with_deadline(now + call.timeout)
            .transient();
        message.headers = options.headers.clone();
        if let Some(context) = &options.parent {
            message.causation_id = context.message_id().map(|id| id.to_owned().into());
            if let Some(conversation) = context.conversation_id() {
                message.headers.set(headers::CONVERSATION_ID, conversation.to_owned());
            }
            forward_trace(context.message(), &mut message);
        }
        Ok(message)
    }

    /// Sends a request and waits for its reply, or until the parent is cancelled.
    pub(super) async fn request_reply<R>(
        &self,
        call: &Call<'_>,
        mut request: Message,
        parent: Option<&Context>,
        decode: fn(&Message, Limits) -> Result<R, RpcError>,
    ) -> Result<R, RpcError> {
        let operation = Operation::call(self.env(), &self.system, &call.address, &mut request);
        let reply = {
            // Pinned, because each future that took it would copy it.
            let reply = pin!(self.repeat_refused(call, request, decode));
            within_parent(parent, reply).instrument(operation.span()).await.flatten()
        };
        let result = reply.and_then(|reply| {
            decode(&reply.message, self.limits)
                .inspect_err(|_| EarlierRuns::of_reply(&reply.message.headers).note())
        });
        operation.end(result.as_ref().err().map(|error| error.class().as_str()));
        result
    }

    /// Sends a request again, with the same ID, while servers do not know its method or version.
    async fn repeat_refused<R>(
        &self,
        call: &Call<'_>,
        request: Message,
        decode: fn(&Message, Limits) -> Result<R, RpcError>,
    ) -> Result<Arc<Envelope>, RpcError> {
        let mut refusals = None;
        let mut refused = None;
        loop {
            let reply = match self.retry_until_deadline(call, &request).await {
                // These errors promise that no attempt was handled, which a refusal does not.
                Err(
                    error @ (RpcError::Unavailable { sent: false, .. }
                    | RpcError::Throttled { .. }
                    | RpcError::Transport(_)),
                ) => {
                    return refused.ok_or(error);
                }
                outcome => outcome?,
            };
            let is_refused = reply.message.headers.get(headers::ERROR_CLASS).is_some()
                && decode(&reply.message, self.limits)
                    .is_err_and(|error| is_refusal(&error, &call.method));
            if !is_refused {
                return Ok(reply);
            }
            let refusals = refusals.get_or_insert_with(|| Refusals::begin(call, self.env()));
            let Some(delay) = refusals.next_delay(self.env()) else { return Ok(reply) };
            refused = Some(reply);
            sleep(delay).await;
            self.retries.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends an idempotent request again if its outcome is unknown.
    async fn retry_until_deadline(
        &self,
        call: &Call<'_>,
        request: &Message,
    ) -> Result<Arc<Envelope>, RpcError> {
        if !call.is_idempotent {
            return self.attempt(call, request.clone()).await;
        }
        let mut unknown = None;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.attempt(call, request.clone()).await {
                Err(
                    error @ (RpcError::Unknown { .. } | RpcError::Unavailable { sent: true, .. }),
                ) => unknown = Some(error),
                // An earlier attempt may have been handled. The servers may be reconnecting, too.
                Err(RpcError::Unavailable { .. } | RpcError::Throttled { .. })
                    if unknown.is_some() => {}
                Err(error @ (RpcError::Transport(_) | RpcError::TooLarge { .. })) => {
                    return Err(unknown.unwrap_or(error));
                }
                Ok(reply)
                    if unknown.is_some()
                        && reply.message.headers.get(headers::ERROR_CLASS).is_some() =>
                {
                    EarlierRuns::Failed.note();
                    return Ok(reply);
                }
                outcome => return outcome,
            }
            let delay = backoff.next_delay();
            let is_last = self.env().now() + delay >= call.deadline;
            if let Some(unknown) = unknown.take_if(|_| is_last) {
                return Err(unknown);
            }
            tracing::debug!(service = %Escaped(&call.service), "outcome unknown; retrying the call");
            sleep(delay).await;
            self.retries.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn attempt(
        &self,
        call: &Call<'_>,
        mut request: Message,
    ) -> Result<Arc<Envelope>, RpcError> {
        let (pending, mut reply) = self.pending.add()?;
        request.correlation_id = Some(pending.correlation_id().into());
        request.ttl = Some(whole_millis(call.deadline - self.env().now()));
        let bytes = request.body.len() as u64;
        let mut cancel = CancelOnDrop::new(self, call, &pending);
        let sent = async {
            let confirm =
                self.send(call, &pending, Envelope::new(call.address.clone(), request)).await?;
            self.set_sent(&pending).map(|()| confirm)
        };
        let outcome = match sent.await {
            Ok(confirm) => {
                let reply = self.reply(call, bytes, confirm, &mut reply);
                let reply = timeout_at(call.deadline, reply).await;
                reply.unwrap_or_else(|_elapsed| Err(call.timed_out()))
            }
            Err(error) => Err(error),
        };
        // The call has ended, or its deadline has passed, which servers know.
        cancel.disarm();
        if outcome.is_ok() {
            self.availability.set_available(call);
        }
        outcome
    }

    /// Sends a request before the deadline, if its service is available.
    pub(super) async fn send(
        &self,
        call: &Call<'_>,
        pending: &PendingGuard,
        mut envelope: Envelope,
    ) -> Result<Confirm, RpcError> {
        let sending = async {
            match self.availability.check(call).await {
                Availability::Available | Availability::Silent => {}
                Availability::Standby { .. } => envelope.address = standby::address(&call.address),
                Availability::NoQueue => return Err(call.no_queue()),
                Availability::NoConsumer { .. } => return Err(call.no_consumer()),
            }
            self.publish(pending, envelope, call.may_stay.swap(false, Ordering::Relaxed)).await
        };
        timeout_at(call.deadline, sending)
            .await
            .unwrap_or_else(|_elapsed| Err(call.not_sent_within(call.timeout)))
    }

    pub(super) async fn publish(
        &self,
        pending: &PendingGuard,
        mut envelope: Envelope,
        may_stay: bool,
    ) -> Result<Confirm, RpcError> {
        allow_effect("call")?;
        if let Some(results) = &self.results {
            results.ready_for(envelope.address.exchange_name()).await;
        }
        let reply_to = self.address.get().await?;
        envelope.message.reply_to = Some(reply_to.to_string().into());
        pending.set_reply_to(reply_to);
        let unconfirmed = self.unconfirmed.as_ref().filter(|_| unconfirmed::is_suitable(&envelope));
        let shortcut = may_stay.then_some(&self.shortcut);
        Ok(shortcut.or(unconfirmed).unwrap_or(&self.publisher).send(envelope).await?)
    }

    /// Records that a request was sent.
    ///
    /// # Errors
    ///
    /// [`RpcError::Unknown`] if its reply address has changed since: the reply will not arrive.
    pub(super) fn set_sent(&self, pending: &PendingGuard) -> Result<(), RpcError> {
        pending.set_sent();
        match pending.reply_to() {
            Some(reply_to) if !self.address.is_current(reply_to) => Err(RpcError::Unknown {
                cause: "the connection was lost while the request was sent".to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// As [`check_verdict`](Self::check_verdict), but finds out whether a queue that rejects the request is full or down.
    pub(super) async fn explain_verdict(
        &self,
        call: &Call<'_>,
        bytes: u64,
        sent_at: Instant,
        verdict: Verdict,
    ) -> Result<(), RpcError> {
        // Boxed, so that the futures of calls stay small.
        if let Verdict::Rejected(reason) = &verdict
            && Box::pin(self.availability.is_down(call, sent_at, reason)).await
        {
            return Err(call.node_down());
        }
        self.check_verdict(call, bytes, verdict)
    }

    pub(super) fn check_verdict(
        &self,
        call: &Call<'_>,
        bytes: u64,
        verdict: Verdict,
    ) -> Result<(), RpcError> {
        match verdict {
            Verdict::Accepted => Ok(()),
            Verdict::Unroutable => {
                self.availability.forget(call);
                Err(call.no_queue())
            }
            Verdict::TooLarge(reason) => {
                Err(RpcError::TooLarge { bytes, reason: reason.into_owned() })
            }
            Verdict::Rejected(reason) => {
                Err(RpcError::Throttled { reason: format!("{CALL_REJECTED}: {reason}") })
            }
            Verdict::Unknown(cause) => Err(RpcError::Unknown { cause: cause.into_owned() }),
        }
    }

    async fn reply(
        &self,
        call: &Call<'_>,
        bytes: u64,
        confirm: Confirm,
        reply: &mut ReplyReceiver,
    ) -> Result<Arc<Envelope>, RpcError> {
        let mut failure = pin!(confirm.failure().fuse());
        let sent_at = self.env().now();
        let mut unanswerable = pin!(self.unanswerable(call, sent_at));
        loop {
            tokio::select! {
                biased;
                // The reply may arrive before the verdict.
                reply = reply.recv() => {
                    return reply.map_err(|cause| RpcError::Unknown { cause: cause.to_string() });
                }
                verdict = &mut failure => self.explain_verdict(call, bytes, sent_at, verdict).await?,
                error = &mut unanswerable => return Err(error),
            }
        }
    }

    /// Waits until no server can answer a request that was sent, and returns the error.
    async fn unanswerable(&self, call: &Call<'_>, sent_at: Instant) -> RpcError {
        let mut interval = Backoff::new(FIRST_CHECK, MAX_CHECK_INTERVAL);
        loop {
            interval.wait().await;
            match self.availability.check_again(call).await {
                Availability::Standby { since } if sent_at < since => return call.node_down(),
                Availability::Available
                | Availability::Silent
                | Availability::Standby { .. }
                | Availability::NoConsumer { may_reply: true } => {}
                Availability::NoConsumer { may_reply: false } => return call.servers_stopped(),
                Availability::NoQueue => return call.queue_deleted(),
            }
        }
    }
}

pub(super) async fn within_parent<T>(
    parent: Option<&Context>,
    future: impl Future<Output = T>,
) -> Result<T, RpcError> {
    let Some(parent) = parent else { return Ok(future.await) };
    tokio::select! {
        biased;
        () = parent.cancellation().cancelled() => Err(RpcError::Cancelled),
        output = future => Ok(output),
    }
}

pub(super) struct CancelOnDrop<'a> {
    inner: &'a Inner,
    call: &'a Call<'a>,
    pending: &'a PendingGuard,
    is_armed: bool,
}

impl<'a> CancelOnDrop<'a> {
    pub(super) const fn new(
        inner: &'a Inner,
        call: &'a Call<'a>,
        pending: &'a PendingGuard,
    ) -> Self {
        // The client does not know the servers behind an exchange.
        let is_armed = matches!(call.address, Address::Queue(_));
        Self { inner, call, pending, is_armed }
    }

    pub(super) const fn disarm(&mut self) {
        self.is_armed = false;
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_armed {
            self.inner.control.cancel(&self.call.service, self.pending);
        }
    }
}

/// Rounds up to milliseconds, the unit of brokers.
pub(super) fn whole_millis(time: Duration) -> Duration {
    let millis = u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    Duration::from_millis(millis.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_to_live_is_rounded_up() {
        let millis = |nanos| whole_millis(Duration::from_nanos(nanos)).as_millis();
        assert_eq!([millis(0), millis(1_000_000), millis(1_000_001)], [1, 1, 2]);
    }
}
