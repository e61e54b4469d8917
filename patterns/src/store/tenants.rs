use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{
    Backlog, Changes, Expected, Item, ItemChange, ItemQuery, Lane, Reporter, Store, Tenant,
    admission::Roster,
    decode, encode, is_ahead,
    kinds::{PARKED_TASK, PRESENCE, RUN_TIME_SCHEDULE, SAGA, SCHEDULE, SCHEDULER, SUCCESSOR},
    stranded::{is_defined_schedule, with_schedulers},
    with_clock_of,
};

/// How often an instance records its presence.
pub(crate) const PRESENCE_INTERVAL: Duration = Duration::from_secs(20);

/// A lane without a recorded presence for this time has no instance.
pub(crate) const ABSENT_AFTER: Duration = Duration::from_secs(60);

const MOVED_AT_ONCE: usize = 100;

/// Lists the [tenants](Tenant) of a store, and moves work between them. In a shell, use `postrider tenants`.
///
/// # Example: continue on another virtual host
///
/// ```
/// use std::sync::Arc;
/// use postrider::{
///     Result,
///     core::{Address, Envelope, Message},
///     store::{Changes, InMemoryStore, Store, Tenant, Tenants},
/// };
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<()> {
/// let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
/// let (old, new) = (Tenant::named("/"), Tenant::named("billing"));
/// let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
/// store.commit(Changes::new().publish("7", invoice).for_tenant(&old)).await?;
///
/// let tenants = Tenants::new(&store);
/// tenants.reassign(&old, &new).await?;
/// let listed = tenants.list().await?;
/// assert_eq!((&listed[0].tenant, listed[0].messages), (&new, 1));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Tenants {
    store: Arc<dyn Store>,
    env: Env,
}

/// The stored work of a tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TenantInfo {
    /// The tenant, or none for work without one.
    pub tenant: Tenant,
    /// The number of messages in the outbox.
    pub messages: u64,
    /// The number of unfinished sagas.
    pub sagas: u64,
    /// The number of tasks that wait for a [limit](crate::Limit).
    pub parked_tasks: u64,
    /// The number of schedules that programs define.
    pub schedules: u64,
    /// When a relay, the sagas or a worker with limits of this tenant last ran, to 20 seconds. `None` if they never have.
    pub last_seen: Option<DateTime<Utc>>,
    /// Whether the tenant has run within the last minute.
    pub is_running: bool,
}

/// The time in which instances have offered to run the work of a lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Presence {
    /// The kind of the items, or [`OUTBOX`](super::kinds::OUTBOX).
    pub(crate) kind: String,
    pub(crate) lane: Lane,
    pub(crate) first_seen: DateTime<Utc>,
    pub(crate) last_seen: DateTime<Utc>,
}

impl Presence {
    fn key(&self) -> String {
        // Hashed, because a name may be as long as a key.
        let Lane { tenant, name } = &self.lane;
        blake3::hash(format!("{}\0{tenant}\0{name}", self.kind).as_bytes()).to_hex().to_string()
    }

    pub(crate) fn is_recent(&self, now: DateTime<Utc>) -> bool {
        now - self.last_seen < TimeDelta::from_std(ABSENT_AFTER).unwrap_or_default()
            && !is_ahead(self.last_seen, now)
    }
}

impl Tenants {
    /// Creates a client that uses the [clock of the store](Store::clock), or else that of the system.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        Self { store: Arc::clone(store), env: with_clock_of(store, &store.env()) }
    }

    pub(super) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Sets the clock for a store without one, for example that of a transport.
    #[must_use]
    pub fn with_env(mut self, env: &Env) -> Self {
        self.env = with_clock_of(&self.store, env);
        self
    }

    /// Returns the tenants that are [admitted](Self::admitted) or have stored work, in the order of their names. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn list(&self) -> Result<Vec<TenantInfo>> {
        self.list_with(super::Counting::Exact).await
    }

    /// `counting` applies to messages, sagas and parked tasks.
    pub(crate) async fn list_with(&self, counting: super::Counting) -> Result<Vec<TenantInfo>> {
        let mut tenants = BTreeMap::<Tenant, TenantInfo>::new();
        for Backlog { lane, count } in super::outbox_backlog(&*self.store, counting).await? {
            tenants.entry(lane.tenant).or_default().messages += count;
        }
        for Backlog { lane, count } in counting.backlog(&*self.store, SAGA).await? {
            tenants.entry(lane.tenant).or_default().sagas += count;
        }
        for Backlog { lane, count } in counting.backlog(&*self.store, PARKED_TASK).await? {
            tenants.entry(lane.tenant).or_default().parked_tasks += count;
        }
        let schedules = self.store.items(&ItemQuery::new(SCHEDULE, usize::MAX)).await?;
        for schedule in schedules.iter().filter(|item| is_defined_schedule(item)) {
            tenants.entry(Tenant::split_item_key(&schedule.key).0).or_default().schedules += 1;
        }
        let (presences, now) = (self.presences().await?, self.env.timestamp());
        for presence in &presences {
            let info = tenants.entry(presence.lane.tenant.clone()).or_default();
            info.last_seen = info.last_seen.max(Some(presence.last_seen));
            info.is_running |= presence.is_recent(now);
        }
        if tenants.values().any(|info| info.schedules > 0 && !info.is_running) {
            for tenant in with_schedulers(&*self.store, now).await? {
                tenants.entry(tenant).or_default().is_running = true;
            }
        }
        for tenant in
            Roster::stored(&*self.store).await?.into_iter().flat_map(|it| it.tenants.into_keys())
        {
            tenants.entry(tenant).or_default();
        }
        Ok(tenants.into_iter().map(|(tenant, info)| TenantInfo { tenant, ..info }).collect())
    }

    /// Gives the sagas, messages and idempotency keys of `from` to `to`, and admits `to` in its place. Returns the
    /// number of moved sagas and messages, including finished sagas and unpublished messages.
    ///
    /// Schedules move too, and are not counted. If `to` has a schedule with the same name, that one stays, and the other is deleted.
    ///
    /// If `to` is new, its events wait for [`release_outbox`](Self::release_outbox).
    ///
    /// Stop the programs of `from` first. Messages keep their addresses, including a prefix. Not cancellation safe, but
    /// idempotent.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if `to` is no tenant, or the same as `from`
    /// - the errors of [`Store::reassign`]
    pub async fn reassign(&self, from: &Tenant, to: &Tenant) -> Result<u64> {
        if to.is_none() || from == to {
            let reason = "the new tenant must have a name, and differ from the old one";
            return Err(Error::new(ErrorKind::Invalid, "reassign", reason));
        }
        self.replace(from, to).await?;
        // First, so that the moved work finds the idempotency keys of `from`.
        let changes = self.succeed(from, to).await?;
        self.store.commit(changes.and(self.forget(from, to).await?)).await?;
        self.store.reassign(from, to).await
    }

    /// Returns the changes that let `to` see the idempotency keys and stored tasks of `from`, and of its predecessors.
    async fn succeed(&self, from: &Tenant, to: &Tenant) -> Result<Changes> {
        let put = |old: &str| ItemChange::put(SUCCESSOR, old, to.to_string());
        let mut changes = Changes::new().item(ItemChange::delete(SUCCESSOR, to.as_str()));
        if !from.is_none() {
            changes = changes.item(put(from.as_str()));
        }
        for earlier in self.store.items(&ItemQuery::new(SUCCESSOR, usize::MAX)).await? {
            if earlier.data == from.as_str() && earlier.key != to.as_str() {
                changes = changes.item(put(&earlier.key));
            }
        }
        Ok(changes)
    }

    /// Returns the changes that delete the presences of `from`, and give its schedules to `to`.
    async fn forget(&self, from: &Tenant, to: &Tenant) -> Result<Changes> {
        let mut changes = Changes::new();
        for presence in self.presences().await? {
            if presence.lane.tenant == *from {
                changes = changes.item(ItemChange::delete(PRESENCE, presence.key()));
            }
        }
        let schedulers = ItemQuery::new(SCHEDULER, usize::MAX).with_prefix(from.item_key(""));
        for scheduler in self.store.items(&schedulers).await? {
            changes = changes.item(ItemChange::delete(SCHEDULER, scheduler.key));
        }
        self.move_run_time_schedules(from, to).await?;
        Ok(changes.and(self.move_schedules(from, to).await?))
    }

    /// Commits the moves at once, because there can be many.
    async fn move_run_time_schedules(&self, from: &Tenant, to: &Tenant) -> Result<()> {
        let query = ItemQuery::new(RUN_TIME_SCHEDULE, MOVED_AT_ONCE).with_prefix(from.item_key(""));
        loop {
            let mut changes = Changes::new();
            for Item { key: old, version, data, due, .. } in self.store.items(&query).await? {
                let key = to.item_key(Tenant::split_item_key(&old).1);
                if self.store.item(RUN_TIME_SCHEDULE, &key).await?.is_none() {
                    let put =
                        ItemChange::put(RUN_TIME_SCHEDULE, key, data).expect(Expected::Absent);
                    changes =
                        changes.item(ItemChange { due, ..put.in_lane(Lane::new(to.clone(), "")) });
                }
                changes = changes.item(
                    ItemChange::delete(RUN_TIME_SCHEDULE, old).expect(Expected::Version(version)),
                );
            }
            if changes.is_empty() {
                return Ok(());
            }
            self.store.commit(changes).await?;
        }
    }

    /// The tenant of a schedule is a part of its key, which [`Store::reassign`] does not change.
    async fn move_schedules(&self, from: &Tenant, to: &Tenant) -> Result<Changes> {
        let query = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(from.item_key(""));
        let mut changes = Changes::new();
        for item in self.store.items(&query).await? {
            let key = to.item_key(Tenant::split_item_key(&item.key).1);
            if self.store.item(SCHEDULE, &key).await?.is_none() {
                changes = changes
                    .item(ItemChange::put(SCHEDULE, key, item.data).expect(Expected::Absent));
            }
            changes = changes.item(ItemChange::delete(SCHEDULE, item.key));
        }
        Ok(changes)
    }

    /// Returns the tenant to which the work of `tenant` was last reassigned.
    pub(crate) async fn successor(&self, tenant: &Tenant) -> Result<Option<Tenant>> {
        let item = self.store.item(SUCCESSOR, tenant.as_str()).await?;
        Ok(item.map(|item| Tenant::named(&String::from_utf8_lossy(&item.data))))
    }

    /// Returns the presences in all lanes, without those that a newer release has made unreadable.
    pub(crate) async fn presences(&self) -> Result<Vec<Presence>> {
        let items = self.store.items(&ItemQuery::new(PRESENCE, usize::MAX)).await?;
        Ok(items.iter().filter_map(|item| decode(&item.data).ok()).collect())
    }

    /// Records, until the future is dropped, that this instance runs the work of these lanes.
    pub(crate) async fn stay_present(&self, kind: &str, lanes: &[Lane]) -> Infallible {
        let reporter = Reporter::new(&self.store, "presence not recorded").about(kind);
        loop {
            reporter.check(self.record_presence(kind, lanes).await);
            sleep(PRESENCE_INTERVAL).await;
        }
    }

    pub(crate) async fn record_presence(&self, kind: &str, lanes: &[Lane]) -> Result<()> {
        let (known, now) = (self.presences().await?, self.env.timestamp());
        let mut changes = Changes::new();
        for lane in lanes {
            let earlier = known.iter().find(|known| known.kind == kind && known.lane == *lane);
            let first_seen = earlier.map_or(now, |earlier| earlier.first_seen.min(now));

            let (kind, lane) = (kind.to_owned(), lane.clone());
            let presence = Presence { kind, lane, first_seen, last_seen: now };
            changes = changes.item(ItemChange::put(PRESENCE, presence.key(), encode(&presence)?));
        }
        self.store.commit(changes).await
    }
}
