//! Carries out settlements. A message is acknowledged only after its retry or dead letter is stored.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use async_nats::Subject;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use postrider_core::{Address, Envelope, ErrorKind, Escaped, Message, Settlement};
use tokio::sync::oneshot;

use super::{
    held::{Held, store_return},
    task::{Done, Subscription},
};
use crate::{
    dead_letter::{self, Reason},
    reports::RETRY_PAUSE,
};

const ACK: &str = "+ACK";

/// Not sent: the message stays with this consumer.
const KEEP: &str = "";

/// A settlement that is lost only delays or repeats its message.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn nak(delay: Duration) -> Bytes {
    if delay.is_zero() {
        "-NAK".into()
    } else {
        format!(r#"-NAK {{"delay":{}}}"#, delay.as_nanos()).into()
    }
}

impl Subscription {
    pub(super) fn settle(&mut self, tag: u64, settlement: Settlement) {
        let Some(held) = self.held.get_mut(&tag).filter(|it| it.is_out) else { return };
        held.is_out = false;
        match settlement {
            Settlement::Ack => self.acknowledge(tag),
            Settlement::Reject { reason } => {
                held.rejection = Some(dead_letter::shortened(&reason));
                self.dead_letter(tag, Reason::Rejected(&reason));
            }
            Settlement::Retry { after } if self.source.is_relay => self.release(tag, after),
            Settlement::Retry { after } => {
                held.parcel.history = held.parcel.history.failed(self.session.link.env.timestamp());
                self.retry(tag, after);
            }
            _ => self.release(tag, Duration::ZERO),
        }
    }

    /// Frees a message that can only be released.
    pub(super) fn forget(&mut self, tag: u64) {
        static EMPTY: LazyLock<Arc<Envelope>> =
            LazyLock::new(|| Arc::new(Envelope::new(Address::queue(""), Message::new(""))));
        self.held.entry(tag).and_modify(|it| it.parcel.envelope = EMPTY.clone());
    }

    fn acknowledge(&mut self, tag: u64) {
        let Some(Held { reply, time, .. }) = self.held.remove(&tag) else { return };
        self.window.note_acknowledged();
        self.recent_acks.all.push((tag, time));
        self.acks.push((tag, reply));
    }

    /// In the order of the stream, because the server removes its first message faster than any other.
    pub(super) fn send_acks(&mut self) {
        self.acks.sort_unstable_by_key(|it| it.0);
        let Some((_, last)) = self.acks.last() else { return };
        self.last_ack = Some(last.clone());
        let socket = self.session.link.control();
        self.acks.drain(..).for_each(|(_, reply)| socket.send(reply, ACK.into()));
    }

    /// Stores the counts of a message if they matter, and yields the command that returns it after `delay`.
    fn prepare_return(
        &self,
        held: &Held,
        delay: Duration,
    ) -> impl Future<Output = (u64, Bytes)> + use<> {
        let (link, tag, history) =
            (self.session.link.clone(), held.sequence, held.parcel.history.delivered());
        let is_counted = !self.source.is_relay
            && (self.source.queue.delivery_limit.is_some()
                || history.failures > 0
                || held.rejection.is_some());
        let counts = is_counted.then(|| (held.id(&self.source.outlet.id), held.returned(history)));
        async move {
            // The message must return even if this fails, as on a full disk.
            if let Some((id, counts)) = counts
                && let Err(error) = Box::pin(store_return(&link, &id, counts)).await
            {
                tracing::warn!(error = %Escaped(&error), "counts of a returned message not stored; it counts as after a crash");
            }
            (tag, nak(delay))
        }
    }

    pub(super) fn release(&mut self, tag: u64, delay: Duration) {
        self.settling.push_back(Box::pin(self.prepare_return(&self.held[&tag], delay)));
    }

    /// Returns a message from the buffer, unless that would count as an attempt.
    pub(super) fn return_unread(&mut self, tag: u64) {
        let Some(held) = self.held.get_mut(&tag) else { return };
        held.is_out = false;
        let (link, id) = (self.session.link.clone(), held.id(&self.source.outlet.id));
        let counts = held.returned(held.parcel.history);
        self.settling.push_back(Box::pin(async move {
            (tag, store_return(&link, &id, counts).await.map_or(KEEP, |()| "-NAK").into())
        }));
    }

    fn retry(&mut self, tag: u64, mut delay: Duration) {
        let (held, queue) = (&self.held[&tag], &self.source.queue);
        let failures = held.parcel.history.failures;
        if queue.delivery_limit.is_some_and(|limit| failures > limit) {
            return self.dead_letter(tag, Reason::DeliveryLimit);
        }
        if delay.is_zero() {
            let Some(of_queue) = queue.retry_delay else { return self.release(tag, delay) };
            delay = of_queue.after(failures);
        }
        // A copy, because the server examines all unacknowledged messages of a consumer whenever one is due.
        let (mut copy, in_place) = (held.parcel.clone(), self.prepare_return(held, delay));
        copy.history = copy.history.delivered();
        let confirm =
            self.session.forward((copy, held.id(&self.source.outlet.id)), &queue.name, delay);
        self.settling.push_back(Box::pin(async move {
            if confirm.await.is_accepted() { (tag, ACK.into()) } else { in_place.await }
        }));
    }

    pub(super) fn dead_letter(&mut self, tag: u64, reason: Reason<'_>) {
        let (held, session, queue) =
            (&self.held[&tag], self.session.clone(), self.buffer.queue.clone());
        let message = (held.parcel.clone(), held.id(&self.source.outlet.id));
        let storing = dead_letter::send(
            (&session.router, &session.link.env),
            &self.source.queue,
            message,
            reason,
        );
        let in_place = self.prepare_return(held, RETRY_PAUSE);
        self.settling.push_back(Box::pin(async move {
            let Err(error) = storing.await else { return (tag, ACK.into()) };
            // An operator can delete one that is too large by its number.
            let place = if error.kind() == ErrorKind::Invalid {
                format!(" (sequence {tag})")
            } else {
                String::new()
            };
            session.reports.add_obstacle(format!(
                "dead letters stay in '{queue}': {}{place}",
                error.message()
            ));
            in_place.await
        }));
    }

    pub(super) fn settled(&mut self, first: (u64, Bytes)) {
        let mut next = Some(first);
        while let Some((tag, command)) = next {
            if command == ACK {
                self.acknowledge(tag);
            } else if command == KEEP {
                self.window.max = self.window.min;
                self.waiting.push_back(tag);
            } else {
                self.returning.push((tag, command));
            }
            next = self.settling.next().now_or_never().flatten();
        }
    }

    pub(super) fn send_returns(&mut self) {
        let is_complete = self.pulls.is_closed()
            && self.unconfirmed == 0
            && self.waiting.is_empty()
            && self.settling.is_empty();
        if self.returning.is_empty() || (self.buffer.is_stopped() && !is_complete) {
            return;
        }
        // The server delivers them again in this order.
        self.returning.sort_by_key(|it| it.0);
        if let Some(order) = &mut self.order {
            order.returned.extend(self.returning.iter().map(|it| it.0));
        }
        let commands = self
            .returning
            .drain(..)
            .filter_map(|(tag, command)| Some((self.held.remove(&tag)?.reply, command)));
        let commands = commands.collect();
        self.send_confirmed(commands);
    }

    /// The server handles settlements in order, so only the last needs an answer.
    pub(super) fn send_confirmed(&mut self, mut commands: Vec<(Subject, Bytes)>) {
        let Some((subject, last)) = commands.pop() else { return };
        commands
            .into_iter()
            .for_each(|(subject, command)| self.session.link.control().send(subject, command));
        self.confirm(subject, last, Vec::new());
    }

    pub(super) fn confirm(
        &mut self,
        subject: Subject,
        command: Bytes,
        flushes: Vec<oneshot::Sender<()>>,
    ) {
        let (link, feed) = (self.session.link.clone(), self.feed.clone());
        self.unconfirmed += 1;
        self.requests.push(Box::pin(async move {
            if link.request(subject, command, CONFIRM_TIMEOUT).await.is_err() {
                feed.doubt_settlements();
            }
            drop(flushes);
            Ok(Done::Confirmed)
        }));
    }
}
