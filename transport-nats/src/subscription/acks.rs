//! Repeats acknowledgements that may be lost: after a change of the consumer's leader, or of the connection.
//!
//! An answer to each one would cost a message. So a subscription keeps the latest ones, and looks up the leader once a second.

use std::time::Duration;

use chrono::{DateTime, Utc};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::task::{Done, Subscription};
use crate::link::Link;

const INTERVAL: Duration = Duration::from_secs(1);

/// The sequence number of a message, and when it was stored.
pub(super) type Acked = (u64, DateTime<Utc>);

pub(super) struct RecentAcks {
    pub(super) all: Vec<Acked>,
    /// How many of them were sent before `checked`.
    older: usize,
    checked: Instant,
    term: [Value; 2],
    link_changes: u64,
    is_checking: bool,
}

fn term(state: &Value) -> [Value; 2] {
    ["leader", "leader_since"].map(|it| state["cluster"][it].clone())
}

impl RecentAcks {
    pub(super) fn new(link: &Link, state: &Value) -> Self {
        Self {
            all: Vec::new(),
            older: 0,
            checked: link.env.now(),
            term: term(state),
            link_changes: link.changes(),
            is_checking: false,
        }
    }

    fn forget_older(&mut self, now: Instant) {
        self.all.drain(..self.older);
        (self.older, self.checked) = (self.all.len(), now);
    }
}

impl Subscription {
    pub(super) fn review_acks(&mut self, now: Instant) {
        let (link, recent) = (&self.session.link, &mut self.recent_acks);
        if std::mem::replace(&mut recent.link_changes, link.changes()) != recent.link_changes {
            return self.repeat_acks();
        }
        if recent.all.is_empty() || now < recent.checked + INTERVAL {
            return;
        }
        if link.is_cluster {
            self.look_up_leader(false);
        } else if self.session.lease.renewed() > recent.checked {
            recent.forget_older(now);
        }
    }

    /// Returns whether a subscription that is about to end must wait for that.
    pub(super) fn review_last_acks(&mut self) -> bool {
        let is_needed = self.session.link.is_cluster && !self.recent_acks.all.is_empty();
        if is_needed {
            self.look_up_leader(true);
        }
        is_needed
    }

    fn look_up_leader(&mut self, is_last: bool) {
        if std::mem::replace(&mut self.recent_acks.is_checking, true) {
            return;
        }
        let (link, outlet) = (self.session.link.clone(), self.source.outlet.clone());
        self.requests.push(Box::pin(async move {
            Ok(match timeout(INTERVAL + link.round_trip, outlet.ensure(&link)).await {
                Ok(Ok(None)) => Done::Checked(None),
                Ok(Ok(Some(state))) => Done::Leader { state, is_last },
                _ => Done::Leader { state: Value::Null, is_last },
            })
        }));
    }

    pub(super) fn found_leader(&mut self, state: &Value, is_last: bool) {
        let (now, recent) = (self.session.link.env.now(), &mut self.recent_acks);
        (recent.is_checking, recent.checked) = (false, now);
        let old = std::mem::replace(&mut recent.term, term(state));
        // A single server names no leader.
        let has_leader =
            state.is_object() && (state["cluster"].is_null() || recent.term[0].is_string());
        if has_leader && old == recent.term {
            recent.forget_older(now);
        } else if has_leader || is_last {
            self.repeat_acks();
        }
        if is_last {
            (self.recent_acks.all, self.recent_acks.older) = (Vec::new(), 0);
        }
    }

    fn repeat_acks(&mut self) {
        let outlet = &self.source.outlet;
        self.acks.extend(self.recent_acks.all.iter().map(|it| (it.0, outlet.reply(it.0, 1))));
        self.recent_acks.older = 0;
    }
}
