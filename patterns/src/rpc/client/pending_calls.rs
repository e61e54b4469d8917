use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use postrider_core::{Env, Envelope, Error, ErrorKind};
use tokio::sync::{mpsc, oneshot};

use crate::rpc::{RpcError, control};

/// A reply, or the reason why there will be none.
pub(super) type ReplyResult = Result<Arc<Envelope>, Arc<str>>;

/// A bounded table of calls by correlation ID.
///
/// An ID has 128 random bits, so that programs cannot answer calls whose requests they have not
/// received.
#[derive(Debug)]
pub(super) struct PendingCalls {
    env: Env,
    state: Mutex<State>,
    max_in_flight: usize,
    late_replies: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    calls: HashMap<u128, PendingCall>,
    closed: Option<Arc<str>>,
}

#[derive(Debug)]
struct PendingCall {
    sender: ReplySender,
    is_sent: bool,
}

#[derive(Debug)]
enum ReplySender {
    One(oneshot::Sender<ReplyResult>),
    Many(mpsc::Sender<ReplyResult>),
}

impl ReplySender {
    fn send(self, reply: ReplyResult) -> bool {
        match self {
            Self::One(sender) => sender.send(reply).is_ok(),
            Self::Many(sender) => sender.try_send(reply).is_ok(),
        }
    }
}

impl PendingCalls {
    pub(super) fn new(env: Env, max_in_flight: usize) -> Self {
        let (state, late_replies) = (Mutex::default(), AtomicU64::new(0));
        Self { env, state, max_in_flight, late_replies }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(self: &Arc<Self>) -> Result<(PendingGuard, ReplyReceiver), RpcError> {
        let (sender, receiver) = oneshot::channel();
        Ok((self.insert(ReplySender::One(sender))?, ReplyReceiver(receiver)))
    }

    /// `capacity` replies are buffered.
    pub(super) fn add_with_replies(
        self: &Arc<Self>,
        capacity: usize,
    ) -> Result<(PendingGuard, RepliesReceiver), RpcError> {
        let (sender, receiver) = mpsc::channel(capacity.max(1));
        Ok((self.insert(ReplySender::Many(sender))?, RepliesReceiver(receiver)))
    }

    fn insert(self: &Arc<Self>, sender: ReplySender) -> Result<PendingGuard, RpcError> {
        let mut state = self.state();
        if let Some(cause) = &state.closed {
            let error =
                Error::new(ErrorKind::Closed, "call", "the client receives no more replies");
            return Err(error.with_context("cause", cause.to_string()).into());
        }
        if state.calls.len() >= self.max_in_flight {
            return Err(RpcError::Throttled {
                reason: format!("this client has {} calls in flight", self.max_in_flight),
            });
        }
        let id = u128::from(self.env.random()) << 64 | u128::from(self.env.random());
        state.calls.insert(id, PendingCall { sender, is_sent: false });
        Ok(PendingGuard { calls: Arc::clone(self), id, reply_to: OnceLock::new() })
    }

    pub(super) fn is_waiting_for(&self, reply: &Envelope) -> bool {
        call_id(reply).is_some_and(|id| self.state().calls.contains_key(&id))
    }

    /// Returns false if the call has ended.
    pub(super) fn deliver(&self, envelope: &Arc<Envelope>) -> bool {
        let id = envelope.message.correlation_id.as_deref();
        let sender = call_id(envelope).and_then(|id| {
            let mut state = self.state();
            match &state.calls.get(&id)?.sender {
                ReplySender::Many(sender) => Some(ReplySender::Many(sender.clone())),
                ReplySender::One(_) => state.calls.remove(&id).map(|call| call.sender),
            }
        });
        if let Some(ReplySender::Many(buffer)) = &sender
            && buffer.capacity() < buffer.max_capacity()
            && control::is_keep_alive(&envelope.message)
        {
            // The buffered replies already show that the server is running.
            return true;
        }
        let is_delivered = sender.is_some_and(|sender| sender.send(Ok(Arc::clone(envelope))));
        if !is_delivered {
            self.late_replies.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(correlation_id = ?id, "late reply dropped");
        }
        is_delivered
    }

    /// Ends the calls that were sent, because their replies may be lost.
    pub(super) fn fail_sent(&self, cause: &str) {
        self.fail(cause, |call| call.is_sent);
    }

    pub(super) fn close(&self, cause: &str) {
        self.state().closed = Some(cause.into());
        self.fail(cause, |_call| true);
    }

    fn fail(&self, cause: &str, is_affected: impl Fn(&PendingCall) -> bool) {
        let cause: Arc<str> = cause.into();
        let mut state = self.state();
        let mut failed: Vec<_> = state.calls.extract_if(|_id, call| is_affected(call)).collect();
        // In a fixed order, so that a simulation repeats.
        failed.sort_unstable_by_key(|(id, _)| *id);
        drop(state);
        for (_id, call) in failed {
            call.sender.send(Err(Arc::clone(&cause)));
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.state().calls.len()
    }

    pub(super) fn late_replies(&self) -> u64 {
        self.late_replies.load(Ordering::Relaxed)
    }
}

fn call_id(reply: &Envelope) -> Option<u128> {
    u128::from_str_radix(reply.message.correlation_id.as_deref()?, 16).ok()
}

#[derive(Debug)]
pub(super) struct PendingGuard {
    calls: Arc<PendingCalls>,
    id: u128,
    reply_to: OnceLock<Arc<str>>,
}

impl PendingGuard {
    pub(super) fn correlation_id(&self) -> String {
        format!("{:032x}", self.id)
    }

    /// Returns `None` before the request is sent.
    pub(super) fn reply_to(&self) -> Option<&Arc<str>> {
        self.reply_to.get()
    }

    pub(super) fn set_reply_to(&self, address: Arc<str>) {
        let _already_set = self.reply_to.set(address);
    }

    /// If the connection is lost afterwards, the outcome is unknown.
    pub(super) fn set_sent(&self) {
        if let Some(call) = self.calls.state().calls.get_mut(&self.id) {
            call.is_sent = true;
        }
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.calls.state().calls.remove(&self.id);
    }
}

#[derive(Debug)]
pub(super) struct ReplyReceiver(oneshot::Receiver<ReplyResult>);

impl ReplyReceiver {
    /// Cancellation safe.
    pub(super) async fn recv(&mut self) -> ReplyResult {
        (&mut self.0).await.unwrap_or_else(|_closed| Err("the client was dropped".into()))
    }
}

#[derive(Debug)]
pub(super) struct RepliesReceiver(mpsc::Receiver<ReplyResult>);

impl RepliesReceiver {
    /// Cancellation safe.
    pub(super) async fn recv(&mut self) -> ReplyResult {
        std::future::poll_fn(|cx| self.poll_recv(cx)).await
    }

    pub(super) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<ReplyResult> {
        // If the buffer was full, the cause was not sent.
        let closed = || Err("the connection was lost, or the client was dropped".into());
        self.0.poll_recv(cx).map(|reply| reply.unwrap_or_else(closed))
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, Message};

    use super::*;

    fn reply(id: String) -> Arc<Envelope> {
        let message = Message::new("").with_correlation_id(id);
        Arc::new(Envelope::new(Address::queue("replies"), message))
    }

    fn pending(max_in_flight: usize) -> Arc<PendingCalls> {
        Arc::new(PendingCalls::new(Env::simulated(7), max_in_flight))
    }

    #[tokio::test]
    async fn a_dropped_call_is_removed_and_its_reply_is_late() {
        let pending = pending(1);
        let (call, _) = pending.add().unwrap();
        let first = call.correlation_id();
        assert!(matches!(pending.add(), Err(RpcError::Throttled { .. })));
        drop(call);
        assert_eq!(pending.in_flight(), 0);
        pending.deliver(&reply(first.clone()));
        assert_eq!(pending.late_replies(), 1);

        // The next call does not receive the reply to the first.
        let (call, mut receiver) = pending.add().unwrap();
        pending.deliver(&reply(first));
        assert_eq!(pending.late_replies(), 2);
        assert!(matches!(receiver.0.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        pending.deliver(&reply(call.correlation_id()));
        assert!(receiver.recv().await.is_ok());
        assert_eq!(pending.in_flight(), 0);
        // A second reply is late.
        pending.deliver(&reply(call.correlation_id()));
        drop(call);
        assert_eq!((pending.in_flight(), pending.late_replies()), (0, 3));
    }

    #[test]
    fn correlation_ids_cannot_be_guessed_from_earlier_ones() {
        let pending = pending(3);
        let ids: Vec<_> = (0..3)
            .map(|_| u128::from_str_radix(&pending.add().unwrap().0.correlation_id(), 16).unwrap())
            .collect();
        let distance = |one: u128, other: u128| (one ^ other).count_ones();
        assert!(distance(ids[0], ids[1]) > 32 && distance(ids[1], ids[2]) > 32, "{ids:x?}");
        assert_ne!(ids[1].wrapping_sub(ids[0]), ids[2].wrapping_sub(ids[1]));
    }

    #[test]
    fn replies_with_other_correlation_ids_are_late() {
        let pending = pending(1);
        let (call, _receiver) = pending.add().unwrap();
        let longer = format!("{}0", call.correlation_id());
        for id in ["", "0", "me", "0.0", "-1", &longer] {
            pending.deliver(&reply(id.to_owned()));
        }
        assert_eq!((pending.in_flight(), pending.late_replies()), (1, 6));
    }

    #[tokio::test]
    async fn a_lost_connection_ends_sent_calls_and_close_ends_all() {
        let pending = pending(10);
        let (sent, mut lost) = pending.add().unwrap();
        let (_unsent, mut closed) = pending.add().unwrap();
        sent.set_sent();
        pending.fail_sent("lost");
        assert_eq!(lost.recv().await.unwrap_err().as_ref(), "lost");
        assert_eq!(pending.in_flight(), 1);
        pending.close("closed");
        assert_eq!(closed.recv().await.unwrap_err().as_ref(), "closed");
        assert!(pending.add().is_err());
    }

    #[tokio::test]
    async fn buffers_several_replies_in_order() {
        let pending = pending(1);
        let (call, mut replies) = pending.add_with_replies(2).unwrap();
        for _ in 0..3 {
            pending.deliver(&reply(call.correlation_id()));
        }
        // The buffer was full.
        assert_eq!((pending.in_flight(), pending.late_replies()), (1, 1));
        assert!(replies.recv().await.is_ok());
        assert!(replies.recv().await.is_ok());
        call.set_sent();
        pending.fail_sent("lost");
        assert_eq!(replies.recv().await.unwrap_err().as_ref(), "lost");
        assert_eq!(pending.in_flight(), 0);
    }
}
