//! Decides whether the members of another tenant have ended, without trusting the clock of this process.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};

use crate::store::{
    Item, Tenant,
    members::{Member, Members},
};

/// The minimum time between two checks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For how long the item of each member has been the same.
///
/// It counts successful checks instead of time. During an outage of the store, no member can renew its lease.
#[derive(Default)]
pub(super) struct Absences {
    unchanged: BTreeMap<(Tenant, String), (Item, Duration)>,
    /// Checks succeed during a stall of the store, but renewals do not.
    pub(super) stalled_for: Duration,
}

impl Absences {
    /// Notes the result of a check. `store_time` is known at the start of a part, which cannot wait for whole leases.
    pub(super) fn update(
        &mut self,
        tenants: &BTreeMap<Tenant, Members>,
        store_time: Option<DateTime<Utc>>,
    ) {
        let earlier = std::mem::take(&mut self.unchanged);
        for (tenant, members) in tenants {
            for member in &members.0 {
                let key = (tenant.clone(), member.item.key.clone());
                let unchanged = match earlier.get(&key) {
                    _ if store_time.is_some_and(|now| member.has_expired(now)) => Duration::MAX,
                    Some((item, time)) if *item == member.item => {
                        time.saturating_add(CHECK_INTERVAL)
                    }
                    _ => Duration::ZERO,
                };
                self.unchanged.insert(key, (member.item.clone(), unchanged));
            }
        }
    }

    pub(super) fn has_ended(&self, tenant: &Tenant, member: &Member) -> bool {
        let unchanged =
            self.unchanged.get(&(tenant.clone(), member.item.key.clone())).map(|it| it.1);
        member.has_stopped()
            || member
                .record
                .lease
                .zip(unchanged)
                .is_some_and(|(lease, time)| time.saturating_sub(self.stalled_for) >= lease)
    }
}
