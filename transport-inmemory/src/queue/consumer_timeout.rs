use std::{collections::VecDeque, time::Duration};

use postrider_core::Revocation;
use tokio::time::Instant;

/// The deadlines for settling the deliveries of one consumer.
#[derive(Debug)]
pub(crate) struct ConsumerTimeout {
    limit: Duration,
    revocation: Revocation,
    /// With their tags, the earliest first.
    deadlines: VecDeque<(u64, Instant)>,
}

impl ConsumerTimeout {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, revocation: Revocation::default(), deadlines: VecDeque::new() }
    }

    pub(crate) const fn revocation(&self) -> &Revocation {
        &self.revocation
    }

    pub(super) fn start(&mut self, tag: u64, now: Instant) {
        self.deadlines.extend(now.checked_add(self.limit).map(|deadline| (tag, deadline)));
    }

    pub(super) fn next_deadline(&mut self, is_unsettled: impl Fn(u64) -> bool) -> Option<Instant> {
        while let Some(&(tag, deadline)) = self.deadlines.front() {
            if is_unsettled(tag) {
                return Some(deadline);
            }
            self.deadlines.pop_front();
        }
        None
    }

    pub(super) fn revoke(&self, queue: &str) {
        self.revocation.revoke(self.limit);
        tracing::warn!(
            queue, after = ?self.limit,
            "consumer timeout exceeded; the broker redelivers all unsettled messages"
        );
    }
}
