//! What the processes, the callers and the operator of a seed share.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use postrider::service::ServiceMonitor;
use postrider_testkit::simulation::{Fault, Site};
use tokio::{sync::RwLock, time::sleep};

use super::{
    account::Booking,
    plan::{ACCOUNTS, Plan},
};

/// Its end is `Duration::MAX` while it lasts.
pub(super) type Span = Range<Duration>;

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) site: Site,
    /// The writers of each account. The manual forbids to use an erased ID again before its earlier writers have finished.
    pub(super) writers: [RwLock<()>; ACCOUNTS],
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The running instances, by their index in the plan.
    pub(super) live: BTreeMap<usize, Live>,
    /// Whether the old release has run the projections since the last rebuild after a deploy.
    pub(super) has_old_rows: bool,
    /// Whether the old release has handled commands since the last `rebuild_views`.
    pub(super) has_old_inline_rows: bool,
    /// By their numbers.
    pub(super) commands: BTreeMap<usize, Sent>,
    /// With the index of their report.
    pub(super) rebuilds: Vec<(usize, Span)>,
    pub(super) erasures: Vec<Erasure>,
    /// The promises that broke before the end, with the reasons.
    pub(super) broken: Vec<(&'static str, String)>,
}

pub(super) struct Live {
    pub(super) is_new_release: bool,
    pub(super) since: Duration,
    pub(super) monitor: ServiceMonitor,
}

#[derive(Clone)]
pub(super) struct Sent {
    pub(super) booking: Booking,
    /// From its first attempt to its first reply.
    pub(super) span: Span,
    pub(super) replies: Vec<u64>,
}

pub(super) struct Erasure {
    pub(super) account: usize,
    pub(super) span: Span,
    /// The indices of the reports whose projections it had to wait for.
    pub(super) awaited: Vec<usize>,
}

impl World {
    pub(super) fn new(plan: Plan, site: Site) -> Self {
        Self { plan, site, writers: Default::default(), ledger: Mutex::default() }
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

    pub(super) fn has_fault(&self, faults: &[Fault], span: &Span) -> bool {
        self.site.incidents().iter().any(|incident| {
            faults.contains(&incident.fault) && overlap(&(incident.start..incident.end), span)
        })
    }

    /// Returns for each running instance with commands whether it has the new release.
    pub(super) fn server_releases(&self) -> Vec<bool> {
        self.releases(|index| self.plan.instances[index].serves).flatten().collect()
    }

    /// Returns the same for each instance with projections, or `None` while one of them is down.
    pub(super) fn projection_releases(&self) -> Option<Vec<bool>> {
        self.releases(|index| self.plan.instances[index].projects).collect()
    }

    /// Returns whether each instance with projections runs the new release.
    pub(super) fn is_deployed(&self) -> bool {
        self.projection_releases().is_some_and(|releases| !releases.contains(&false))
    }

    /// Returns whether each instance with commands runs a release with the new field of the state.
    pub(super) fn has_new_state(&self) -> bool {
        let mut releases = self.releases(|index| self.plan.instances[index].serves);
        self.plan.adds_state_field && releases.all(|is_new| is_new == Some(true))
    }

    fn releases(&self, is_asked: impl Fn(usize) -> bool) -> impl Iterator<Item = Option<bool>> {
        let indices = (0..self.plan.instances.len()).filter(move |index| is_asked(*index));
        indices.map(|index| self.ledger().live.get(&index).map(|live| live.is_new_release))
    }
}

impl Ledger {
    /// Returns the erasures that may have deleted the event of a command.
    pub(super) fn erasures_of(&self, sent: &Sent) -> impl Iterator<Item = &Erasure> {
        self.erasures.iter().filter(|erasure| {
            erasure.account == sent.booking.account && erasure.span.end >= sent.span.start
        })
    }

    pub(super) fn rebuilds_of(&self, report: usize) -> impl Iterator<Item = &Span> {
        self.rebuilds.iter().filter(move |(rebuilt, _)| *rebuilt == report).map(|(_, span)| span)
    }
}

pub(super) fn overlap(one: &Span, other: &Span) -> bool {
    one.start <= other.end && other.start <= one.end
}
