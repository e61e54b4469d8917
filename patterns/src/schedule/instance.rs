//! The loop of a scheduler: it records its presence, reads the schedules, and gives each a turn.

use std::{sync::Arc, time::Duration};

use chrono::DateTime;
use futures_util::future::join_all;
use postrider_core::{ErrorKind, Escaped, Result};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    entry::{Entry, Shared, Trouble, Troubles},
    presence::{Presence, delete_stopped},
    record::Record,
    slot::{Records, Slot},
};
use crate::{
    background::Backoff,
    consumer::PauseSwitch,
    store::{
        Changes, Item, ItemQuery, PRESENCE_INTERVAL, Reporter, Tenant, Topics, kinds::SCHEDULE,
        needs_polling,
    },
};

/// How often to look for the changes of operators and of other instances.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A store in memory ends with a process that crashes. Frequent writes would only slow down tests on virtual time.
const PRESENCE_INTERVAL_IN_MEMORY: Duration = Duration::from_secs(60 * 60);

/// A presence lasts for this number of intervals.
const PRESENCE_FACTOR: u32 = 3;

const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The pause after another process has changed a schedule first.
const CONFLICT_PAUSE: Duration = Duration::from_millis(1);

const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Instance {
    shared: Arc<Shared>,
    entries: Vec<Entry>,
    pause: PauseSwitch,
    troubles: watch::Sender<Vec<(String, Trouble)>>,
    /// `None` before the first one.
    next_presence: Option<Instant>,
}

impl Instance {
    pub(super) fn new(shared: &Arc<Shared>, entries: Vec<Entry>) -> Self {
        let (pause, troubles) = (PauseSwitch::current(), watch::Sender::default());
        Self { shared: Arc::clone(shared), entries, pause, troubles, next_presence: None }
    }

    pub(super) fn troubles(&self) -> Troubles {
        self.troubles.subscribe()
    }

    /// Stores the schedules, without running them.
    pub(super) async fn register(&mut self) -> Result<()> {
        self.pass(false).await.map(drop)
    }

    pub(super) async fn run(&mut self, stop: &CancellationToken) {
        let (store, pause) = (Arc::clone(&self.shared.clients.store), self.pause.clone());
        // A busy database has a wake-up for each message, so only a store that is not polled is followed.
        let (mut changes, is_polled) = (store.subscribe(Topics::WORK), needs_polling(&*store));
        let reporter = Reporter::new(&store, "schedules not available");
        let (board, mut backoff) = (reporter.board(), STORE_BACKOFF);
        while !stop.is_cancelled() {
            changes.take();
            let is_paused = pause.is_paused();
            // Before the pass, so that no change is missed.
            let seen = stop.run_until_cancelled(board.versions(SCHEDULE)).await.flatten();
            let passed = self.pass(!is_paused).await.inspect_err(|error| {
                self.shared.counters.last_failure.set(self.shared.env.timestamp(), error);
            });
            let wait = reporter.check(passed).inspect(|_| backoff = STORE_BACKOFF);
            let wait = wait.unwrap_or_else(|| backoff.next_delay());
            // A trouble can end without a change of the schedules.
            let seen = seen.filter(|_| self.entries.iter().all(|it| it.trouble.is_none()));
            let changed = async {
                sleep(POLL_INTERVAL).await;
                while seen.is_some() && board.versions(SCHEDULE).await == seen {
                    sleep(POLL_INTERVAL / 2).await;
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = sleep(wait) => {}
                () = changed, if is_polled => {}
                _woken = changes.next(), if !is_polled => {}
                () = pause.unpaused(), if is_paused => {}
            }
        }
    }

    /// Lets another definition take over at once.
    pub(super) async fn leave(&self) {
        // Nothing claims it, but a due item notifies the subscribers of the store.
        let left = Presence::default().put(&self.shared.presence_key).due_at(DateTime::UNIX_EPOCH);
        let commit = self.shared.clients.store.commit(Changes::new().item(left));
        if !matches!(timeout(LEAVE_TIMEOUT, commit).await, Ok(Ok(()))) {
            tracing::debug!("end of the scheduler not recorded; its presence expires");
        }
    }

    /// Returns the time until the next pass.
    async fn pass(&mut self, may_run: bool) -> Result<Duration> {
        let shared = Arc::clone(&self.shared);
        let query = ItemQuery::new(SCHEDULE, usize::MAX).with_prefix(shared.tenant.item_key(""));
        let items = shared.clients.store.items(&query).await?;
        self.choose_slots(&items).await?;
        // Before any change, so that no other instance takes a definition of this one for abandoned.
        let next_presence = self.record_presence().await?;
        let turns = self.entries.iter_mut().map(async |entry| {
            let key = entry.key(&shared);
            let found = items.binary_search_by(|item| item.key.cmp(&key));
            let mut record = Record::decode(found.ok().map(|index| &items[index]))?;
            entry.turn(&shared, &mut record, may_run).await
        });
        let (start, turns) = (shared.env.now(), join_all(turns).await);
        let (mut wake, mut outage) = (next_presence, None);
        for (entry, turn) in self.entries.iter_mut().zip(turns) {
            let wait = match turn {
                Ok(wait) => wait,
                Err(error) if error.kind() == ErrorKind::Conflict => CONFLICT_PAUSE,
                Err(error) => {
                    if error.is_retryable() {
                        outage = Some(error);
                    } else {
                        entry.report(Some(Trouble::Failing(error.to_string())));
                    }
                    POLL_INTERVAL
                }
            };
            // From the start, because one turn may have ended long before another.
            wake = start.checked_add(wait).map_or(wake, |at| at.min(wake));
        }
        self.publish_troubles();
        outage.map_or_else(|| Ok(wake.saturating_duration_since(self.shared.env.now())), Err)
    }

    /// Chooses again for each schedule whose record has another definition, which may be that of another service.
    async fn choose_slots(&mut self, items: &[Item]) -> Result<()> {
        let decode = |item| Record::decode(Some(item)).ok().filter(|it| it.definition.is_some());
        let records = items
            .iter()
            .filter_map(|item| Some((Tenant::split_item_key(&item.key).1, decode(item)?)));
        let (records, mut taken): (Records<'_>, _) = (records.collect(), None);
        for index in 0..self.entries.len() {
            let Entry { schedule, slot, is_settled, .. } = &self.entries[index];
            let stored = records.get(&*slot.name).and_then(|record| record.definition.as_ref());
            if *is_settled && stored == Some(&schedule.definition) {
                continue;
            }
            let names = self.entries.iter().map(|entry| entry.schedule.name.clone());
            let taken = taken.get_or_insert_with(|| names.collect());
            let chosen = Slot::choose(&self.shared, schedule, &records, taken).await?;
            if chosen.name != slot.name {
                self.next_presence = self.next_presence.map(|_| self.shared.env.now());
            }
            (self.entries[index].slot, self.entries[index].is_settled) = (chosen, false);
        }
        Ok(())
    }

    /// Returns when to do so again.
    async fn record_presence(&mut self) -> Result<Instant> {
        let Shared { clients, tenant, service, env, .. } = &*self.shared;
        if let Some(next) = self.next_presence.filter(|next| *next > env.now()) {
            return Ok(next);
        }
        let store = &*clients.store;
        let interval =
            if needs_polling(store) { PRESENCE_INTERVAL } else { PRESENCE_INTERVAL_IN_MEMORY };
        let schedules =
            self.entries.iter().map(|it| (it.slot.name.clone(), it.schedule.definition.clone()));
        let presence = Presence {
            until: env.timestamp_after(interval * PRESENCE_FACTOR),
            at: Some(env.timestamp()),
            service: service.clone(),
            schedules: schedules.collect(),
        };
        let next = env.deadline(interval);
        store.commit(Changes::new().item(presence.put(&self.shared.presence_key))).await?;
        if self.next_presence.replace(next).is_none()
            && let Err(error) = delete_stopped(store, tenant, env.timestamp()).await
        {
            tracing::debug!(error = %Escaped(&error), "stopped schedulers not deleted");
        }
        Ok(next)
    }

    fn publish_troubles(&self) {
        let troubles = self.entries.iter();
        let troubles =
            troubles.filter_map(|it| Some((it.listed_as().to_owned(), it.trouble.clone()?)));
        let troubles: Vec<_> = troubles.collect();
        if *self.troubles.borrow() != troubles {
            self.troubles.send_replace(troubles);
        }
    }
}
