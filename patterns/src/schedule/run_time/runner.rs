//! Claims the schedules that are due, and commits their ticks.

use std::{
    collections::BTreeMap, convert::Infallible, future::pending, slice, sync::Arc, time::Duration,
};

use chrono::{DateTime, Utc};
use futures_util::future::join_all;
use postrider_core::{ErrorKind, Result};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    consumer::{PauseSwitch, brief},
    schedule::{
        Schedule,
        builder::Checked,
        entry::{Entry, Shared, Trouble, Troubles},
        record::Record,
    },
    store::{
        BATCH, Changes, Duty, Item, ItemQuery, Lane, MANY, Next, Reporter, Tenant, Tenants,
        is_ahead, kinds::RUN_TIME_SCHEDULE, needs_polling,
    },
};

/// Between two pages of a search for the effects of a clock that was probably right.
const SLOW_PAUSE: Duration = Duration::from_secs(15);

/// The ticks of an instance that crashes are this late.
const LEASE: Duration = Duration::from_secs(10);

const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The time until a schedule is tried again that has failed, and one that waits for its previous run.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
const OVERLAP_PAUSE: Duration = Duration::from_secs(5);

/// Another instance may have the next turn of a schedule, so its trouble is forgotten after this time.
const TROUBLE_TIME: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_TROUBLES: usize = 20;

pub(in crate::schedule) struct Runner {
    shared: Arc<Shared>,
    lane: Lane,
    pause: PauseSwitch,
    troubles: watch::Sender<Vec<(String, Trouble)>>,
    /// Notified when the clock has gone back.
    set_back: Notify,
    last_time: watch::Sender<DateTime<Utc>>,
}

impl Runner {
    pub(in crate::schedule) fn new(shared: &Arc<Shared>) -> Self {
        let (lane, pause) = (Lane::new(shared.tenant.clone(), ""), PauseSwitch::current());
        Self {
            shared: Arc::clone(shared),
            lane,
            pause,
            troubles: watch::Sender::default(),
            set_back: Notify::new(),
            last_time: watch::Sender::new(shared.env.timestamp()),
        }
    }

    pub(in crate::schedule) fn troubles(&self) -> Troubles {
        self.troubles.subscribe()
    }

    pub(in crate::schedule) async fn run(&self, stop: &CancellationToken) {
        tokio::select! {
            biased;
            () = self.run_due(stop) => {}
            never = self.stay_present() => match never {},
            never = self.watch_clock() => match never {},
            never = self.follow_clock() => match never {},
        }
    }

    fn tenants(&self) -> Tenants {
        Tenants::new(&self.shared.clients.store).with_env(&self.shared.env)
    }

    /// Records that this instance runs the schedules. Until then, `run_now` refuses them.
    pub(in crate::schedule) async fn register(&self) -> Result<()> {
        self.tenants().record_presence(RUN_TIME_SCHEDULE, slice::from_ref(&self.lane)).await
    }

    async fn stay_present(&self) -> Infallible {
        // A store in memory ends with its process, so one record is enough.
        if !needs_polling(&*self.shared.clients.store) && self.register().await.is_ok() {
            return pending().await;
        }
        self.tenants().stay_present(RUN_TIME_SCHEDULE, slice::from_ref(&self.lane)).await
    }

    async fn run_due(&self, stop: &CancellationToken) {
        let Shared { clients, env, counters, .. } = &*self.shared;
        let duty = Duty::new(&clients.store, RUN_TIME_SCHEDULE);
        let troubles = Mutex::new(BTreeMap::new());
        let round = || async {
            if stop.run_until_cancelled(self.pause.opened()).await.is_none() {
                return Ok(Next::Idle);
            }
            self.check_clock();
            let mut troubles = troubles.lock().await;
            let batch = self.batch(&duty, &mut troubles).await;
            let has_troubles = self.publish(&mut troubles);
            Ok(
                match batch
                    .inspect_err(|error| counters.last_failure.set(env.timestamp(), error))?
                {
                    0 if has_troubles => Next::Within(CHECK_INTERVAL),
                    claimed => Next::now_if(claimed > 0),
                },
            )
        };
        duty.run(stop, round).await;
    }

    fn check_clock(&self) {
        let now = self.shared.env.timestamp();
        if is_ahead(self.last_time.send_replace(now), now) {
            self.set_back.notify_one();
        }
    }

    /// After the clock has gone back, no schedule is due, so no round would notice.
    async fn watch_clock(&self) -> Infallible {
        while needs_polling(&*self.shared.clients.store) {
            sleep(CLOCK_INTERVAL).await;
            self.check_clock();
        }
        pending().await
    }

    /// Returns the number of claimed schedules.
    async fn batch(
        &self,
        duty: &Duty<'_>,
        troubles: &mut BTreeMap<String, (Trouble, Instant)>,
    ) -> Result<usize> {
        let env = &self.shared.env;
        let due = duty.claim(Some(slice::from_ref(&self.lane)), env.new_id(), LEASE, BATCH).await?;
        let turns = join_all(due.iter().map(|item| self.turn(item))).await;
        let mut outage = None;
        for (item, turn) in due.iter().zip(turns) {
            let name = Tenant::split_item_key(&item.key).1;
            let trouble = match turn {
                Ok(trouble) => trouble,
                Err(error) if error.kind() == ErrorKind::Conflict => continue,
                Err(error) if error.is_retryable() => {
                    outage = Some(error);
                    continue;
                }
                Err(error) => Some(Trouble::Failing(brief(error))),
            };
            troubles.remove(name);
            if let Some(trouble) = trouble.filter(|_| troubles.len() < MAX_TROUBLES) {
                troubles.insert(name.to_owned(), (trouble, env.deadline(TROUBLE_TIME)));
            }
        }
        outage.map_or(Ok(due.len()), Err)
    }

    /// After an error, the schedule is due again when its lease ends.
    async fn turn(&self, item: &Item) -> Result<Option<Trouble>> {
        let (shared, mut record) = (&*self.shared, Record::decode(Some(item))?);
        let was_due = record.next.is_some_and(|next| next <= shared.env.timestamp());
        let (trouble, pause) = match checked(item, &record) {
            Ok(schedule) => {
                let mut entry = Entry::new(schedule);
                entry.turn(shared, &mut record, true).await?;
                let is_waiting = record.version == item.version && was_due;
                (entry.trouble, is_waiting.then_some(OVERLAP_PAUSE))
            }
            Err(reason) => {
                record.failure = Some(reason.clone());
                (Some(Trouble::Failing(reason)), None)
            }
        };
        let pause =
            if matches!(trouble, Some(Trouble::Failing(_))) { Some(FAILURE_PAUSE) } else { pause };
        if pause.is_some() || record.version == item.version {
            let mut put = record.put(&item.key);
            put.due =
                put.due.map(|due| due.max(shared.env.timestamp_after(pause.unwrap_or_default())));
            shared.clients.store.commit(Changes::new().item(put)).await?;
        }
        Ok(trouble)
    }

    /// Returns whether there are any.
    fn publish(&self, troubles: &mut BTreeMap<String, (Trouble, Instant)>) -> bool {
        troubles.retain(|_, (_, until)| *until > self.shared.env.now());
        let current: Vec<_> =
            troubles.iter().map(|(name, (it, _))| (name.clone(), it.clone())).collect();
        if *self.troubles.borrow() != current {
            self.troubles.send_replace(current);
        }
        !troubles.is_empty()
    }

    /// Finds the schedules that a clock which was ahead has made due too late.
    async fn follow_clock(&self) -> Infallible {
        let reporter = Reporter::new(&self.shared.clients.store, "schedules not set back");
        // Without a server, the clock may have been wrong while no instance ran.
        let mut is_urgent = self.shared.clients.store.clock().is_some();
        if is_urgent {
            self.set_back.notified().await;
        }
        loop {
            while reporter.check(self.make_due(is_urgent).await).is_none() {
                sleep(FAILURE_PAUSE).await;
            }
            self.set_back.notified().await;
            is_urgent = true;
        }
    }

    /// Reads many slowly while nothing shows that the clock was wrong, so that a start does not read all schedules.
    async fn make_due(&self, mut is_urgent: bool) -> Result<()> {
        let Shared { clients, tenant, env, .. } = &*self.shared;
        let mut query = ItemQuery::new(RUN_TIME_SCHEDULE, BATCH).with_prefix(tenant.item_key(""));
        let mut read = 0;
        loop {
            let (page, mut changes) = (clients.store.items(&query).await?, Changes::new());
            for item in &page {
                let Ok(record) = Record::decode(Some(item)) else { continue };
                if checked(item, &record)
                    .is_ok_and(|it| record.is_ahead(&it.timing, env.timestamp()))
                {
                    changes = changes.item(record.put(&item.key).due_at(DateTime::UNIX_EPOCH));
                }
            }
            if !changes.is_empty() {
                is_urgent = true;
                match clients.store.commit(changes).await {
                    Err(error) if error.kind() == ErrorKind::Conflict => continue,
                    committed => committed?,
                }
            }
            let Some(last) = page.get(BATCH - 1) else { return Ok(()) };
            query.after.clone_from(&last.key);
            read += page.len() as u64;
            if !is_urgent
                && read >= MANY
                && timeout(SLOW_PAUSE, self.set_back.notified()).await.is_ok()
            {
                is_urgent = true;
                query.after.clear();
            }
        }
    }
}

fn checked(item: &Item, record: &Record) -> Result<Checked, String> {
    let stored = record.stored.as_ref().ok_or("its record has no task")?;
    Schedule::check_stored(Tenant::split_item_key(&item.key).1, stored)
}
