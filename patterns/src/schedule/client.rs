use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Env, Error, ErrorKind, Result};
use uuid::Uuid;

use super::{
    builder::check_name,
    info::{Definition, ScheduleInfo, ScheduleState},
    policy::MAX_LATENESS,
    presence::Instances,
    record::{Record, Request},
};
use crate::{
    message::random_id,
    store::{Changes, Item, ItemQuery, Store, Tenant, kinds::SCHEDULE},
};

/// Observes and controls the schedules of a [`Tenant`] through their store, from any process. It needs neither their
/// definitions nor a broker. In a shell, use `postrider schedules`.
///
/// Running instances follow a change within about a second. All methods are cancellation safe.
///
/// # Errors
///
/// All methods return the errors of the [`Store`]. After [`ErrorKind::Unknown`], a change may have been stored. Changes fail
/// with [`ErrorKind::NotFound`] if there is no such schedule.
#[derive(Debug, Clone)]
pub struct Schedules {
    store: Arc<dyn Store>,
    tenant: Tenant,
    /// Without it, time comes from the store.
    env: Option<Env>,
}

impl Schedules {
    /// Creates a client for the schedules of a tenant, such as [`Tenant::of`] a transport.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>, tenant: Tenant) -> Self {
        Self { store: Arc::clone(store), tenant, env: None }
    }

    pub(super) fn with_env(self, env: &Env) -> Self {
        Self { env: Some(env.clone()), ..self }
    }

    /// Returns the schedules of all tenants, in the order of their tenants and names.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn list_all(store: &Arc<dyn Store>) -> Result<Vec<ScheduleInfo>> {
        let mut tenants = BTreeMap::<Tenant, Vec<Item>>::new();
        for item in store.items(&ItemQuery::new(SCHEDULE, usize::MAX)).await? {
            tenants.entry(Tenant::split_item_key(&item.key).0).or_default().push(item);
        }
        let mut all = Vec::new();
        for (tenant, items) in tenants {
            all.extend(Self::new(store, tenant).describe(&items).await?);
        }
        Ok(all)
    }

    /// Returns the schedules in the order of their names. One that cannot be decoded is listed as failing.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn list(&self) -> Result<Vec<ScheduleInfo>> {
        let query = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(self.tenant.item_key(""));
        self.describe(&self.store.items(&query).await?).await
    }

    /// Returns a schedule, or `None` if no instance has ever defined it, or if it was [removed](Self::remove).
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn get(&self, name: &str) -> Result<Option<ScheduleInfo>> {
        Ok(self.describe(self.item(name).await?.as_slice()).await?.pop())
    }

    /// Requests an additional run, and returns the ID of its task, event or saga. An instance commits it also if the schedule
    /// is paused or the previous run is unfinished. Until then, further requests return the same ID.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Rejected`] if no running instance defines the schedule, because the run could come months later.
    /// Otherwise see [`Schedules`].
    pub async fn run_now(&self, name: &str) -> Result<Uuid> {
        let is_defined = self.is_defined(name).await?;
        let request =
            Request { id: random_id(&self.env.clone().unwrap_or_default()), time: self.now() };
        self.change("run", name, |record| {
            if !is_defined {
                return Err("no running instance defines the schedule; start its program first");
            }
            Ok(record.requested.get_or_insert(request).id)
        })
        .await
    }

    /// Stops the ticks of a schedule on all instances, also after restarts and changes of its definition.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn pause(&self, name: &str) -> Result<()> {
        self.change("pause", name, |record| {
            record.is_paused = true;
            Ok(())
        })
        .await
    }

    /// Continues a paused schedule with its next tick. The ticks of the pause do not run.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn resume(&self, name: &str) -> Result<()> {
        let now = self.now();
        self.change("resume", name, |record| {
            if record.is_paused && record.next.is_none_or(|next| next <= now) {
                (record.next, record.since) = (None, Some(now));
            }
            record.is_paused = false;
            Ok(())
        })
        .await
    }

    /// Forgets a schedule that was removed from its program. If it is added again, it makes up for no tick.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Rejected`] while a running instance defines the schedule. Otherwise see [`Schedules`].
    pub async fn remove(&self, name: &str) -> Result<()> {
        let (is_defined, now) = (self.is_defined(name).await?, self.now());
        self.change("remove", name, |record| {
            if is_defined {
                return Err("a running instance defines the schedule; remove it from the program first, or only pause it");
            }
            // The item stays, so that an instance with a slow clock repeats no tick. A much later one came from a wrong clock.
            let handled = record.handled.map(|handled| handled.min(now + MAX_LATENESS));
            let version = mem::take(record).version;
            (record.version, record.handled) = (version, handled);
            Ok(())
        })
        .await
    }

    fn now(&self) -> DateTime<Utc> {
        self.env.as_ref().map_or_else(|| self.store.timestamp(), Env::timestamp)
    }

    async fn item(&self, name: &str) -> Result<Option<Item>> {
        if check_name(name).is_err() {
            return Ok(None);
        }
        self.store.item(SCHEDULE, &self.tenant.item_key(name)).await
    }

    async fn is_defined(&self, name: &str) -> Result<bool> {
        let instances = Instances::read(&*self.store, &self.tenant, self.now()).await?;
        Ok(instances.definitions(name).next().is_some())
    }

    /// `change` may return why it refuses.
    async fn change<T>(
        &self,
        operation: &'static str,
        name: &str,
        change: impl Fn(&mut Record) -> Result<T, &'static str>,
    ) -> Result<T> {
        let refused = |kind, reason| {
            Error::new(kind, operation, reason)
                .with_context("schedule", name.to_owned())
                .with_context("tenant", self.tenant.to_string())
        };
        loop {
            let mut record = Record::decode(self.item(name).await?.as_ref())?;
            if record.definition.is_none() {
                return Err(refused(ErrorKind::NotFound, "there is no such schedule"));
            }
            let output = change(&mut record).map_err(|why| refused(ErrorKind::Rejected, why))?;
            // Nothing claims it, but a due item notifies the subscribers of the store.
            let put = record.put(&self.tenant.item_key(name)).due_at(DateTime::UNIX_EPOCH);
            match self.store.commit(Changes::new().item(put)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| output),
            }
        }
    }

    async fn describe(&self, items: &[Item]) -> Result<Vec<ScheduleInfo>> {
        let now = self.now();
        let instances = Instances::read(&*self.store, &self.tenant, now).await?;
        Ok(items.iter().filter_map(|item| describe(item, &instances, now)).collect())
    }
}

/// Instances look at their schedules once a second, and the clock of the reader may be ahead.
const LATE_AFTER: TimeDelta = TimeDelta::seconds(5);

fn describe(item: &Item, instances: &Instances, now: DateTime<Utc>) -> Option<ScheduleInfo> {
    let (tenant, name) = Tenant::split_item_key(&item.key);
    let (record, definition, unreadable) = match Record::decode(Some(item)) {
        Ok(mut record) => {
            let definition = record.definition.take()?;
            (record, definition, None)
        }
        Err(error) => (Record::default(), Definition::default(), Some(error.to_string())),
    };
    let (same, others): (Vec<_>, Vec<_>) =
        instances.definitions(name).partition(|it| **it == definition);
    let state = if unreadable.is_some() {
        ScheduleState::Failing
    } else if same.is_empty() && others.is_empty() {
        ScheduleState::Undefined
    } else if record.is_paused {
        ScheduleState::Paused
    } else if record.failure.is_some() {
        ScheduleState::Failing
    } else {
        ScheduleState::Active
    };
    let next_run =
        record.next.filter(|_| matches!(state, ScheduleState::Active | ScheduleState::Failing));
    Some(ScheduleInfo {
        tenant,
        name: name.to_owned(),
        definition,
        state,
        is_paused: record.is_paused,
        instances: same.len(),
        waiting_definitions: BTreeSet::from_iter(others).into_iter().cloned().collect(),
        next_run,
        is_late: next_run.is_some_and(|next| now - next > LATE_AFTER),
        last_run: record.last_run,
        last_skip: record.last_skip,
        requested_run: record.requested.map(|request| request.id),
        problem: unreadable.or(record.failure),
    })
}
