//! The windows and counters of a session: AMQP 1.0 part 2, section 2.5.6.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{BufMut, BytesMut};
use fe2o3_amqp_types::performatives::{Begin, Flow};
use postrider_amqp::PendingPublish;
use postrider_core::Verdict;
use serde::Serialize;

/// The size of a frame header, in bytes.
pub(super) const HEADER: usize = 8;

/// Unique in a connection, unlike a handle.
pub(super) type LinkId = u64;

/// The client's channel and handle of an attached link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) channel: u16,
    pub(super) handle: u32,
}

/// What a change of the traffic has produced.
#[derive(Debug, Default)]
pub(super) struct Output {
    pub(super) frames: BytesMut,
    pub(super) verdicts: Vec<(Arc<PendingPublish>, Verdict)>,
}

impl Output {
    pub(super) fn begin_frame(&mut self, channel: u16, body_bytes: usize) {
        self.frames.put_u32(u32::try_from(HEADER + body_bytes).unwrap_or(u32::MAX));
        self.frames.put_slice(&[2, 0]);
        self.frames.put_u16(channel);
    }

    pub(super) fn frame(&mut self, channel: u16, performative: &impl Serialize) {
        let body = serde_amqp::to_vec(performative).expect("flows and dispositions can be encoded");
        self.begin_frame(channel, body.len());
        self.frames.put_slice(&body);
    }
}

/// Returns how far `limit` is ahead of `count`. Both wrap around.
pub(super) fn ahead(limit: u32, count: u32) -> u32 {
    limit.wrapping_sub(count).cast_signed().max(0).cast_unsigned()
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) channel: u16,
    pub(super) max_frame: usize,
    /// By the broker's handle.
    pub(super) links: BTreeMap<u32, LinkId>,
    /// The client's frame, with its windows.
    begin: Begin,
    next_outgoing: u32,
    next_delivery: u32,
    /// The number of frames that the broker still takes.
    window: u32,
    next_incoming: u32,
    received_since_flow: u32,
}

impl Session {
    pub(super) const fn new(channel: u16, max_frame: usize, begin: Begin) -> Self {
        let first = begin.next_outgoing_id;
        Self {
            channel,
            max_frame,
            links: BTreeMap::new(),
            begin,
            next_outgoing: first,
            next_delivery: first,
            window: 0,
            next_incoming: 0,
            received_since_flow: 0,
        }
    }

    pub(super) const fn begun(&mut self, answer: &Begin) {
        (self.window, self.next_incoming) = (answer.incoming_window, answer.next_outgoing_id);
    }

    pub(super) fn apply(&mut self, flow: &Flow) {
        let seen = flow.next_incoming_id.unwrap_or(self.begin.next_outgoing_id);
        self.window = flow.incoming_window.saturating_sub(ahead(self.next_outgoing, seen));
        self.next_incoming = flow.next_outgoing_id;
    }

    pub(super) const fn can_send(&self) -> bool {
        self.window > 0
    }

    pub(super) const fn new_delivery(&mut self) -> u32 {
        let delivery = self.next_delivery;
        self.next_delivery = delivery.wrapping_add(1);
        delivery
    }

    pub(super) const fn count_sent(&mut self) {
        self.window -= 1;
        self.next_outgoing = self.next_outgoing.wrapping_add(1);
    }

    /// Renews the window when half of it is used. Credits limit what the client holds.
    pub(super) fn count_received(&mut self, output: &mut Output) {
        self.next_incoming = self.next_incoming.wrapping_add(1);
        self.received_since_flow += 1;
        if self.received_since_flow >= self.begin.incoming_window / 2 {
            output.frame(self.channel, &self.flow(None));
        }
    }

    /// Returns a flow to send, optionally with the handle, delivery count and credit of a link.
    pub(super) fn flow(&mut self, link: Option<(u32, u32, u32)>) -> Flow {
        self.received_since_flow = 0;
        Flow {
            next_incoming_id: Some(self.next_incoming),
            incoming_window: self.begin.incoming_window,
            next_outgoing_id: self.next_outgoing,
            outgoing_window: self.begin.outgoing_window,
            handle: link.map(|(handle, ..)| handle.into()),
            delivery_count: link.map(|(_, count, _)| count),
            link_credit: link.map(|(.., credit)| credit),
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }
}
