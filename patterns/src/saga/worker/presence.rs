//! Records which sagas an instance can run, and finds those that no instance can.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use postrider_core::{Escaped, Result};
use tokio::time::{Instant, sleep};

use super::instance::Instance;
use crate::{
    saga::{
        client::{Attendance, PROGRAM},
        format::{UNFINISHED, patched_function, unparked},
    },
    store::{ABSENT_AFTER, Backlog, Counting, Lane, PRESENCE_INTERVAL, Reporter, Tenant, Tenants},
};

const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// What an instance remembers between two looks at the store.
struct Survey {
    /// Since when the store is available. Before, other instances may have been unable to record their presence.
    available_since: Instant,
    last_success: Instant,
    /// Since when the lanes of patches have sagas, but no instance.
    unattended_since: BTreeMap<Lane, Instant>,
    warned_at: BTreeMap<Lane, Instant>,
}

impl Survey {
    fn may_warn(&mut self, lane: &Lane, now: Instant) -> bool {
        self.warned_at.retain(|_, at| now - *at < WARNING_INTERVAL);
        !self.warned_at.contains_key(lane) && self.warned_at.insert(lane.clone(), now).is_none()
    }
}

impl Instance {
    fn tenants(&self) -> Tenants {
        Tenants::new(&self.store).with_env(&self.env)
    }

    /// Runs until the instance stops.
    pub(super) async fn attend(&self) {
        let mut survey = Survey {
            available_since: self.env.now(),
            last_success: self.env.now(),
            unattended_since: BTreeMap::new(),
            warned_at: BTreeMap::new(),
        };
        let reporter = Reporter::new(&self.store, "presence of sagas not recorded");
        while !self.stop.is_cancelled() {
            reporter.check(self.survey(&mut survey).await);
            sleep(PRESENCE_INTERVAL).await;
        }
    }

    async fn survey(&self, survey: &mut Survey) -> Result<()> {
        let (lanes, tenants) = (&self.lanes, self.tenants());
        let names: Vec<_> = lanes.functions.iter().map(String::as_str).collect();
        let mut offered = lanes.offered();
        offered.retain(|lane| patched_function(lane).is_some());
        offered.push(lanes.own(format!("{PROGRAM}{}", names.join("\0"))));
        tenants.record_presence(UNFINISHED, &offered).await?;

        let mut unattended = self.work_of_others().await?;
        let mut absent = BTreeMap::<_, u64>::new();
        if !unattended.is_empty() {
            let attendance = Attendance::read(&tenants, &self.env).await?;
            for (lane, count) in &unattended {
                if lanes.is_foreign(lane) && attendance.of(&lane.tenant).next().is_none() {
                    *absent.entry(lane.tenant.clone()).or_default() += count;
                }
            }
            // The instances of a function report its patches.
            let is_left_to_others = |lane: &Lane| {
                let function = patched_function(lane).filter(|it| !lanes.functions.contains(*it));
                function
                    .is_some_and(|name| attendance.attends(&Lane::new(lane.tenant.clone(), name)))
            };
            unattended.retain(|lane, _| {
                !lanes.is_foreign(lane) && !attendance.attends(lane) && !is_left_to_others(lane)
            });
        }
        let now = self.env.now();
        if now - survey.last_success >= 2 * PRESENCE_INTERVAL {
            survey.available_since = now;
        }
        survey.last_success = now;
        self.report_absent_tenants(survey, absent, now);
        self.abandon(survey, unattended, now);
        Ok(())
    }

    /// Counts the sagas in the lanes that this instance does not offer. It tries those of patches that it has not met.
    async fn work_of_others(&self) -> Result<BTreeMap<Lane, u64>> {
        let (lanes, mut work) = (&self.lanes, BTreeMap::<_, u64>::new());
        let backlog = Counting::UpToMany.backlog(&*self.store, UNFINISHED).await?;
        for Backlog { lane, count, .. } in backlog {
            let lane = unparked(&lane);
            let is_own_patch =
                patched_function(&lane).is_some_and(|it| lanes.functions.contains(it));
            if is_own_patch && !lanes.is_foreign(&lane) {
                lanes.try_patch(lane.name.clone());
            }
            *work.entry(lane).or_default() += count;
        }
        let offered = lanes.offered();
        let is_offered = |name: &str| name.is_empty() || offered.iter().any(|it| it.name == name);
        work.retain(|lane, _| lanes.is_foreign(lane) || !is_offered(&lane.name));
        Ok(work)
    }

    fn report_absent_tenants(
        &self,
        survey: &mut Survey,
        absent: BTreeMap<Tenant, u64>,
        now: Instant,
    ) {
        for (tenant, sagas) in absent {
            if survey.may_warn(&Lane::new(tenant.clone(), ""), now) {
                let command =
                    format!("postrider tenants reassign '{tenant}' '{}'", self.lanes.tenant);
                tracing::warn!(
                    tenant = %Escaped(&tenant), sagas, command = %Escaped(&command),
                    "sagas wait for a tenant that is not running; if this program has replaced it, run the command"
                );
            }
        }
    }

    /// Lets this instance claim the lanes that have had no instance for long enough, so that it reports their sagas.
    fn abandon(&self, survey: &mut Survey, unattended: BTreeMap<Lane, u64>, now: Instant) {
        survey.unattended_since.retain(|lane, _| unattended.contains_key(lane));
        let mut abandoned = BTreeSet::new();
        for (lane, sagas) in unattended {
            let mut since = survey.available_since;
            // An instance that knows the patch may find its lane only now.
            if patched_function(&lane).is_some() {
                since = since.max(*survey.unattended_since.entry(lane.clone()).or_insert(now));
            }
            if now - since < ABSENT_AFTER {
                continue;
            }
            if survey.may_warn(&lane, now) {
                let name = patched_function(&lane).unwrap_or(&lane.name);
                tracing::warn!(
                    name,
                    sagas,
                    "no running instance has the function or patch of these sagas; they become stuck when they are due"
                );
            }
            abandoned.insert(lane);
        }
        self.lanes.set_abandoned(abandoned);
    }

    /// Whether no instance runs the sagas of a lane, also none that has started since the last survey.
    pub(super) async fn is_abandoned(&self, lane: &Lane) -> Result<bool> {
        if !self.lanes.is_abandoned(lane) {
            return Ok(false);
        }
        let is_attended = Attendance::read(&self.tenants(), &self.env).await?.attends(lane);
        if is_attended {
            self.lanes.set_attended(lane);
        }
        Ok(!is_attended)
    }
}
