use std::{collections::BTreeMap, mem, sync::Arc};

use chrono::{DateTime, Utc};
use postrider_core::{Env, Error, ErrorKind, Result, Transport};
use serde::Serialize;
use uuid::Uuid;

use super::{
    Schedule,
    describe::Runners,
    info::{ScheduleInfo, SchedulePage},
    policy::MAX_LATENESS,
    record::{Record, Request},
    run_time::{Stored, StoredTask},
    slot::qualified,
};
use crate::{
    error::PublishError,
    message::random_id,
    store::{
        Changes, Expected, Item, ItemChange, ItemQuery, MAX_KEY_BYTES, Store, Tenant,
        kinds::{RUN_TIME_SCHEDULE, SCHEDULE},
        with_clock_of, with_run_time_schedules,
    },
    work_queue::{SubmitOptions, Task, WorkQueue},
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
    service: Option<String>,
}

impl Schedules {
    /// Creates a client for the schedules of a tenant, such as [`Tenant::of`] a transport.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>, tenant: Tenant) -> Self {
        Self { store: Arc::clone(store), tenant, env: None, service: None }
    }

    /// Uses the clock of a transport, if the store has none.
    #[must_use]
    pub fn on(self, transport: &Arc<dyn Transport>) -> Self {
        Self { env: Some(with_clock_of(&self.store, transport.env())), ..self }
    }

    /// Lets a name mean the schedule of this service, if several services have one with that name. Otherwise that is
    /// `name@service`.
    #[must_use]
    pub fn of_service(self, service: impl Into<String>) -> Self {
        Self { service: Some(service.into()), ..self }
    }

    /// Returns the schedules that the programs of all tenants define, in the order of their tenants and names.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    #[doc(hidden)]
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

    /// Returns the schedules that programs define, in the order of their names. One that cannot be decoded is listed as failing.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn list(&self) -> Result<Vec<ScheduleInfo>> {
        let query = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(self.tenant.item_key(""));
        self.describe(&self.store.items(&query).await?).await
    }

    /// Returns at most `max` of the schedules that were [set at run time](Self::set), with names after `after`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `max` is 0. Otherwise see [`Schedules`].
    pub async fn list_run_time(&self, after: Option<&str>, max: usize) -> Result<SchedulePage> {
        if max == 0 {
            return Err(Error::new(ErrorKind::Invalid, "list", "the maximum is 0; set at least 1"));
        }
        // No key contains NUL, and PostgreSQL refuses it.
        let after = self.tenant.item_key(after.and_then(|it| it.split('\0').next()).unwrap_or(""));
        let query = ItemQuery::new(RUN_TIME_SCHEDULE, max.saturating_add(1)).with_after(after);
        let mut items = self.store.items(&query.with_prefix(self.tenant.item_key(""))).await?;
        let next =
            (items.len() > max).then(|| Tenant::split_item_key(&items[max - 1].key).1.to_owned());
        items.truncate(max);
        let runners = self.runners().await?;
        let schedules = items.iter().filter_map(|item| runners.describe(RUN_TIME_SCHEDULE, item));
        Ok(SchedulePage { schedules: schedules.collect(), next })
    }

    /// Returns the tenants that have schedules which were set at run time.
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    #[doc(hidden)]
    pub async fn run_time_tenants(store: &Arc<dyn Store>) -> Result<Vec<Tenant>> {
        with_run_time_schedules(&**store).await
    }

    /// Creates or changes a schedule that submits `task` at each tick. It stays in the store until it is
    /// [removed](Self::remove), and any scheduler with [`run_time_schedules`](super::Scheduler::run_time_schedules) commits its
    /// ticks. The handler reads the time of its tick with [`Context::tick`](crate::Context::tick).
    ///
    /// `schedule` has the name, the times and the policies, but no function. `queue` encodes the task, and must be on the
    /// transport of this tenant. With the same times, the next tick stays. A pause stays in any case.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for a mistake in the schedule or the options, [`ErrorKind::Rejected`] if a program defines a
    /// schedule of that name. Otherwise see
    /// [`Schedules`].
    pub async fn set<T: Task>(
        &self,
        queue: &WorkQueue,
        schedule: Schedule,
        task: &T,
        options: SubmitOptions,
    ) -> Result<()> {
        let options = options.of::<T>();
        let template = queue.template(task, &options).map_err(PublishError::flatten)?;
        self.store_schedule(&schedule, StoredTask::new(T::QUEUE, &template, &options)?).await
    }

    /// As [`set`](Self::set), but takes the [queue](Task::QUEUE) and [type](Task::TYPE) of the task at run time.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set).
    pub async fn set_named<P: Serialize + Sync>(
        &self,
        queue: &WorkQueue,
        schedule: Schedule,
        (task_queue, task_type): (&str, &str),
        params: &P,
        options: SubmitOptions,
    ) -> Result<()> {
        let template = queue
            .named_template((task_queue, task_type), params, &options)
            .map_err(PublishError::flatten)?;
        self.store_schedule(&schedule, StoredTask::new(task_queue, &template, &options)?).await
    }

    async fn store_schedule(&self, schedule: &Schedule, task: StoredTask) -> Result<()> {
        self.save(schedule.name(), &schedule.to_stored(task)?, None).await
    }

    /// With `replaced`, it fails unless that is still the stored schedule.
    pub(super) async fn save(
        &self,
        name: &str,
        stored: &Stored,
        replaced: Option<&Stored>,
    ) -> Result<()> {
        let checked = Schedule::check_stored(name, stored).map_err(|why| {
            Error::new(ErrorKind::Invalid, "set", why).with_context("schedule", name)
        })?;
        if self.defined(name).await?.is_some() {
            let why = "a program defines a schedule of this name; choose another one, or remove that first";
            return Err(self.refusal(ErrorKind::Rejected, "set", name, why));
        }
        let key = self.tenant.item_key(name);
        loop {
            let mut record =
                Record::decode(self.store.item(RUN_TIME_SCHEDULE, &key).await?.as_ref())?;
            if replaced.is_some() && record.stored.as_ref() != replaced {
                let why = "the schedule was changed since it was read; look at it again, and repeat the change";
                return Err(self.refusal(ErrorKind::Mismatch, "set", name, why));
            }
            if record.definition.as_ref() != Some(&checked.definition) {
                record.redefine(&checked.definition);
            }
            record.plan(&checked.timing, self.now());
            (record.stored, record.failure) = (Some(stored.clone()), None);
            match self.store.commit(Changes::new().item(record.put(&key))).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed,
            }
        }
    }

    /// Returns a schedule, or `None` if no instance has ever defined it, or if it was [removed](Self::remove).
    ///
    /// # Errors
    ///
    /// See [`Schedules`].
    pub async fn get(&self, name: &str) -> Result<Option<ScheduleInfo>> {
        let Some((kind, item)) = self.find(name).await? else { return Ok(None) };
        Ok(self.runners().await?.describe(kind, &item))
    }

    /// Requests an additional run, and returns the ID of its task, event or saga. An instance commits it also if the schedule
    /// is paused or the previous run is unfinished. Until then, further requests return the same ID.
    ///
    /// If the previous run is unfinished, the next tick treats both as previous runs. A manual run that cannot be created is not
    /// retried.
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
    /// One that was [set at run time](Self::set) is deleted at once.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Rejected`] while a running instance defines the schedule. Otherwise see [`Schedules`].
    pub async fn remove(&self, name: &str) -> Result<()> {
        while let Some((RUN_TIME_SCHEDULE, item)) = self.find(name).await? {
            let deletion = ItemChange::delete(RUN_TIME_SCHEDULE, item.key);
            match self
                .store
                .commit(Changes::new().item(deletion.expect(Expected::Version(item.version))))
                .await
            {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed,
            }
        }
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

    /// Returns the kind and the item of the schedule that operators know by this name.
    pub(super) async fn find(&self, name: &str) -> Result<Option<(&'static str, Item)>> {
        let key = self.tenant.item_key(name);
        if key.len() > MAX_KEY_BYTES || name.contains('\0') {
            return Ok(None);
        }
        if let Some(item) = self.defined(name).await? {
            return Ok(Some((SCHEDULE, item)));
        }
        Ok(self.store.item(RUN_TIME_SCHEDULE, &key).await?.map(|item| (RUN_TIME_SCHEDULE, item)))
    }

    /// Returns the item of a program's schedule, which may have a former name in its key.
    async fn defined(&self, name: &str) -> Result<Option<Item>> {
        let query = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(self.tenant.item_key(""));
        let mut by_name = BTreeMap::new();
        let items = self.store.items(&query).await?;
        for item in &items {
            let record = Record::decode(Some(item)).ok();
            if record.as_ref().is_none_or(|record| record.definition.is_some()) {
                let stored = Tenant::split_item_key(&item.key).1.to_owned();
                by_name.insert(stored, item);
                by_name.extend(record.and_then(|record| record.label).map(|label| (label, item)));
            }
        }
        let own = self.service.as_ref().and_then(|service| by_name.get(&qualified(name, service)));
        Ok(own.or_else(|| by_name.get(name)).map(|item| (*item).clone()))
    }

    async fn runners(&self) -> Result<Runners> {
        Runners::read(&self.store, &self.tenant, self.now()).await
    }

    async fn is_defined(&self, name: &str) -> Result<bool> {
        let schedule = self.get(name).await?;
        Ok(schedule.is_some_and(|it| it.instances > 0 || !it.waiting_definitions.is_empty()))
    }

    fn refusal(
        &self,
        kind: ErrorKind,
        operation: &'static str,
        name: &str,
        reason: &'static str,
    ) -> Error {
        Error::new(kind, operation, reason)
            .with_context("schedule", name.to_owned())
            .with_context("tenant", self.tenant.to_string())
    }

    /// `change` may return why it refuses.
    async fn change<T>(
        &self,
        operation: &'static str,
        name: &str,
        change: impl Fn(&mut Record) -> Result<T, &'static str>,
    ) -> Result<T> {
        let refused = |kind, reason| self.refusal(kind, operation, name, reason);
        loop {
            let Some((_, item)) = self.find(name).await? else {
                return Err(refused(ErrorKind::NotFound, "there is no such schedule"));
            };
            let mut record = Record::decode(Some(&item))?;
            let output = change(&mut record).map_err(|why| refused(ErrorKind::Rejected, why))?;
            // A due item notifies the subscribers of the store.
            let put = record.put(&item.key).due_at(DateTime::UNIX_EPOCH);
            match self.store.commit(Changes::new().item(put)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| output),
            }
        }
    }

    async fn describe(&self, items: &[Item]) -> Result<Vec<ScheduleInfo>> {
        let runners = self.runners().await?;
        let mut schedules: Vec<_> =
            items.iter().filter_map(|item| runners.describe(SCHEDULE, item)).collect();
        schedules.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(schedules)
    }
}
