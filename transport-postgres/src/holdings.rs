//! The messages that a subscription holds, and the changes that the server does not have yet.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use postrider_core::{
    Settlement,
    window::{HORIZON, Window},
};
use tokio::time::Instant;

use crate::claimed::Claimed;

/// Messages beyond the window go back when the handlers are so late. A shorter stall of the process is not worth it.
const MAX_DELAY: Duration = HORIZON.saturating_mul(3);

/// Of claims, and of settlements that are not acknowledgements.
pub(crate) const MAX_BATCH: usize = 1_000;

/// Why a subscription has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// It was cancelled, and all its deliveries are settled.
    Finished,
    Deleted,
    Revoked,
    Lost,
}

#[derive(Debug)]
pub(crate) struct Holdings {
    pub(crate) window: Window,
    /// With the time of their arrival.
    pub(crate) buffer: VecDeque<(Claimed, Instant)>,
    /// Deliveries that the application has.
    pub(crate) unsettled: usize,
    /// When the buffered and unsettled messages were claimed. Only with a consumer timeout.
    pub(crate) claimed_at: HashMap<i64, Instant>,
    pub(crate) acknowledged: Vec<i64>,
    pub(crate) returned: VecDeque<(i64, Settlement)>,
    /// Claims beyond the window, which are to be undone.
    pub(crate) surplus: Vec<i64>,
    has_put_back: bool,
    /// Counts settlements and the cancellation.
    pub(crate) changes: u64,
    /// The number of the last change that a lost session would undo.
    pub(crate) last_settlement: u64,
    pub(crate) is_cancelled: bool,
    pub(crate) end: Option<End>,
}

/// What one exchange with the server tells and asks.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) acknowledged: Vec<i64>,
    pub(crate) returned: Vec<(i64, Settlement)>,
    pub(crate) surplus: Vec<i64>,
    pub(crate) kept: usize,
    pub(crate) wanted: usize,
    pub(crate) is_cancelled: bool,
    /// `None` if some changes are left for the next request.
    pub(crate) changes: Option<u64>,
}

impl Holdings {
    pub(crate) fn new(window: Window) -> Self {
        Self {
            window,
            buffer: VecDeque::new(),
            unsettled: 0,
            claimed_at: HashMap::new(),
            acknowledged: Vec::new(),
            returned: VecDeque::new(),
            surplus: Vec::new(),
            has_put_back: false,
            changes: 0,
            last_settlement: 0,
            is_cancelled: false,
            end: None,
        }
    }

    /// Whether the next exchange can wait for more acknowledgements, because fast handlers have enough to do.
    pub(crate) fn may_gather(&self) -> bool {
        self.buffer.len() > self.window.min
            && self.acknowledged.len() < MAX_BATCH
            && self.returned.is_empty()
            && self.surplus.is_empty()
            && self.end.is_none()
    }

    pub(crate) fn has_only_acknowledgements(&self) -> bool {
        !self.acknowledged.is_empty() && self.returned.is_empty() && self.surplus.is_empty()
    }

    /// Gives up late messages beyond the window. Returns when to call it again.
    pub(crate) fn shrink(&mut self, now: Instant) -> Option<Instant> {
        if now >= self.buffer.front()?.1 + MAX_DELAY {
            let size = self.window.size(now);
            self.keep_at_most(size);
        }
        (self.buffer.len() + self.unsettled > self.window.min).then(|| now + HORIZON)
    }

    fn keep_at_most(&mut self, messages: usize) {
        let kept = messages.saturating_sub(self.unsettled).min(self.buffer.len());
        for (Claimed { id, .. }, _) in self.buffer.drain(kept..) {
            self.claimed_at.remove(&id);
            self.surplus.push(id);
            self.has_put_back = true;
            self.changes += 1;
        }
    }

    pub(crate) fn release_buffer(&mut self) {
        // A released message would overtake those that were put back before it.
        self.keep_at_most(if self.has_put_back { 0 } else { self.window.min });
        for (Claimed { id, .. }, _) in self.buffer.drain(..) {
            self.claimed_at.remove(&id);
            self.returned.push_back((id, Settlement::Release));
        }
        self.changes += 1;
    }

    /// Repeating a settlement is harmless as long as nothing was claimed since.
    pub(crate) fn take_back(&mut self, request: Request) {
        self.acknowledged.extend(request.acknowledged);
        self.surplus.extend(request.surplus);
        for settlement in request.returned.into_iter().rev() {
            self.returned.push_front(settlement);
        }
    }
}
