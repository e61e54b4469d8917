use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use postrider_core::{Env, ErrorKind, Result, Transport, sync::lock};
use serde_json::Value;
use tokio::{
    sync::{Notify, OnceCell},
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

use super::{
    family::Family,
    intake::Intake,
    sagas::Options,
    slots::{Samples, Slot, Slots},
    steps::StepRunner,
    task,
};
use crate::{
    background::{RENEWAL_RETRY_PAUSE, boxed},
    consumer::{Count, Counters, WorkFailure},
    error::{ErrorClass, HandlerError},
    outbox::LocalRelays,
    saga::{
        client::{InputKeys, Outcomes},
        engine::{Engine, Room, Trigger},
        format::{
            Condition, JournalEntry, Lanes, PAGE, SagaInfo, SagaStatus, UNFINISHED, journal_name,
            patches, read_journal, status_events,
        },
        function::SagaFunction,
        inbox::{InboxDelivery, ROUND},
        steps::Report,
    },
    store::{
        Alarms, Changes, Duty, Expected, Item, ItemQuery, Lane, Next, Pace, Reporter, Scan, Store,
        Topics, kinds::SAGA_MAIL,
    },
    work_queue::WorkQueue,
};

/// How often an instance with active sagas looks for changes by other processes.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(500);

const MAX_CLAIMS: usize = 100;

/// Everything that the sagas of one instance share.
#[derive(Debug)]
pub(super) struct Instance {
    pub(crate) store: Arc<dyn Store>,
    pub(super) env: Env,
    /// Identifies this instance in the store.
    pub(super) owner: Uuid,
    pub(super) functions: BTreeMap<String, SagaFunction>,
    pub(super) samples: Samples,
    pub(super) lanes: Lanes,

    pub(super) options: Options,
    pub(super) keys: InputKeys,
    pub(super) steps: StepRunner,
    /// With the codec JSON, in which steps are stored.
    pub(crate) transport: Arc<dyn Transport>,
    pub(super) local_relays: Option<LocalRelays>,
    /// Opened for the first task.
    pub(super) work_queue: OnceCell<WorkQueue>,
    pub(super) slots: Arc<Slots>,
    pub(super) alarms: Alarms,
    pub(super) intake: Intake,

    /// Notified when a saga of this instance has committed a single child without claiming it. Several are shared with other
    /// instances.
    pub(super) has_child: Notify,
    /// Notified when a saga of this instance has committed an inbox message.
    pub(super) has_inbox_messages: Notify,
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
    /// Executes a saga that belongs to this instance. Without `saga`, loads it first.
    pub(super) fn spawn(self: &Arc<Self>, mut slot: Slot, saga: Option<(Engine, Family)>) {
        if self.abort.is_cancelled() {
            return;
        }
        slot.activate(usize::MAX);

        // Boxed first, because each future around it would have room for a copy.
        let task = boxed(task::run(Arc::clone(self), slot, saga));
        let (abort, counters) = (self.abort.clone(), Arc::clone(&self.counters));
        counters.add(Count::Received);
        self.tasks.spawn(boxed(async move {
            let ended = abort.run_until_cancelled(task).await;
            counters.add(if ended.is_some() { Count::Acked } else { Count::Released });
        }));
    }

    /// Returns false if this instance has no room for the saga, or is stopping.
    pub(super) fn activate(&self, slot: &mut Slot) -> bool {
        !self.stop.is_cancelled() && slot.activate(self.options.max_active)
    }

    /// Makes this instance the owner in a released item, if it can run the saga now. That saves the wait for a claim.
    pub(super) fn take(&self, item: &mut Item, lane: &Lane) -> Option<Slot> {
        if lane.tenant != self.lanes.tenant || !self.lanes.functions.contains(&lane.name) {
            return None;
        }
        let mut slot = self.slots.reserve(&item.key)?;
        self.activate(&mut slot).then(|| {
            item.owner = Some(self.owner);
            item.due = Some(self.env.timestamp_after(self.options.lease));
            slot
        })
    }

    /// Frees a slot, or continues its saga if this instance has claimed it in the meantime.
    pub(super) fn free(self: &Arc<Self>, slot: Slot) {
        if let Some(slot) = slot.free(self.owner) {
            self.spawn(slot, None);
        }
    }

    pub(super) fn room(&self) -> Room {
        let count = self.slots.all();
        Room { max: self.options.max_active, used: count.used(), lent: count.lent }
    }

    /// Stores the changes of a saga, and the events about its status.
    pub(super) async fn commit(
        self: &Arc<Self>,
        saga: &mut Engine,
        family: &mut Family,
    ) -> Result<()> {
        let statuses: Vec<_> = saga.new_statuses().collect();
        let mut changes = self.changes(saga).await?;
        if saga.info().status.is_final() && !saga.info().replies().is_empty() {
            let new_entries = saga.new_entries().to_vec();
            let report = self.report(saga.info().id.clone(), new_entries).await?.encode();
            for to in saga.info().replies() {
                changes =
                    to.send(&self.env, report.clone(), changes).for_tenant(&self.lanes.tenant);
            }
        }
        self.commit_in_family(saga, family, changes).await?;
        self.learn_patches(&saga.info().name, saga.new_entries());

        saga.handle(Trigger::Stored, self.env.timestamp());
        statuses.into_iter().for_each(|status| status_events::record(status, saga.info()));
        self.counters.ledger.record(|| (format!("saga\0{}", saga.info().id), failure(saga.info())));
        // With an alarm, this instance would always claim a broken saga before one that can continue it.
        if let Some(time) =
            saga.custody().due().filter(|_| saga.info().condition() != Condition::Broken)
        {
            self.alarms.set(time);
        }
        if saga.is_at_rest() && saga.info().has_outcome() {
            self.outcomes.publish(saga.info());
        }
        Ok(())
    }

    /// Replaces a run that has ended by the next one, unless that has happened already.
    pub(super) async fn begin_next_run(&self, ended: &SagaInfo, input: &Value) -> Result<()> {
        while let Some(item) = self.find_own_item(&ended.id).await? {
            let mut info = SagaInfo::from_item(&item)?;
            if info.run_id() != ended.run_id() {
                break;
            }
            let mut changes = Changes::new();
            changes.deleted_journals.extend(info.has_run_journal.then(|| info.journal()));
            info.begin_next_run(input.clone());
            let put =
                info.put(UNFINISHED, Some(self.owner)).expect(Expected::Version(item.version));
            let put = put.due_at(self.env.timestamp_after(self.options.lease));
            match self.store.commit(changes.item(put)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed,
            }
        }
        Ok(())
    }

    /// Notes that a function knows the patches in these entries.
    pub(super) fn learn_patches(&self, function: &str, entries: &[JournalEntry]) {
        let patches = entries.iter().flat_map(|entry| patches::required(&entry.patches));
        patches.for_each(|patch| self.lanes.learn_patch(function, patch));
    }

    async fn report(&self, saga_id: String, new_entries: Vec<JournalEntry>) -> Result<Report> {
        let mut journal = read_journal(&*self.store, &saga_id, &journal_name(&saga_id)).await?;
        journal.extend(new_entries);
        Ok(Report::new(&saga_id, &journal))
    }

    /// Claims sagas, and keeps those of this instance. Runs until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.attend(),
            self.claim_sagas(),
            self.deliver_inbox(),
            self.renew_leases(),
            self.watch_items(),
            self.clean_up()
        );
    }

    async fn claim_sagas(self: &Arc<Self>) {
        let duty = Duty::new(&self.store, UNFINISHED);
        let duty = duty.gathering(&self.has_child, &self.env).with_alarms(&self.alarms);
        // What the last round has seen.
        let seen = Mutex::new((self.lanes.watch(), false));
        let seen = || lock(&seen);
        let changed = || async {
            let ((mut lanes, is_full), mut count) = (seen().clone(), self.slots.watch_count());
            tokio::select! {
                biased;
                _changed = lanes.changed() => {}
                _any = count.wait_for(|it| it.used() < self.options.max_active).map(drop), if is_full => {}
            }
        };
        let round = || async {
            // A stop waits for this token. If it dropped the future, the database could still complete the claim after the handover.
            let _claiming = self.tasks.token();
            let (lanes, max) =
                (Arc::clone(&seen().0.borrow_and_update().claimed), self.claimable());
            seen().1 = max == 0;
            if max == 0 {
                return Ok(Next::Idle);
            }
            let items = duty.claim(Some(&lanes), self.owner, self.options.lease, max).await?;
            items.iter().for_each(|item| self.take_over(item));
            Ok(Next::now_if(items.len() == max))
        };
        duty.run_or(&self.stop, changed, round).await;
    }

    /// Runs until the instance stops.
    async fn deliver_inbox(self: &Arc<Self>) {
        let delivery = InboxDelivery::new(self.client());
        let duty = Duty::new(&self.store, SAGA_MAIL).gathering(&self.has_inbox_messages, &self.env);
        let round = || async {
            // A stop waits for this token, because claimed inbox messages would wait for their lease.
            let _delivering = self.tasks.token();
            let items = duty.claim(None, self.owner, self.options.lease, ROUND).await?;
            if items.is_empty() {
                return Ok(Next::Idle);
            }
            // Boxed, because most programs never have such messages.
            Box::pin(delivery.round(&duty, items)).await.map(|()| Next::Now)
        };
        duty.run(&self.stop, round).await;
    }

    /// Returns how many sagas the next claim may take.
    fn claimable(&self) -> usize {
        self.options.max_active.saturating_sub(self.slots.count()).min(MAX_CLAIMS)
    }

    /// Continues a saga that belongs to this instance, or passes its item to its task.
    fn take_over(self: &Arc<Self>, item: &Item) {
        if let Some(slot) = self.slots.reserve_or_update(item) {
            self.spawn(slot, None);
        }
    }

    async fn renew_leases(&self) {
        let reporter = Reporter::new(&self.store, "leases of sagas not renewed");
        let interval = self.options.lease / 3;
        let mut pause = interval;
        loop {
            self.wait_for_sagas().await;
            sleep(mem::replace(&mut pause, interval)).await;
            // A stop waits for this token, because a late renewal would undo the handover.
            let _renewing = self.tasks.token();
            if self.slots.all().active > 0 {
                let start = self.env.now();
                let renewed = self.store.renew(UNFINISHED, self.owner, self.options.lease).await;
                pause = match reporter.check(renewed) {
                    // Commits that have waited as long may have stored older leases since.
                    Some(()) => interval.saturating_sub(self.env.now() - start),
                    None => interval.min(RENEWAL_RETRY_PAUSE),
                };
            }
        }
    }

    async fn wait_for_sagas(&self) {
        let mut count = self.slots.watch_count();
        let _any = count.wait_for(|count| count.active > 0).await;
    }

    async fn watch_items(self: &Arc<Self>) {
        let reporter = Reporter::new(&self.store, "commands for sagas not read");
        let (mut commands, mut pace) = (self.store.subscribe(Topics::OWNED), Pace::default());
        loop {
            self.wait_for_sagas().await;
            if timeout(WATCH_INTERVAL, commands.next()).await.is_ok() {
                // Each read has all owned sagas.
                sleep(pace.delay(WATCH_INTERVAL / 4)).await;
                commands.take();
            }
            reporter.check(self.read_items().await);
        }
    }

    /// Passes commands of other processes to the tasks, and stops tasks that have lost their sagas. Also continues sagas that
    /// were claimed although the store has reported an error.
    async fn read_items(self: &Arc<Self>) -> Result<()> {
        let mut missing = BTreeSet::<String>::from_iter(self.slots.saga_ids());
        let mut pages = Scan::new(ItemQuery::new(UNFINISHED, PAGE).owned_by(self.owner), PAGE);
        while let Some(items) = pages.next(&*self.store).await? {
            for item in items {
                missing.remove(&item.key);
                self.take_over(&item);
            }
        }
        missing.iter().for_each(|saga_id| self.slots.set_missing(saga_id));
        Ok(())
    }
}

/// A pause and a cancellation are no failures.
fn failure(saga: &SagaInfo) -> Option<WorkFailure> {
    let error = match &saga.result {
        _ if saga.status == SagaStatus::Stuck && !saga.is_paused() => {
            HandlerError::internal(format!("the saga is stuck: {}", saga.trouble()?))
        }
        Some(Err(error)) if error.class() != ErrorClass::Cancelled => error.clone(),
        _ => return None,
    };
    let (name, id) = (Some(saga.name.clone()), Some(saga.id.clone()));
    Some(WorkFailure { name, id, ..WorkFailure::new("sagas", error, false) })
}
