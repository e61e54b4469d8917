//! What the processes, the callers and the operator of a seed share.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use postrider::{
    service::ServiceMonitor,
    store::{EventQuery, StoredEvent},
};
use postrider_testkit::simulation::Site;
use tokio::time::sleep;

use super::{bank::Reply, plan::Plan};
use crate::entities::{
    account::Booking,
    world::{Span, overlap},
};

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) site: Site,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The running instances by their indices, each with whether it has the new release.
    pub(super) live: BTreeMap<usize, (bool, ServiceMonitor)>,
    /// The client of each running instance.
    pub(super) clients: BTreeMap<usize, postrider::Postrider>,
    /// Whether the new release has run.
    pub(super) has_refunds: bool,
    pub(super) sent: Vec<Sent>,
    /// The numbers of the commands, in the order in which their function has first run.
    pub(super) runs: Vec<usize>,
    /// The numbers of the commands that no longer break.
    pub(super) repaired: Vec<usize>,
    /// With their accounts.
    pub(super) erasures: Vec<(usize, Span)>,
    /// The promises that have broken, with the reasons.
    pub(super) broken: Vec<(&'static str, String)>,
}

#[derive(Debug, Clone)]
pub(super) struct Sent {
    pub(super) booking: Booking,
    /// From its first attempt to its answer, or until the store has accepted a kept one.
    pub(super) span: Span,
    /// The reply, or the code of the rejection. `None` for a kept command.
    pub(super) answer: Option<Result<Reply, String>>,
}

impl World {
    pub(super) fn new(plan: Plan, site: Site) -> Self {
        Self { plan, site, ledger: Mutex::default() }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    pub(super) fn now(&self) -> Duration {
        self.site.elapsed()
    }

    pub(super) async fn wait_until(&self, time: Duration) {
        sleep(time.saturating_sub(self.now())).await;
    }

    /// Returns whether this is the first run of a command.
    pub(super) fn enter_run(&self, number: usize) -> bool {
        let runs = &mut self.ledger().runs;
        let is_first = !runs.contains(&number);
        runs.extend(is_first.then_some(number));
        is_first
    }

    pub(super) fn runs_release(&self, is_new: bool) -> bool {
        self.ledger().live.values().any(|(own, _)| *own == is_new)
    }

    pub(super) fn has_erasure(&self, account: usize, span: &Span) -> bool {
        self.ledger()
            .erasures
            .iter()
            .any(|(erased, time)| *erased == account && overlap(time, span))
    }

    /// Returns the stored bookings in their order.
    pub(super) async fn log(&self) -> Vec<(Booking, StoredEvent)> {
        let events = self.site.store().events(&EventQuery::all(10_000)).await.expect("a store");
        events.into_iter().filter_map(|event| Some((Booking::of(&event)?, event))).collect()
    }

    pub(super) fn demand(&self, holds: bool, promise: &'static str, why: impl FnOnce() -> String) {
        if !holds {
            let why = why();
            self.ledger().broken.push((promise, why));
        }
    }
}
