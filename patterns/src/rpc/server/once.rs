//! Handles a request with an idempotency key once, and gives its repeats the stored reply.

use std::{pin::pin, time::Duration};

use postrider_core::{Escaped, Message};
use tokio::time::{sleep, timeout};

use super::{method::Handler, request_mark, run::Run};
use crate::{
    codec::Body,
    consumer::{Count, Disposition},
    error::{ErrorClass, HandlerError, codes},
    idempotency::{Claim, ClaimGuard, ClaimStatus, DurableIdempotencyStore, StoredReply},
    message::headers,
    middleware::ClaimedKey,
    version,
};

impl Run<'_> {
    /// Returns the stored reply to a repeated request. Otherwise calls the handler and stores its reply.
    pub(super) async fn reply_once(&self, handler: &Handler<Body>, claim: Claim) -> Disposition {
        let mut claim = ClaimGuard::new(&*self.server.idempotency_store, claim);
        if let Some(answered) = self.acquire(&mut claim).await {
            return answered;
        }
        // A renewal would conflict with the transaction of the handler.
        let is_committing = || self.context.is_committing();
        let outcome = claim.run_with_pauses(self.run(handler), is_committing).await;
        self.end_sends(&outcome).await;
        if outcome.is_err()
            && is_committing()
            && let Ok(ClaimStatus::Completed(Some(stored))) = claim.try_acquire().await
        {
            // The handler has committed its effects, with this reply, before it failed.
            return self.replay(stored).await;
        }
        self.conclude(claim, outcome).await
    }

    /// As [`reply_once`](Self::reply_once), for a pure handler. It runs without a claim, and its commit creates the key. If that
    /// exists, the run has had no effect, and the key decides.
    pub(super) async fn reply_unclaimed(
        &self,
        handler: &Handler<Body>,
        claim: Claim,
        keys: &DurableIdempotencyStore,
        key: &ClaimedKey,
    ) -> Disposition {
        // Its refusal is not stored, so only a claim keeps an earlier copy from succeeding afterwards.
        if self.has_derived_key() {
            return Box::pin(self.reply_once(handler, claim)).await;
        }
        // A chosen key is often a repeat, which middleware should not see.
        let is_new =
            self.request.command_id == self.context.message_id() && !self.received.info.redelivered;
        if !is_new {
            match self.in_time(keys.is_absent(claim.key)).await {
                Ok(true) => {}
                Ok(false) => return Box::pin(self.reply_once(handler, claim)).await,
                Err(answered) => return answered,
            }
        }
        key.assume_absent(true);
        let outcome = self.run(handler).await;
        key.assume_absent(false);
        self.end_sends(&outcome).await;
        if outcome.is_ok() && self.context.is_committing() {
            keys.note_completion();
            return self.publish(self.encode(outcome.as_ref())).await;
        }
        Box::pin(self.conclude_uncommitted(claim, keys, outcome)).await
    }

    /// Ends a run without a claim that has not committed its reply, or does not know that.
    async fn conclude_uncommitted(
        &self,
        claim: Claim,
        keys: &DurableIdempotencyStore,
        outcome: Result<Body, HandlerError>,
    ) -> Disposition {
        let error = outcome.as_ref().err();
        let reply = self.is_final(error).then(|| self.encode(outcome.as_ref())).flatten();
        if let Some(reply) = reply.filter(|_| self.keep_unheard(error).is_none()) {
            let time = self.context.time_to_reply().filter(|time| !time.is_zero());
            let creating = keys.create(&claim, self.stored(&reply));
            if let Ok(Ok(())) = timeout(time.unwrap_or(Duration::MAX), creating).await {
                return self.publish(Some(reply)).await;
            }
        }
        // These errors leave open whether an earlier request has succeeded.
        let is_inconclusive = error.is_some_and(|error| {
            let has_no_store = error.is_outage() && !self.context.is_committing();
            error.class().is_retryable()
                && (has_no_store || self.context.cancellation().is_cancelled())
        });
        let mut claim = ClaimGuard::new(&*self.server.idempotency_store, claim);
        if !is_inconclusive
            && !self.must_release(&outcome)
            && let Some(answered) = self.acquire(&mut claim).await
        {
            return answered;
        }
        self.conclude(claim, outcome).await
    }

    /// Claims the key. Otherwise the request has ended, with the stored reply or with an error.
    async fn acquire(&self, claim: &mut ClaimGuard<'_>) -> Option<Disposition> {
        match self.in_time(claim.acquire()).await {
            Ok(stored) => Some(self.replay(stored?).await),
            Err(answered) => Some(answered),
        }
    }

    /// Waits for the store of the keys. If that fails or takes too long, it ends the request.
    async fn in_time<T>(
        &self,
        asking: impl Future<Output = Result<T, HandlerError>>,
    ) -> Result<T, Disposition> {
        let remaining = self.context.remaining().unwrap_or(Duration::MAX);
        let error = tokio::select! {
            biased;
            () = self.context.cancellation().cancelled() => {
                if self.is_interrupted() {
                    return Err(Disposition::Release);
                }
                self.server.count(Count::Cancelled);
                return Err(Disposition::Ack);
            }
            answer = asking => match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            },
            () = sleep(remaining) => HandlerError::new(
                ErrorClass::DeadlineExceeded,
                "an earlier copy of the request was not finished before the deadline",
            ),
        };
        Err(match self.keep_unheard(Some(&error)) {
            Some(kept) => kept,
            None => self.publish(self.encode(Err(&error))).await,
        })
    }

    async fn end_sends(&self, outcome: &Result<Body, HandlerError>) {
        if let Some(progress) = self.context.end_sends(outcome.as_ref().err()) {
            Box::pin(self.keep_progress(progress)).await;
        }
    }

    /// Lets a repeat of a failed request skip what its handler has sent. Call it before a claim is released.
    async fn keep_progress(&self, progress: String) {
        /// This write delays the error reply, and the store may be down.
        const MAX_TIME: Duration = Duration::from_secs(1);

        let Some(key) = self.context.idempotency_key() else { return };
        let time = self.context.time_to_reply().filter(|time| !time.is_zero());
        let time = time.map_or(MAX_TIME, |time| time.min(MAX_TIME));
        let written = timeout(time, self.server.failed_requests.write(key, progress)).await;
        if !matches!(written, Ok(Ok(()))) {
            tracing::warn!("sends of a failed request not stored; a repeat will send them again");
        }
    }

    /// A refusal under a derived key is not stored, because the sender's retry uses the same key.
    fn is_final(&self, error: Option<&HandlerError>) -> bool {
        error.is_none_or(|error| !error.class().is_retryable() && !self.has_derived_key())
    }

    fn has_derived_key(&self) -> bool {
        self.request.message.headers.get(headers::DERIVED_KEY).is_some()
    }

    /// Completes or releases the key, and answers.
    async fn conclude(
        &self,
        mut claim: ClaimGuard<'_>,
        outcome: Result<Body, HandlerError>,
    ) -> Disposition {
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
        match self.encode(outcome.as_ref()) {
            Some(reply) if self.is_final(error) => self.store_and_publish(claim, reply).await,
            reply => {
                drop(claim);
                self.publish(reply).await
            }
        }
    }

    fn stored(&self, reply: &Message) -> StoredReply {
        let content_type = reply.content_type.as_deref().unwrap_or_default();
        let mut stored = StoredReply::new(content_type, reply.body.clone(), reply.headers.clone());
        version::header::write(&mut stored.headers, self.request.format.version);
        request_mark::write(&mut stored.headers, self.context);
        stored
    }

    /// Stores the reply first, so that it is not lost in a crash. If the store does not respond, the caller still receives
    /// it before its deadline.
    async fn store_and_publish(&self, mut claim: ClaimGuard<'_>, reply: Message) -> Disposition {
        let stored = self.stored(&reply);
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
}
