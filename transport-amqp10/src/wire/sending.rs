//! The messages of a sending link, and its credit: AMQP 1.0 part 2, section 2.6.7.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
};

use bytes::{Buf, BufMut};
use fe2o3_amqp_types::performatives::Flow;
use postrider_amqp::PendingPublish;
use postrider_core::Verdict;
use tokio::sync::Notify;

use super::{
    disposition::DeliveryRange,
    session::{HEADER, Output, Place, Session, ahead},
    transfer::{self, TRANSFER_BYTES},
};

const LATE: Verdict =
    Verdict::Rejected(std::borrow::Cow::Borrowed("the message could not be sent in time"));

/// An encoded message. Its body is not copied while it waits.
#[derive(Debug)]
pub(super) struct Unsent {
    pub(super) head: Vec<u8>,
    /// `None` if `head` is a whole message that needs no verdict.
    pub(super) message: Option<Arc<PendingPublish>>,
}

impl Unsent {
    fn bytes(&self) -> impl Buf {
        let body = self.message.as_ref().map_or(&[][..], |it| &it.envelope().message.body);
        Buf::chain(&self.head[..], body)
    }

    fn is_resolved(&self) -> bool {
        self.message.as_ref().is_some_and(|it| it.is_resolved())
    }
}

/// Outlasts its link, so that waiting messages keep their order on the next one.
#[derive(Debug, Default)]
pub(super) struct Sending {
    pub(super) place: Option<Place>,
    /// The number of unsettled messages at which the link is detached. `None` if they are sent settled.
    pub(super) max_unsettled: Option<usize>,
    pub(super) max_message_size: Option<u64>,
    /// Whether further messages are refused.
    pub(super) is_closed: bool,
    /// Notified when the link has work without being attached, or should end.
    pub(super) changed: Arc<Notify>,
    pub(super) unsent: VecDeque<Unsent>,
    pub(super) delivery_count: u32,
    /// The delivery ID of the first unsent message, and its sent bytes, once it has begun.
    begun: Option<(u32, usize)>,
    unsettled: BTreeMap<u32, Arc<PendingPublish>>,
    credit: u32,
}

impl Sending {
    pub(super) fn should_end(&self) -> bool {
        (self.is_closed && self.unsent.is_empty() && self.unsettled.is_empty()) || self.is_behind()
    }

    fn is_behind(&self) -> bool {
        self.max_unsettled.is_some_and(|max| self.unsettled.len() >= max)
    }

    pub(super) fn drop_expired(&mut self, output: &mut Output) {
        let first = usize::from(self.begun.is_some());
        while self.unsent.get(first).is_some_and(Unsent::is_resolved) {
            let expired = self.unsent.remove(first).and_then(|it| it.message);
            output.verdicts.extend(expired.map(|it| (it, LATE)));
        }
    }

    /// Sends as much as the credit and the window allow.
    pub(super) fn send(&mut self, session: &mut Session, output: &mut Output) {
        let Some(Place { channel, handle }) = self.place else { return };
        while session.can_send() && (self.begun.is_some() || self.begin(session, output)) {
            let (Some((delivery, sent)), Some(first)) = (self.begun.take(), self.unsent.front())
            else {
                break;
            };
            let mut rest = first.bytes();
            rest.advance(sent);
            let size = rest.remaining().min(session.max_frame - HEADER - TRANSFER_BYTES);
            let (more, is_settled) = (size < rest.remaining(), self.max_unsettled.is_none());
            output.begin_frame(channel, TRANSFER_BYTES + size);
            transfer::write(&mut output.frames, handle, delivery, is_settled, more);
            output.frames.put(rest.take(size));
            session.count_sent();
            if more {
                self.begun = Some((delivery, sent + size));
            } else if let Some(message) = self.unsent.pop_front().and_then(|it| it.message) {
                if is_settled {
                    output.verdicts.push((message, Verdict::Accepted));
                } else {
                    self.unsettled.insert(delivery, message);
                }
            }
        }
        self.notify_if_done();
    }

    /// Returns whether a message has begun.
    fn begin(&mut self, session: &mut Session, output: &mut Output) -> bool {
        while self.credit > 0
            && !self.is_behind()
            && let Some(first) = self.unsent.front()
        {
            // Before the check, so that a message that expires now is not reported as unsent.
            first.message.iter().for_each(|it| it.set_sent());
            let refusal = if first.is_resolved() {
                LATE
            } else if self
                .max_message_size
                .is_some_and(|max| first.bytes().remaining() as u64 > max)
            {
                Verdict::TooLarge("it exceeds the maximum size of the link".into())
            } else {
                self.credit -= 1;
                self.delivery_count = self.delivery_count.wrapping_add(1);
                self.begun = Some((session.new_delivery(), 0));
                return true;
            };
            output
                .verdicts
                .extend(self.unsent.pop_front().and_then(|it| it.message).zip(Some(refusal)));
        }
        false
    }

    pub(super) fn apply(&mut self, flow: &Flow, session: &mut Session, output: &mut Output) {
        let Some(Place { channel, handle }) = self.place else { return };
        if let Some(credit) = flow.link_credit {
            self.credit =
                credit.saturating_sub(ahead(self.delivery_count, flow.delivery_count.unwrap_or(0)));
        }
        self.send(session, output);
        if flow.drain {
            self.delivery_count = self.delivery_count.wrapping_add(mem::take(&mut self.credit));
        }
        if flow.drain || flow.echo {
            let answer = session.flow(Some((handle, self.delivery_count, self.credit)));
            output.frame(channel, &Flow { drain: flow.drain, ..answer });
        }
    }

    pub(super) fn settle(&mut self, range: DeliveryRange, verdict: &Verdict, output: &mut Output) {
        for part in range.parts() {
            while let Some((&delivery, _)) = self.unsettled.range(part.clone()).next() {
                output.verdicts.extend(self.unsettled.remove(&delivery).zip(Some(verdict.clone())));
            }
        }
    }

    fn notify_if_done(&self) {
        if self.should_end() {
            self.changed.notify_one();
        }
    }

    /// Returns the messages without an outcome. The broker discards one that was sent in part, so it stays unsent.
    pub(super) fn reset(&mut self) -> Vec<Arc<PendingPublish>> {
        (self.place, self.begun, self.credit, self.delivery_count) = (None, None, 0, 0);
        mem::take(&mut self.unsettled).into_values().collect()
    }
}
