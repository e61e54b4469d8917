//! Reads which sagas the running instances offer to run.

use postrider_core::{Env, Result};

use crate::{
    saga::{
        format::{Lanes, UNFINISHED},
        steps::StepSaga,
    },
    store::{Lane, Tenant, Tenants},
};

/// Precedes the lanes of all functions of an instance, separated by NUL. They share one presence.
pub(crate) const PROGRAM: &str = "postrider.program/";

/// The lanes that running instances offer.
pub(crate) struct Attendance(Vec<Lane>);

impl Attendance {
    pub(crate) async fn read(tenants: &Tenants, env: &Env) -> Result<Self> {
        let (presences, now) = (tenants.presences().await?, env.timestamp());
        let recent = presences.into_iter().filter(|it| it.kind == UNFINISHED && it.is_recent(now));
        Ok(Self(recent.map(|presence| presence.lane).collect()))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the presences that can run work of this tenant.
    pub(crate) fn of<'a>(&'a self, tenant: &'a Tenant) -> impl Iterator<Item = &'a Lane> {
        self.0.iter().filter(move |presence| tenant.is_none() || presence.tenant == *tenant)
    }

    pub(crate) fn attends(&self, lane: &Lane) -> bool {
        self.of(&lane.tenant).flat_map(names).any(|name| name == lane.name)
    }

    /// Whether another service offers a lane. An instance that shares a function with `own` is an earlier release of the
    /// same service, which will not run for long.
    pub(crate) fn is_of_other_service(&self, lane: &Lane, own: &Lanes) -> bool {
        let is_shared = |name: &str| name != StepSaga::NAME && own.functions.contains(name);
        self.of(&lane.tenant).any(|program| {
            names(program).any(|name| name == lane.name)
                && (own.is_foreign(program) || !names(program).any(is_shared))
        })
    }
}

/// Returns the names of the lanes that a presence offers.
fn names(presence: &Lane) -> impl Iterator<Item = &str> {
    presence.name.strip_prefix(PROGRAM).unwrap_or(&presence.name).split('\0')
}
