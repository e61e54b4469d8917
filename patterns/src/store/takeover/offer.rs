//! The stored work that a part can run.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;

use crate::store::{Item, Lane, members::Members};

/// The lease of a part that has no setting for it.
pub(super) const DEFAULT_LEASE: Duration = Duration::from_secs(10);

pub(crate) struct Offer {
    pub(crate) work: Work,
    /// The saga functions, schedules or queue of the part, without those that all programs have.
    pub(crate) names: BTreeSet<String>,
    pub(crate) has_relay: bool,
    /// The time after a crash until the part counts as absent.
    pub(crate) lease: Duration,
}

pub(crate) enum Work {
    Outbox,
    /// With the test whether the part runs the sagas of a lane.
    Sagas(Box<dyn Fn(&Lane) -> bool + Send + Sync>),
    /// With the function that merges the item of the old tenant and that of the new one.
    Schedules(fn(&Item, &Item) -> Bytes),
    /// A consumer with idempotency keys. A worker has the name of the lane of its parked tasks.
    Queue(Option<String>),
}

impl Offer {
    pub(crate) fn new(work: Work, names: impl IntoIterator<Item = String>) -> Self {
        let has_relay = matches!(work, Work::Outbox | Work::Schedules(_));
        Self { work, names: names.into_iter().collect(), has_relay, lease: DEFAULT_LEASE }
    }

    /// Returns the names as they are stored: a saga function and a queue of the same name are not the same.
    pub(super) fn stored_names(&self) -> BTreeSet<String> {
        let kind = match self.work {
            Work::Outbox => "outbox",
            Work::Sagas(_) => "saga",
            Work::Schedules(_) => "schedule",
            Work::Queue(_) => "queue",
        };
        self.names.iter().map(|name| format!("{kind}/{name}")).collect()
    }

    /// Whether the part belongs to the program that these members belonged to.
    pub(super) fn continues(&self, members: &Members) -> bool {
        if members.names().next().is_none() {
            return !matches!(self.work, Work::Queue(_));
        }
        let own = self.stored_names();
        members.names().any(|name| own.contains(name))
    }
}
