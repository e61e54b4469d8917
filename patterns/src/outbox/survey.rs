//! Decides what a relay does about the messages of others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use tokio::time::Instant;

use crate::store::{Backlog, Presence, Tenant, is_ahead, kinds::OUTBOX};

/// A virtual host whose relays were absent for this time no longer prevents publishing messages without a tenant.
const FORGOTTEN_AFTER: TimeDelta = TimeDelta::days(7);

const REPORT_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The other users of an outbox, as the relay of one tenant sees them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Survey {
    /// A tenant on another virtual host whose relay runs, or has run beside this one. Messages without a tenant may be for either.
    pub(super) rival: Option<Tenant>,
    /// The number of messages without a tenant.
    pub(super) unowned: u64,
    /// Tenants on the same virtual host that have messages, but never had a relay. One relay for all prefixes is a valid
    /// deployment, because messages contain their whole address.
    pub(super) adoptable: BTreeSet<Tenant>,
    /// Tenants with a relay, now or earlier.
    pub(super) independent: BTreeSet<Tenant>,
    /// The messages that wait for a relay that is not running.
    pub(super) unattended: Vec<Backlog>,
}

impl Survey {
    pub(super) fn new(
        own: &Tenant,
        mut presences: Vec<Presence>,
        backlog: Vec<Backlog>,
        now: DateTime<Utc>,
    ) -> Self {
        presences.retain(|presence| presence.kind == OUTBOX);
        let find = |tenant: &Tenant| presences.iter().find(|it| it.lane.tenant == *tenant);
        // A program that has moved to this virtual host was last seen on the other before it was first seen here.
        let since = find(own).map_or(now, |own| own.first_seen).max(now - FORGOTTEN_AFTER);
        let rival = presences.iter().find(|other| {
            !other.lane.tenant.shares_virtual_host(own)
                && !is_ahead(other.last_seen, now)
                && (other.last_seen > since || other.is_recent(now))
        });
        let mut survey = Self {
            rival: rival.map(|rival| rival.lane.tenant.clone()),
            independent: presences.iter().map(|it| it.lane.tenant.clone()).collect(),
            ..Self::default()
        };
        for backlog in backlog.into_iter().filter(|backlog| backlog.lane.tenant != *own) {
            let tenant = &backlog.lane.tenant;
            match find(tenant) {
                _ if tenant.is_none() => survey.unowned = backlog.count,
                Some(presence) if presence.is_recent(now) => {}
                None if tenant.shares_virtual_host(own) => {
                    survey.adoptable.insert(tenant.clone());
                }
                _ => survey.unattended.push(backlog),
            }
        }
        survey
    }
}

/// Logs the messages that no relay publishes.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// When to log the messages of each tenant. `None` after their first survey: their relay may be about to start.
    next: BTreeMap<Tenant, Option<Instant>>,
}

impl Reports {
    pub(super) fn update(&mut self, survey: &Survey, now: Instant) {
        let earlier = std::mem::take(&mut self.next);
        let mut is_due = |tenant: &Tenant| {
            let next = earlier.get(tenant).map(|next| next.unwrap_or(now));
            let is_due = next.is_some_and(|next| next <= now);
            self.next
                .insert(tenant.clone(), if is_due { Some(now + REPORT_INTERVAL) } else { next });
            is_due
        };
        for Backlog { lane, count } in survey.unattended.iter().filter(|it| is_due(&it.lane.tenant))
        {
            tracing::warn!(
                tenant = lane.tenant.as_str(),
                messages = count,
                "messages in the outbox wait for a tenant that is not running; start it, or use `postrider tenants \
                 reassign`"
            );
        }
        if let Some(rival) = &survey.rival
            && survey.unowned > 0
            && is_due(&Tenant::default())
        {
            tracing::warn!(
                other_tenant = rival.as_str(),
                messages = survey.unowned,
                "messages in the outbox have no tenant, and relays of several virtual hosts use it; add \
                 `Changes::for_tenant`, and use `postrider tenants reassign`"
            );
        }
    }

    /// Whether the next survey may cause a first report.
    pub(super) fn is_pending(&self) -> bool {
        self.next.values().any(Option::is_none)
    }
}
