//! A subscription that continues on another connection, without a gap, a repetition or a change of order.
//!
//! For a moment, both connections receive each message. The inbox reads the old one to its end, and then skips those messages of
//! the new one.

use std::{
    collections::HashMap,
    hash::BuildHasher,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use async_nats::{Message, Subscriber};
use futures_util::{FutureExt, Stream, StreamExt};
use postrider_core::{Result, sync::lock};
use tokio::task::unconstrained;

use super::socket::{Socket, at_once};

#[derive(Debug)]
pub(crate) struct Inbox(pub(super) Arc<Mutex<State>>);

#[derive(Debug)]
pub(super) struct State {
    subject: String,
    group: Option<&'static str>,
    current: Subscriber,
    /// The number of messages that were read from `current`.
    received: u64,
    next: Option<Subscriber>,
    /// Whether `next` has all messages that have not reached `current`.
    is_replaced: bool,
    /// How often the messages with each hash were read from the old connection, and not yet from the new one.
    seen: HashMap<u64, u64>,
    is_ending: bool,
    reader: Option<Waker>,
}

impl State {
    pub(super) fn new(
        socket: &Socket,
        subject: String,
        group: Option<&'static str>,
    ) -> Result<Self> {
        let current = socket.subscribe(&subject, group)?;
        let (next, seen, reader) = Default::default();
        Ok(Self {
            subject,
            group,
            current,
            received: 0,
            next,
            is_replaced: false,
            seen,
            is_ending: false,
            reader,
        })
    }

    pub(super) fn add(&mut self, socket: &Socket) -> Result<()> {
        self.seen.clear();
        if !self.is_ending {
            self.next = Some(socket.subscribe(&self.subject, self.group)?);
        }
        Ok(())
    }

    pub(super) fn switch(&mut self) {
        self.is_replaced = self.next.is_some();
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Afterwards, a message that equals an earlier one is a new one.
    pub(super) fn forget_seen(&mut self) {
        self.seen = HashMap::new();
    }

    /// `None` for the notices of the server, which are all alike, and harmless if they are repeated.
    fn hash(&self, Message { subject, reply, payload, .. }: &Message) -> Option<u64> {
        (reply.is_some() || !payload.is_empty())
            .then(|| self.seen.hasher().hash_one((subject.as_str(), reply.as_deref(), payload)))
    }

    fn is_repeated(&mut self, message: &Message) -> bool {
        if self.next.is_none() && self.seen.is_empty() {
            return false;
        }
        let Some(hash) = self.hash(message) else { return false };
        if self.next.is_some() {
            *self.seen.entry(hash).or_default() += 1;
            return false;
        }
        self.seen.get_mut(&hash).filter(|it| **it > 0).map(|it| *it -= 1).is_some()
    }

    fn poll_any(&mut self, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        if self.is_replaced {
            if let Some(Some(message)) = unconstrained(self.current.next()).now_or_never() {
                return Poll::Ready(Some(message));
            }
            self.is_replaced = false;
            if let Some(next) = self.next.take() {
                (self.current, self.received) = (next, 0);
            }
        }
        self.current.poll_next_unpin(cx)
    }
}

impl Inbox {
    /// Ends it after at least `more` further messages. Returns the number of messages that certainly reach that end.
    pub(crate) fn end_after(&self, more: u64) -> u64 {
        let state = &mut *lock(&self.0);
        let more = more + state.seen.values().sum::<u64>();
        state.is_ending = true;
        match &mut state.next {
            Some(next) => at_once(next.unsubscribe_after(more)),
            None => at_once(state.current.unsubscribe_after(state.received + more)),
        };
        more
    }
}

impl Stream for Inbox {
    type Item = Message;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        let state = &mut *lock(&self.0);
        while let Poll::Ready(message) = state.poll_any(cx) {
            state.received += 1;
            if !message.as_ref().is_some_and(|it| state.is_repeated(it)) {
                return Poll::Ready(message);
            }
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}
