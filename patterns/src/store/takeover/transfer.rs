//! Moves the work of an absent tenant.
//!
//! A part moves only the sagas, schedules and parked tasks that it can run. Each move expects the version of its item, so
//! that one of two candidates gets it. The messages and all other items follow when none of these is left.

use bytes::Bytes;
use chrono::DateTime;
use postrider_core::{Error, ErrorKind, Escaped, Result};

use super::{Work, candidate::Candidate};
use crate::store::{
    Changes, Expected, Item, ItemChange, ItemQuery, Lane, OutboxQuery, Store, Tenant,
    kinds::{
        FAILING_SAGA, FINISHED_SAGA, LIMIT_LINE, MEMBER, PARKED_TASK, RESUMED_TASK, SAGA, SCHEDULE,
        SUCCESSOR,
    },
    members::Members,
    stranded::is_defined_schedule,
};

/// The items of one commit.
const BATCH: usize = 100;

pub(super) struct Transfer<'a> {
    pub(super) candidate: &'a Candidate,
    pub(super) from: &'a Tenant,
    /// As they were when all had ended.
    pub(super) members: &'a Members,
}

impl Transfer<'_> {
    fn store(&self) -> &dyn Store {
        &*self.candidate.store
    }

    const fn to(&self) -> &Tenant {
        &self.candidate.identity.tenant
    }

    /// Whether this part, or another one of its tenant, has recognized the absent tenant as its own program.
    pub(super) async fn is_allowed(&self) -> Result<bool> {
        Ok(self.candidate.offer.continues(self.members)
            || self.candidate.tenants.successor(self.from).await?.as_ref() == Some(self.to()))
    }

    /// Returns whether nothing is left. `is_repeated` skips the work that this part has moved before.
    pub(super) async fn run(&self, is_repeated: bool) -> Result<bool> {
        if !is_repeated {
            self.become_successor().await?;
            self.move_own_work().await?;
        }
        if !self.has_work_for_others().await? {
            return self.move_rest().await.map(|()| true);
        }
        // Otherwise their IDs would fail with `Mismatch` until the rest moves.
        if let (Work::Sagas(runs), false) = (&self.candidate.offer.work, is_repeated) {
            self.move_items(FINISHED_SAGA, &**runs).await?;
        }
        Ok(false)
    }

    /// Lets the new tenant see the idempotency keys and stored tasks, unless another candidate was first.
    async fn become_successor(&self) -> Result<()> {
        let earlier = self.store().item(SUCCESSOR, self.from.as_str()).await?;
        if earlier.as_ref().is_some_and(|item| item.owner.is_some()) {
            return Ok(());
        }
        let expected = earlier.map_or(Expected::Absent, |item| Expected::Version(item.version));
        let Candidate { tenants, id, .. } = self.candidate;
        self.commit(tenants.succeed(self.from, self.to(), Some(*id), expected).await?).await
    }

    async fn move_own_work(&self) -> Result<()> {
        match &self.candidate.offer.work {
            Work::Outbox | Work::Queue(None) => {}
            Work::Sagas(runs) => {
                for kind in [FAILING_SAGA, SAGA] {
                    self.move_items(kind, &**runs).await?;
                }
            }
            Work::Queue(Some(queue)) => {
                for kind in [PARKED_TASK, RESUMED_TASK, LIMIT_LINE] {
                    self.move_items(kind, &|lane: &Lane| lane.name == *queue).await?;
                }
            }
            Work::Schedules(merge) => self.move_schedules(*merge).await?,
        }
        Ok(())
    }

    async fn move_items(
        &self,
        kind: &str,
        runs: &(dyn Fn(&Lane) -> bool + Send + Sync),
    ) -> Result<()> {
        let is_wanted = |lane: &Lane| lane.tenant == *self.from && runs(lane);
        let backlog = self.store().backlog(kind).await?;
        let count: u64 = backlog.iter().filter(|it| is_wanted(&it.lane)).map(|it| it.count).sum();
        let (mut query, mut moved) = (ItemQuery::new(kind, BATCH), 0);
        while moved < count {
            let page = self.store().items(&query).await?;
            let Some(last) = page.last() else { break };
            query.after.clone_from(&last.key);
            let mut changes = Changes::new();
            for Item { key, version, data, due, owner } in page {
                let lane = self.store().lane(kind, &key).await?;
                if is_wanted(&lane) {
                    let put = ItemChange::put(kind, key, data).expect(Expected::Version(version));
                    let put = put.in_lane(Lane::new(self.to().clone(), lane.name));
                    changes = changes.item(ItemChange { due, owner, ..put });
                    moved += 1;
                }
            }
            self.commit(changes).await?;
        }
        self.log(kind, moved);
        Ok(())
    }

    async fn move_schedules(&self, merge: fn(&Item, &Item) -> Bytes) -> Result<()> {
        for name in &self.candidate.offer.names {
            let (old_key, key) = (self.from.item_key(name), self.to().item_key(name));
            let Some(old) = self.store().item(SCHEDULE, &old_key).await? else { continue };
            let put = match self.store().item(SCHEDULE, &key).await? {
                Some(new) => ItemChange::put(SCHEDULE, key, merge(&old, &new))
                    .expect(Expected::Version(new.version)),
                None => ItemChange::put(SCHEDULE, key, old.data).expect(Expected::Absent),
            };
            let delete =
                ItemChange::delete(SCHEDULE, old_key).expect(Expected::Version(old.version));
            // A due item notifies the scheduler.
            let put = put.due_at(DateTime::UNIX_EPOCH);
            self.commit(Changes::new().item(put).item(delete)).await?;
            self.log(SCHEDULE, 1);
        }
        Ok(())
    }

    async fn has_work_for_others(&self) -> Result<bool> {
        for kind in [SAGA, PARKED_TASK, RESUMED_TASK] {
            let backlog = self.store().backlog(kind).await?;
            // Any instance claims a saga whose lane has no name.
            if backlog.iter().any(|it| it.lane.tenant == *self.from && !it.lane.name.is_empty()) {
                return Ok(true);
            }
        }
        let schedules = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(self.from.item_key(""));
        if self.store().items(&schedules).await?.iter().any(is_defined_schedule) {
            return Ok(true);
        }
        let first_message = OutboxQuery::new([self.from.clone()], 1);
        Ok(!self.candidate.offer.has_relay
            && !self.store().outbox(&first_message).await?.is_empty())
    }

    async fn move_rest(&self) -> Result<()> {
        self.check_absence().await?;
        // Committed last, so that the takeover is repeated after a crash.
        let mut changes = self.candidate.tenants.forget(self.from, self.to()).await?;
        self.log("messages and other items", self.store().reassign(self.from, self.to()).await?);
        for member in self.members.0.iter().filter(|member| !member.item.key.is_empty()) {
            let unchanged = Expected::Version(member.item.version);
            changes = changes.item(ItemChange::delete(MEMBER, &member.item.key).expect(unchanged));
        }
        self.commit(changes).await
    }

    async fn commit(&self, changes: Changes) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.check_absence().await?;
        self.store().commit(changes).await
    }

    /// A large transfer ends when the tenant returns.
    async fn check_absence(&self) -> Result<()> {
        let stored = self.members.0.iter().filter(|member| !member.item.key.is_empty());
        if Members::read(self.store(), self.from).await?.0.iter().eq(stored) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "take over", "the members of the tenant have changed"))
    }

    fn log(&self, kind: &str, count: u64) {
        if count > 0 {
            tracing::info!(
                from = %Escaped(self.from), to = %Escaped(self.to()), kind, count,
                "work of an absent in-memory tenant taken over"
            );
        }
    }
}
