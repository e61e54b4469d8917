use std::{collections::HashSet, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use postrider_core::{
    Address, Envelope, ErrorKind, Escaped, HeaderValue, Headers, Verdict, clamp_setting,
};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout_at};

use super::{
    CallOptions, RpcClient,
    availability::{FIRST_CHECK, STANDBY_DELAY},
    call::Call,
    pending_calls::RepliesReceiver,
    request_reply::{CancelOnDrop, Inner, whole_millis, within_parent},
};
use crate::{
    consumer::Context,
    io::{Need, standby},
    message::headers,
    rpc::{Request, RpcError, control, wire},
    telemetry::Operation,
};

const MAX_BUFFERED_ANSWERS: usize = 1_024;

/// Options of [`RpcClient::gather`]: how many answers to wait for, and how long.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[must_use]
pub struct Gather {
    goal: Goal,
    expected: Option<usize>,
    call: CallOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    All,
    Successes(usize),
}

impl Gather {
    const fn new(goal: Goal) -> Self {
        let call = CallOptions {
            timeout: None,
            parent: None,
            idempotent: None,
            idempotency_key: None,
            headers: Headers::new(),
        };
        Self { goal, expected: None, call }
    }

    /// Waits for all answers.
    pub const fn all() -> Self {
        Self::new(Goal::All)
    }

    /// Waits for the first successful answer.
    pub const fn first() -> Self {
        Self::quorum(1)
    }

    /// Waits for this number of successful answers, or until so many are no longer possible. Zero
    /// counts as 1.
    pub const fn quorum(answers: usize) -> Self {
        Self::new(Goal::Successes(answers))
    }

    /// Separate from `quorum`, because a `const fn` cannot log.
    fn clamped(mut self) -> Self {
        if let Goal::Successes(count) = &mut self.goal {
            *count = clamp_setting("Gather::quorum", *count, 1..=usize::MAX);
        }
        self
    }

    /// Sets the timeout, at most a day. Default: the timeout of the client.
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.call.timeout = Some(timeout);
        self
    }

    /// Sets the number of servers that are expected to answer. Default: the number of consumers of
    /// the service's queue. Ignored by [`RpcClient::gather_from`].
    pub const fn expecting(mut self, servers: usize) -> Self {
        self.expected = Some(servers);
        self
    }

    /// Sets the context of the handler that sends the request, as [`CallOptions::within`].
    pub fn within(mut self, context: &Context) -> Self {
        self.call = self.call.within(context);
        self
    }
}

/// The result of [`RpcClient::gather`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Gathered<R> {
    /// The successful answers, in the order of arrival.
    pub answers: Vec<Answer<R>>,
    /// The errors, in the order of arrival.
    pub errors: Vec<GatherFailure>,
    /// The number of servers or services that have not answered.
    pub missing: usize,
    /// Whether there are enough successful answers for the [`Gather`] options.
    pub reached: bool,
}

/// A successful answer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer<R> {
    /// The ID of the server, or the name of the service for [`RpcClient::gather_from`].
    pub from: String,
    /// The reply.
    pub data: R,
}

/// An answer that is an error.
#[derive(Debug)]
#[non_exhaustive]
pub struct GatherFailure {
    /// The sender, as in [`Answer::from`].
    pub from: String,
    /// The error.
    pub error: RpcError,
}

impl<R> Gathered<R> {
    fn new() -> Self {
        Self { answers: Vec::new(), errors: Vec::new(), missing: 0, reached: false }
    }

    fn add(&mut self, from: String, outcome: Result<R, RpcError>) {
        match outcome {
            Ok(data) => self.answers.push(Answer { from, data }),
            Err(error) => self.errors.push(GatherFailure { from, error }),
        }
    }

    fn tally(&self, goal: Goal, expected: usize) -> Tally {
        Tally { goal, expected, successes: self.answers.len(), errors: self.errors.len() }
    }

    fn finish(mut self, tally: Tally) -> Self {
        self.missing = tally.missing();
        self.reached = tally.is_reached();
        self
    }
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    goal: Goal,
    expected: usize,
    successes: usize,
    errors: usize,
}

impl Tally {
    const fn missing(self) -> usize {
        self.expected.saturating_sub(self.successes + self.errors)
    }

    const fn is_reached(self) -> bool {
        match self.goal {
            Goal::All => self.successes >= self.expected,
            Goal::Successes(count) => self.successes >= count,
        }
    }

    /// Returns whether further answers cannot change the result.
    const fn is_decided(self) -> bool {
        match self.goal {
            Goal::All => self.missing() == 0,
            Goal::Successes(count) => self.is_reached() || self.successes + self.missing() < count,
        }
    }
}

impl RpcClient {
    /// Sends a request to all servers of `service`, and returns their answers.
    ///
    /// Ends when the goal of `gather` is decided, or after the timeout, and then cancels the
    /// remaining handlers. Dropping the future cancels all of them. Servers of other frameworks do
    /// not receive the request.
    ///
    /// # Errors
    ///
    /// [`RpcError::Unavailable`] if there is no server, and errors that occur before the request is
    /// sent. Errors of servers are in [`Gathered::errors`].
    pub async fn gather<R: Request>(
        &self,
        service: &str,
        request: &R,
        gather: Gather,
    ) -> Result<Gathered<R::Reply>, RpcError> {
        let inner = &*self.inner;
        let Gather { goal, expected, call: options } = gather.clamped();
        let options = options.with_version(R::PARAMS_VERSION);
        let call = inner.call(service, R::METHOD, &options)?;
        let mut message = inner.request(&call, request, &options)?;
        let operation = Operation::call(inner.env(), &inner.system, &call.address, &mut message);
        let not_sent = |_elapsed| call.not_sent_within(call.timeout);
        let servers = timeout_at(call.deadline, inner.servers(&call)).await.map_err(not_sent)??;
        let expected = expected.unwrap_or(servers);

        let capacity = expected.saturating_mul(2).clamp(16, MAX_BUFFERED_ANSWERS);
        let (pending, mut replies) = inner.pending.add_with_replies(capacity)?;
        let bytes = message.body.len() as u64;
        message.correlation_id = Some(pending.correlation_id().into());
        message.ttl = Some(whole_millis(call.deadline - inner.env().now()));
        let sending = async {
            let exchange = inner.control.exchange(service).await?;
            let exchange = exchange.ok_or_else(|| call.no_broadcast())?;
            let address = Address::exchange(exchange, control::BROADCAST_KEY);
            let confirm = inner.publish(&pending, Envelope::new(address, message), false).await?;
            Ok::<_, RpcError>(confirm.await)
        };
        let mut cancel = CancelOnDrop::new(inner, &call, &pending);
        match timeout_at(call.deadline, sending).await.map_err(not_sent)?? {
            Verdict::Unroutable => {
                cancel.disarm();
                return Err(call.no_broadcast());
            }
            Verdict::Accepted => {}
            // The queue of one server is full. The others have received the request.
            Verdict::Rejected(_) if servers > 1 => {}
            verdict => {
                inner.control.forget_exchange(service);
                inner.check_verdict(&call, bytes, verdict)?;
            }
        }
        inner.set_sent(&pending)?;

        let mut gathered = Gathered::new();
        let receiving = inner.receive_answers(&mut gathered, &mut replies, goal, expected);
        let receiving = timeout_at(call.deadline, receiving);
        let _on_time = within_parent(options.parent.as_ref(), receiving).await?;
        let tally = gathered.tally(goal, expected);
        // After the deadline, servers cancel their handlers themselves.
        if tally.missing() == 0 || inner.env().now() >= call.deadline {
            cancel.disarm();
        }
        operation.end(None);
        Ok(gathered.finish(tally))
    }

    /// Sends a request to each of `services`, and returns their answers, as
    /// [`gather`](Self::gather).
    pub async fn gather_from<R: Request>(
        &self,
        services: &[&str],
        request: &R,
        gather: Gather,
    ) -> Gathered<R::Reply> {
        let Gather { goal, expected: _, call: options } = gather.clamped();
        let mut calls: FuturesUnordered<_> = services
            .iter()
            .map(|service| {
                let call = self.call_with(service, request, options.clone());
                call.map(|outcome| ((*service).to_owned(), outcome))
            })
            .collect();
        let mut gathered = Gathered::new();
        while !gathered.tally(goal, services.len()).is_decided() {
            match calls.next().await {
                Some((_, Err(RpcError::TimedOut { .. }))) => {}
                Some((service, outcome)) => gathered.add(service, outcome),
                None => break,
            }
        }
        let tally = gathered.tally(goal, services.len());
        gathered.finish(tally)
    }
}

impl Inner {
    async fn servers(&self, call: &Call<'_>) -> Result<usize, RpcError> {
        Need::GATHERING.check(&*self.transport)?;
        let queue = call.address.routing_key();
        let standby = async || {
            let info = self.transport.queue_info(&standby::name(queue)).await;
            info.ok().flatten().filter(|info| info.consumers > 0)
        };
        let is_cluster = self.transport.capabilities().cluster;
        // While the node of the queue is down, the broker holds the lookup, or fails it before the standby queue is open.
        let lookup = async {
            let info = self.transport.queue_info(queue).await;
            if is_cluster && info.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unavailable) {
                sleep(STANDBY_DELAY.min(call.timeout / 2)).await;
            }
            info
        };
        let during_outage = async {
            loop {
                if self.availability.uses_standby(call)
                    && let Some(info) = standby().await
                {
                    return info;
                }
                sleep(FIRST_CHECK).await;
                self.availability.check_again(call).await;
            }
        };
        let mut info = tokio::select! {
            biased;
            info = lookup => info?,
            info = during_outage, if is_cluster => Some(info),
        };
        // After its node has returned, the queue has no consumer for a moment.
        if info.as_ref().is_none_or(|info| info.consumers == 0)
            && self.availability.uses_standby(call)
        {
            info = standby().await.or(info);
        }
        match info {
            None => Err(call.no_queue()),
            Some(info) if info.consumers == 0 => Err(call.no_consumer()),
            Some(info) => Ok(usize::try_from(info.consumers).unwrap_or(usize::MAX)),
        }
    }

    /// Receives answers until the result is decided, or the connection is lost. Cancellation safe.
    async fn receive_answers<R: DeserializeOwned>(
        &self,
        gathered: &mut Gathered<R>,
        replies: &mut RepliesReceiver,
        goal: Goal,
        expected: usize,
    ) {
        let mut senders: HashSet<String> = HashSet::new();
        while !gathered.tally(goal, expected).is_decided() {
            let reply = match replies.recv().await {
                Ok(reply) => reply,
                Err(cause) => {
                    tracing::debug!(cause = %Escaped(&cause), "remaining answers lost");
                    return;
                }
            };
            let from = reply.message.headers.get(headers::INSTANCE);
            let from = from.and_then(HeaderValue::as_text).unwrap_or_default().to_owned();
            // After a lost connection, a server may answer twice.
            if senders.insert(from.clone()) {
                gathered.add(from, wire::decode_reply(&reply.message, self.limits));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(goal: Goal, successes: usize, errors: usize) -> (bool, bool) {
        let tally = Tally { goal, expected: 5, successes, errors };
        (tally.is_decided(), tally.is_reached())
    }

    #[test]
    fn all_waits_for_every_answer() {
        assert_eq!(state(Goal::All, 4, 0), (false, false));
        assert_eq!(state(Goal::All, 5, 0), (true, true));
        assert_eq!(state(Goal::All, 4, 1), (true, false));
    }

    #[test]
    fn quorum_ends_as_soon_as_it_is_decided() {
        let quorum = Goal::Successes(3);
        assert_eq!(state(quorum, 2, 2), (false, false));
        assert_eq!(state(quorum, 3, 0), (true, true));
        assert_eq!(state(quorum, 2, 3), (true, false));
        assert_eq!(state(quorum, 0, 3), (true, false));
        assert_eq!(state(Goal::Successes(6), 0, 0), (true, false), "more than there are servers");
    }
}
