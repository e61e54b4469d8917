//! Keeps the server from redelivering the messages that are still crossing a slow link.
//!
//! A subscription does not know those messages yet. So it renews all recent deliveries, including those to other workers.

use std::collections::VecDeque;

use serde_json::Value;
use tokio::time::Instant;

use super::task::{Done, Subscription};
use crate::{link::count, streams::ACK_WAIT};

const MAX_RENEWED: u64 = 1_000;

#[derive(Default)]
pub(super) struct UnderWay {
    /// Up to this sequence number, messages have arrived or belong to others.
    pub(super) arrived: u64,
    looked: Option<Instant>,
    /// The last delivered message at each lookup.
    marks: VecDeque<(Instant, u64)>,
}

impl Subscription {
    pub(super) fn look_for_under_way(&mut self, now: Instant) {
        let is_old = |time| now >= time + ACK_WAIT / 4;
        // A queue drops the second copy from a relay.
        if self.pulls.requested > 0
            && !self.source.is_relay
            && is_old(self.session.link.caught_up())
            && self.under_way.looked.is_none_or(is_old)
        {
            self.under_way.looked = Some(now);
            self.look_up(Done::Delivered);
        }
    }

    pub(super) fn renew_under_way(&mut self, state: &Value) {
        let (link, UnderWay { arrived, marks, .. }) = (&self.session.link, &mut self.under_way);
        let [floor, last] = ["ack_floor", "delivered"].map(|it| count(&state[it]["stream_seq"]));
        while let Some(&(_, sequence)) = marks.front().filter(|it| it.0 < link.caught_up()) {
            *arrived = sequence.max(*arrived);
            marks.pop_front();
        }
        marks.push_back((link.env.now(), last));
        let before = match floor.max(*arrived) {
            0 => last.saturating_sub(MAX_RENEWED),
            known => known,
        };
        for sequence in before + 1..=last.min(before + MAX_RENEWED) {
            link.control().send(self.source.outlet.reply(sequence, 1), "+WPI".into());
        }
    }
}
