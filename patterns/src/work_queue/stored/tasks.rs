use std::{
    collections::{BTreeMap, HashSet, btree_map::Entry},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Escaped, Message, Result, Transport};
use serde::de::DeserializeOwned;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use uuid::Uuid;

use super::{
    CancelOutcome, StoredStatus, TaskInfo,
    keeper::{Keeper, Role},
    marks::{is_key, stored_id},
    presence::Presence,
    record::Record,
    records::{Records, Versioned},
    republisher::Republisher,
};
use crate::{
    background::boxed,
    consumer::{Awaited, Obstacles},
    io::Declarations,
    message::MessageId,
    store::{Board, Changes, Store, Tenant, Tenants, kinds::TASK, known},
    work_queue::TaskError,
};

/// How long the first read of a queue's task waits for the broker.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// The notice of a redrive that has just returned may still be on its way.
const REDRIVE_TIME: Duration = Duration::from_millis(50);

/// How often a waiter looks whether the worker of a task that is being cancelled has vanished.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(5);

/// Between two failed reads of an awaited task, at least.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The clock of the store may be a little behind its last reading.
const ALARM_MARGIN: Duration = Duration::from_millis(20);

/// Reads, awaits, changes and cancels [stored](crate::SubmitOptions::stored) tasks by their IDs, in any process. Clones share
/// their background work.
///
/// # Example: await a result in another process
///
/// ```
/// use postrider::{SubmitOptions, Task, TaskWithResult, Tasks, WorkQueue, Worker};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Square(u32);
/// impl Task for Square { const TYPE: &'static str = "square"; }
/// impl TaskWithResult for Square { type Output = u32; }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let store = postrider::store("memory:").await?;
/// let _worker = Worker::new("square")
///     .store(&store)
///     .on_result(|Square(number), _| async move { Ok(number * number) })
///     .start(&transport)
///     .await?;
/// let queue = WorkQueue::builder(&transport).store(&store).connect().await?;
/// let id = queue.submit_with(&Square(7), SubmitOptions::default().stored()).await?;
///
/// assert_eq!(Tasks::new(&store).result::<u32>(&id).await?, 49);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Tasks {
    records: Records,
    tenant: Option<Tenant>,
    broker: Option<Arc<Broker>>,
}

#[derive(Debug)]
struct Broker {
    transport: Arc<dyn Transport>,
    tenant: Tenant,
    /// By the name of the task queue.
    keepers: Mutex<BTreeMap<String, Keeper>>,
    republisher: Republisher,
    /// The declarations of status queues, by the name of the task queue.
    declarations: Declarations,
    /// The task queues whose status queue is being declared in the background.
    declaring: Mutex<HashSet<String>>,
}

impl Broker {
    fn declaring(&self) -> MutexGuard<'_, HashSet<String>> {
        self.declaring.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keepers(&self) -> MutexGuard<'_, BTreeMap<String, Keeper>> {
        self.keepers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tasks {
    /// Creates a client for the tasks of all tenants. It needs no broker.
    #[must_use]
    pub fn new(store: &Arc<dyn Store>) -> Self {
        let records = Records { store: Arc::clone(store), env: None };
        Self { records, tenant: None, broker: None }
    }

    /// Uses the tenant and the clock of a transport. The client then also records what the broker has dead-lettered, in
    /// the queues of the tasks that it reads. Otherwise that needs a running worker or [`WorkQueue`](crate::WorkQueue).
    #[must_use]
    pub fn on(mut self, transport: &Arc<dyn Transport>) -> Self {
        let (transport, tenant) = (Arc::clone(transport), Tenant::of(transport));
        self.records = Records::new(&self.records.store, transport.env());
        self.tenant = Some(tenant.clone());
        let (keepers, declarations, declaring) = Default::default();
        self.broker = Some(Arc::new(Broker {
            republisher: Republisher::new(&transport),
            transport,
            tenant,
            keepers,
            declarations,
            declaring,
        }));
        self
    }

    /// Hides the tasks of other tenants, except those that were [reassigned](Tenants::reassign) to this one.
    #[must_use]
    pub fn of_tenant(mut self, tenant: Tenant) -> Self {
        self.tenant = Some(tenant);
        self
    }

    /// Shows the tasks of all tenants again, also with a [transport](Self::on).
    #[must_use]
    pub fn of_all_tenants(mut self) -> Self {
        self.tenant = None;
        self
    }

    /// Returns a task, or `None` if it is not stored or its retention has ended. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store.
    pub async fn get(&self, id: &MessageId) -> Result<Option<TaskInfo>> {
        loop {
            let Some(record) = self.read(id).await? else { return Ok(None) };
            if !self.catch_up(&record).await {
                return self.describe(id.clone(), record, &mut BTreeMap::new()).await.map(Some);
            }
        }
    }

    /// Waits until a task has [ended](StoredStatus::is_finished), also during an outage of the store. Cancellation safe.
    ///
    /// The commit of the end wakes this call. If a process waits for thousands of tasks, that takes longer
    /// instead of causing more load.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if the task is not stored or its retention has ended, and lasting errors of the store.
    pub async fn wait(&self, id: &MessageId) -> Result<TaskInfo> {
        if !is_key(id.as_str()) {
            return Err(not_found("wait", id));
        }
        let store = &self.records.store;
        let watch = Board::of(store).watch_items(&[(TASK, id.as_str())]).ignoring_outages();
        let (mut is_first, mut awaited) = (true, None);
        loop {
            let item = match store.item(TASK, id.as_str()).await {
                Err(error) if error.is_retryable() => {
                    tracing::debug!(error = %Escaped(&error), "awaited task not read");
                    // No item has this version, so the next answer of the store ends the wait.
                    watch.changed([u64::MAX..=u64::MAX]).await;
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                item => item?,
            };
            let record = self.visible(item.as_ref().map(Versioned::decode).transpose()?).await?;
            let record = record.ok_or_else(|| not_found("wait", id))?;
            let is_waiting = matches!(record.status, StoredStatus::Queued | StoredStatus::Retrying);
            awaited = self.broker.as_ref().filter(|_| is_waiting).map(|broker| {
                awaited.unwrap_or_else(|| {
                    Awaited::new(&*broker.transport, record.queue.clone(), id.as_str())
                })
            });
            let may_be_redriven =
                std::mem::take(&mut is_first) && record.status == StoredStatus::Failed;
            if may_be_redriven {
                sleep(REDRIVE_TIME).await;
            }
            if self.catch_up(&record).await || may_be_redriven {
                continue;
            }
            if record.status.is_finished() {
                return Ok(TaskInfo::new(id.clone(), record));
            }
            let needs_care = record.has_cancellation || record.is_unwatched();
            let interval = if needs_care { PRESENCE_INTERVAL } else { Duration::MAX };
            while timeout(interval, watch.changed([known(item.as_ref())])).await.is_err() {
                // This changes the record if the worker has vanished, or the task is unwatched.
                let _repeated = self.holds_up(id).await;
            }
        }
    }

    /// [Waits](Self::wait) for a task and returns its result. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`TaskInfo::result`], and [`TaskError::Store`] for the errors of [`wait`](Self::wait).
    pub async fn result<R: DeserializeOwned>(&self, id: &MessageId) -> Result<R, TaskError> {
        self.wait(id).await.map_err(TaskError::Store)?.result()
    }

    /// Cancels a task. The cancellation is kept until a worker has dropped the task, however late that is.
    /// It also ends a failed command that holds up the line of its entity.
    ///
    /// Not cancellation safe, but idempotent.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if the task is not stored or its retention has ended, and the errors of the store.
    pub async fn cancel(&self, id: &MessageId) -> Result<CancelOutcome> {
        self.get(id).await?.ok_or_else(|| not_found("cancel", id))?;
        let current = self.records.update(id.as_str(), Record::cancel).await?;
        let record = current.ok_or_else(|| not_found("cancel", id))?.record;
        Ok(match self.describe(id.clone(), record, &mut BTreeMap::new()).await?.status {
            StoredStatus::Cancelled => CancelOutcome::Cancelled,
            status if status.is_finished() => CancelOutcome::TooLate(status),
            _ => CancelOutcome::Requested,
        })
    }

    /// Returns whether a task is unfinished. If so, the loss of its message will be noticed.
    pub(crate) async fn holds_up(&self, id: &MessageId) -> Result<bool> {
        let is_unfinished = self.get(id).await?.is_some_and(|task| !task.status.is_finished());
        if is_unfinished {
            self.records.update(id.as_str(), |record, _| record.awaited()).await?;
        }
        Ok(is_unfinished)
    }

    pub(super) fn republisher(&self) -> Option<&Republisher> {
        Some(&self.broker.as_ref()?.republisher)
    }

    pub(crate) const fn store(&self) -> &Arc<dyn Store> {
        &self.records.store
    }

    pub(super) const fn records(&self) -> &Records {
        &self.records
    }

    /// Whether a task of any tenant has this ID.
    pub(in crate::work_queue) async fn has_id(&self, id: &str) -> Result<bool> {
        Ok(self.records.read(id).await?.is_some())
    }

    /// Returns the changes that cancel a task whose message they also delete. They are empty if it is not stored.
    pub(in crate::work_queue) async fn dropping(&self, message: &Message) -> Result<Changes> {
        let Some(id) = stored_id(message) else { return Ok(Changes::new()) };
        let Some(Versioned { record, version }) = self.records.read(id).await? else {
            return Ok(Changes::new());
        };
        let ended = record.end(StoredStatus::Cancelled, self.records.now());
        let ended = ended.filter(|_| !record.is_outdated(message));
        ended.map_or(Ok(Changes::new()), |record| record.changes(id, Some(version)))
    }

    /// Returns the changes that [withdraw](Record::withdraw) the task of a saga. They conflict if it changes before their commit.
    pub(crate) async fn withdrawal(&self, id: &str) -> Result<Changes> {
        let (found, now) = (self.records.read(id).await?, self.records.now());
        let version = found.as_ref().map(|it| it.version);
        let withdrawn = found.map_or_else(|| Record::forgotten(now), |it| it.record).withdraw(now);
        withdrawn.map_or(Ok(Changes::new()), |record| record.changes(id, version))
    }

    /// Looks for the due debounced tasks of a [maintained](Self::maintain) queue at this time.
    pub(super) fn publish_at(&self, queue: &str, time: DateTime<Utc>) {
        let Some(broker) = &self.broker else { return };
        if let Some(keeper) = broker.keepers().get(queue) {
            keeper.alarms.set(time.max(self.records.now()) + ALARM_MARGIN);
        }
    }

    /// Whether [`maintain`](Self::maintain) has nothing to do.
    fn maintains(&self, queue: &str) -> bool {
        let is_owner = |keeper: &Keeper| keeper.role != Role::Reader;
        self.broker.as_ref().is_none_or(|broker| broker.keepers().get(queue).is_some_and(is_owner))
    }

    /// Declares the status queue of a queue to which tasks are submitted, and starts its background work.
    pub(in crate::work_queue) async fn maintain(&self, queue: &str) -> Result<()> {
        let Some(broker) = self.broker.as_ref().filter(|_| !self.maintains(queue)) else {
            return Ok(());
        };
        broker.declarations.run(broker.transport.env(), queue, || self.own(broker, queue)).await
    }

    /// Runs [`maintain`](Self::maintain) in the background, unless that happens already.
    pub(in crate::work_queue) fn maintain_soon(&self, queue: &str) {
        let (Some(broker), Ok(runtime)) = (&self.broker, Handle::try_current()) else { return };
        if self.maintains(queue) || !broker.declaring().insert(queue.to_owned()) {
            return;
        }
        let (tasks, broker, queue) = (self.clone(), Arc::clone(broker), queue.to_owned());
        runtime.spawn(boxed(async move {
            if let Err(error) = tasks.maintain(&queue).await {
                tracing::debug!(queue, error = %Escaped(&error), "status queue not declared");
            }
            broker.declaring().remove(&queue);
        }));
    }

    fn own(&self, broker: &Arc<Broker>, queue: &str) -> BoxFuture<'static, Result<()>> {
        let (broker, records, queue) = (Arc::clone(broker), self.records.clone(), queue.to_owned());
        Box::pin(async move {
            let role = Role::declare(&broker.transport, &queue).await?;
            let mut keepers = broker.keepers();
            if keepers.get(&queue).is_none_or(|keeper| keeper.role == Role::Reader) {
                let keeper =
                    Keeper::start(&broker.transport, &records, &queue, role, Obstacles::default());
                keepers.insert(queue, keeper);
            }
            Ok(())
        })
    }

    async fn read(&self, id: &MessageId) -> Result<Option<Record>> {
        self.visible(self.records.read(id.as_str()).await?).await
    }

    async fn visible(&self, found: Option<Versioned>) -> Result<Option<Record>> {
        let Some(Versioned { record, .. }) = found else { return Ok(None) };
        Ok(self.sees(&record.tenant).await?.then_some(record))
    }

    pub(super) async fn sees(&self, tenant: &Tenant) -> Result<bool> {
        if self.tenant.as_ref().is_none_or(|own| own == tenant) {
            return Ok(true);
        }
        Ok(Tenants::new(&self.records.store).successor(tenant).await? == self.tenant)
    }

    /// Starts to record the notices of a task's queue. Returns whether it did, so that `record` may be outdated.
    pub(super) async fn catch_up(&self, record: &Record) -> bool {
        let is_affected =
            |broker: &&Arc<Broker>| broker.tenant == record.tenant && !record.status.is_final();
        let Some(broker) = self.broker.as_ref().filter(is_affected) else { return false };
        let caught_up = {
            let mut keepers = broker.keepers();
            let start = || {
                Keeper::start(
                    &broker.transport,
                    &self.records,
                    &record.queue,
                    Role::Reader,
                    Obstacles::default(),
                )
            };
            keepers.entry(record.queue.clone()).or_insert_with(start).caught_up.clone()
        };
        if caught_up.is_cancelled() {
            return false;
        }
        let _in_time = timeout(CATCH_UP_TIME, caught_up.cancelled()).await;
        caught_up.cancel();
        true
    }

    /// Adds what the worker of a running task knows. If it has vanished, the broker has queued the task again, and
    /// a requested cancellation takes effect.
    pub(super) async fn describe(
        &self,
        id: MessageId,
        record: Record,
        presences: &mut BTreeMap<Uuid, Presence>,
    ) -> Result<TaskInfo> {
        let (holder, mut task) = (record.holder, TaskInfo::new(id, record));
        let Some(holder) = holder.filter(|_| !task.status.is_finished()) else { return Ok(task) };
        let presence = match presences.entry(holder.worker) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Presence::read(&self.records, holder.worker).await?),
        };
        let now = self.records.now();
        if presence.may_run(holder, task.updated_at, now) {
            task.progress = presence.progress(holder);
            return Ok(task);
        }
        if task.is_cancelling {
            match self
                .records
                .update(task.id.as_str(), |record, now| record.abandon(holder, now))
                .await
            {
                Ok(Some(current)) => return Ok(TaskInfo::new(task.id, current.record)),
                Ok(None) => {}
                // Readers may lack the permission to write.
                Err(error) => {
                    tracing::debug!(error = %Escaped(&error), "end of a cancelled task not recorded");
                }
            }
        }
        task.status = StoredStatus::Queued;
        Ok(task)
    }
}

pub(super) fn not_found(operation: &'static str, id: &MessageId) -> Error {
    let why = "no task with this ID is stored; it was not submitted as stored, or its retention has ended";
    Error::new(ErrorKind::NotFound, operation, why).with_context("task", Escaped(id).to_string())
}
