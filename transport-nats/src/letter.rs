use std::{sync::Mutex, time::Duration};

use postrider_core::{Confirm, ConfirmSender, Verdict, flush::Unconfirmed, sync::lock};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use crate::wire::Parcel;

/// A message to publish. Its verdict is set when the last of its copies drops it.
#[derive(Debug)]
pub(crate) struct Letter {
    pub(crate) parcel: Parcel,
    pub(crate) delay: Duration,
    /// The only queue for it, whatever its address.
    pub(crate) queue: Option<String>,
    /// Set if the transport moves a message. A stream drops a repetition within two minutes.
    pub(crate) origin: Option<String>,
    /// As `origin`, but from the publisher.
    pub(crate) deduplication_id: Option<String>,
    /// The queues in which a dead letter would circulate.
    pub(crate) avoids: Vec<String>,
    pub(crate) deadline: Instant,
    pub(crate) permits: [Option<OwnedSemaphorePermit>; 2],
    /// The worst verdict so far, and the number of missing ones.
    outcome: Mutex<(Verdict, usize)>,
    confirm: Option<ConfirmSender>,
}

impl Letter {
    pub(crate) fn new(parcel: Parcel, deadline: Instant) -> (Self, Confirm) {
        let (sender, confirm) = Confirm::pending();
        let letter = Self {
            delay: parcel.envelope.delay,
            parcel,
            queue: None,
            origin: None,
            deduplication_id: None,
            avoids: Vec::new(),
            deadline,
            permits: [None, None],
            outcome: Mutex::new((Verdict::Unroutable, 1)),
            confirm: Some(sender),
        };
        (letter, confirm)
    }

    pub(crate) fn count_in(&mut self, unconfirmed: &Unconfirmed) {
        self.confirm = self.confirm.take().map(|it| it.counted_in(unconfirmed));
    }

    /// Whether a publisher has sent it to an exchange. The transport keeps what it moves itself until a queue has it.
    pub(crate) fn is_event(&self) -> bool {
        self.origin.is_none() && !self.parcel.envelope.address.exchange_name().is_empty()
    }

    pub(crate) fn expect_verdicts(&self, copies: usize) {
        lock(&self.outcome).1 = copies;
    }

    pub(crate) fn add_verdict(&self, verdict: Verdict) {
        let rank = |verdict: &Verdict| match verdict {
            Verdict::Unroutable => 0,
            Verdict::Accepted => 1,
            Verdict::Unknown(_) => 2,
            Verdict::Rejected(_) => 3,
            Verdict::TooLarge(_) => 4,
        };
        let mut outcome = lock(&self.outcome);
        outcome.1 -= 1;
        if rank(&verdict) > rank(&outcome.0) {
            outcome.0 = verdict;
        }
    }
}

impl Drop for Letter {
    fn drop(&mut self) {
        let verdict = match &*lock(&self.outcome) {
            (verdict, 0) => verdict.clone(),
            _ => Verdict::Unknown("the connection to NATS has ended".into()),
        };
        if let Some(confirm) = self.confirm.take() {
            confirm.resolve(verdict);
        }
    }
}
