use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use postrider_core::{Env, Error, ErrorKind, Escaped, Result};
use serde_json::Value;
use tokio::time::sleep;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

use super::{
    active_saga::{ActiveSaga, Terms},
    events,
    info::SagaInfo,
    outcomes::Outcomes,
    reply_address::ReplyAddress,
    sagas::Options,
    slots::{Slot, Slots},
    steps::StepRunner,
    storage::{FINISHED, PAGE, UNFINISHED, commit, journal_name, read_journal},
    task,
};
use crate::{
    consumer::{Count, Counters},
    pubsub::EventBus,
    saga::{JournalEntry, SagaFunction, steps::Report},
    store::{Changes, Expected, Item, ItemChange, ItemQuery, Store},
};

/// How often an instance with active sagas looks for changes by other processes.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum time before a claim. Without it, each event of a saga would cause one. It is random, so that each instance
/// has the same chance.
const MAX_CLAIM_DELAY: Duration = Duration::from_millis(40);

const MAX_CLAIMS: usize = 100;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Everything that the sagas of one instance share.
#[derive(Debug)]
pub(super) struct Instance {
    pub(super) store: Arc<dyn Store>,
    pub(super) env: Env,
    /// Identifies this instance in the store.
    pub(super) owner: Uuid,
    pub(super) functions: BTreeMap<String, SagaFunction>,
    pub(super) options: Options,
    pub(super) steps: StepRunner,
    pub(super) bus: EventBus,
    pub(super) slots: Arc<Slots>,
    pub(super) outcomes: Arc<Outcomes>,
    pub(super) tasks: TaskTracker,
    /// Counts the tasks.
    pub(super) counters: Arc<Counters>,
    /// Prevents claims and new steps.
    pub(super) stop: CancellationToken,
    /// Drops all tasks.
    pub(super) abort: CancellationToken,
}

impl Instance {
    fn spawn(self: &Arc<Self>, slot: Slot, saga: Option<ActiveSaga>) {
        let task = task::run(Arc::clone(self), slot, saga);
        let (abort, counters) = (self.abort.clone(), Arc::clone(&self.counters));
        counters.add(Count::Received);
        self.tasks.spawn(async move {
            let ended = abort.run_until_cancelled(task).await;
            counters.add(if ended.is_some() { Count::Acked } else { Count::Released });
        });
    }

    /// Starts a saga. Returns false if one with this ID exists, or is being started.
    pub(super) async fn start(
        self: &Arc<Self>,
        name: &str,
        saga_id: &str,
        input: Value,
        reply: Option<ReplyAddress>,
    ) -> Result<bool> {
        let invalid = |reason: String| {
            Error::new(ErrorKind::Invalid, "start", reason).with_context("saga", saga_id)
        };
        let function = self.functions.get(name).ok_or_else(|| {
            invalid(format!("there is no saga function '{name}'; add it with `Sagas::on`"))
        })?;
        let Some(slot) = self.slots.reserve(saga_id) else { return Ok(false) };
        let now = self.env.timestamp();
        let mut info = SagaInfo::new(saga_id, name, self.env.new_id(), now);
        reply.into_iter().for_each(|reply| info.add_reply(reply));
        let saga = ActiveSaga::start(info, function, input, now);
        let mut saga = saga.map_err(|reason| invalid(reason.to_string()))?;
        let is_full = self.slots.count() > self.options.max_active;
        if (is_full || self.stop.is_cancelled()) && !saga.is_at_rest() {
            // The next instance that has room continues it.
            saga.release(now, now);
        }
        match self.commit(&mut saga).await {
            Ok(()) => {
                if !saga.is_at_rest() {
                    self.spawn(slot, Some(saga));
                }
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Stores the changes of a saga, and the events about its status.
    pub(super) async fn commit(&self, saga: &mut ActiveSaga) -> Result<()> {
        let terms = Terms {
            owner: self.owner,
            leased_until: self.env.timestamp_after(self.options.lease),
            kept_until: self.env.timestamp_after(self.options.retention),
        };
        let statuses: Vec<_> = saga.new_statuses().collect();
        let mut changes = saga.changes(terms);
        if self.options.publishes_events {
            for status in &statuses {
                changes = changes.and(events::publish(&self.bus, *status, saga.info())?);
            }
        }
        if saga.info().status.is_final() && !saga.info().replies().is_empty() {
            let new_entries = saga.unstored_entries().to_vec();
            let report = self.report(saga.info().id.clone(), new_entries).await?.encode();
            let replies = saga.info().replies().iter();
            changes =
                replies.fold(changes, |changes, to| to.send(&self.env, report.clone(), changes));
        }
        commit(&*self.store, changes).await?;
        saga.set_stored();
        statuses.into_iter().for_each(|status| events::record(status, saga.info()));
        if saga.is_at_rest() && saga.info().has_outcome() {
            self.outcomes.publish(saga.info());
        }
        Ok(())
    }

    async fn report(&self, saga_id: String, new_entries: Vec<JournalEntry>) -> Result<Report> {
        let mut journal = read_journal(&*self.store, &saga_id).await?;
        journal.extend(new_entries);
        Ok(Report::new(&saga_id, &journal))
    }

    /// Claims sagas, and keeps those of this instance. Runs until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.claim_sagas(),
            self.renew_leases(),
            self.watch_items(),
            self.delete_finished_sagas()
        );
    }

    async fn claim_sagas(self: &Arc<Self>) {
        let (mut work, mut count) = (self.store.subscribe(), self.slots.watch_count());
        while !self.stop.is_cancelled() {
            let has_more = self.claim().await.unwrap_or_else(|error| {
                tracing::warn!(error = %Escaped(&error), "no sagas claimed; retrying");
                false
            });
            tokio::select! {
                Ok(()) = work.changed() => {}
                Ok(()) = count.changed(), if has_more => {}
                () = sleep(self.store.poll_interval(UNFINISHED)), if !has_more => {}
                () = self.stop.cancelled() => {}
            }
            sleep(MAX_CLAIM_DELAY.mul_f64(self.env.random_unit())).await;
        }
    }

    /// Returns whether more sagas may be due.
    async fn claim(self: &Arc<Self>) -> Result<bool> {
        loop {
            let max = self.options.max_active.saturating_sub(self.slots.count()).min(MAX_CLAIMS);
            if max == 0 {
                return Ok(true);
            }
            let lease = self.options.lease;
            let items = self.store.claim(UNFINISHED, self.owner, lease, max).await?;
            let is_last = items.len() < max;
            items.into_iter().for_each(|item| self.take_over(item));
            if is_last {
                return Ok(false);
            }
        }
    }

    /// Continues a saga that belongs to this instance, or passes its item to its task.
    fn take_over(self: &Arc<Self>, item: Item) {
        match self.slots.reserve(&item.key) {
            Some(slot) => self.spawn(slot, None),
            None => self.slots.update(item),
        }
    }

    async fn renew_leases(&self) {
        loop {
            self.wait_for_sagas().await;
            sleep(self.options.lease / 3).await;
            let lease = self.options.lease;
            if let Err(error) = self.store.renew(UNFINISHED, self.owner, lease).await {
                tracing::warn!(error = %Escaped(&error), "leases of sagas not renewed; retrying");
            }
        }
    }

    async fn wait_for_sagas(&self) {
        let mut count = self.slots.watch_count();
        let _any = count.wait_for(|count| *count > 0).await;
    }

    async fn watch_items(self: &Arc<Self>) {
        loop {
            self.wait_for_sagas().await;
            sleep(WATCH_INTERVAL).await;
            if let Err(error) = self.read_items().await {
                tracing::warn!(error = %Escaped(&error), "commands for sagas not read; retrying");
            }
        }
    }

    /// Passes commands of other processes to the tasks, and stops tasks that have lost their sagas. Also continues sagas that
    /// were claimed although the store has reported an error.
    async fn read_items(self: &Arc<Self>) -> Result<()> {
        let mut missing = HashSet::<String>::from_iter(self.slots.saga_ids());
        let mut query = ItemQuery::new(UNFINISHED, PAGE).owned_by(self.owner);
        loop {
            let items = self.store.items(&query).await?;
            let is_last = items.len() < PAGE;
            if let Some(last) = items.last() {
                query.after.clone_from(&last.key);
            }
            for item in items {
                missing.remove(&item.key);
                self.take_over(item);
            }
            if is_last {
                missing.iter().for_each(|saga_id| self.slots.set_missing(saga_id));
                return Ok(());
            }
        }
    }

    async fn delete_finished_sagas(&self) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            if let Err(error) = self.delete_due_sagas().await {
                tracing::warn!(error = %Escaped(&error), "finished sagas not deleted; retrying");
            }
        }
    }

    async fn delete_due_sagas(&self) -> Result<()> {
        loop {
            let due = self.store.claim(FINISHED, self.owner, CLEANUP_INTERVAL, MAX_CLAIMS).await?;
            let is_last = due.len() < MAX_CLAIMS;
            let deletions = due.iter().fold(Changes::new(), |changes, item| {
                let expected = Expected::Version(item.version);
                changes
                    .delete_journal(journal_name(&item.key))
                    .item(ItemChange::delete(FINISHED, &item.key).expect(expected))
            });
            if !deletions.is_empty() {
                self.store.commit(deletions).await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }
}
