use std::{sync::Arc, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::FutureExt;
use postrider_core::{ErrorKind, Escaped, Result};
use serde_json::Value;
use tokio::{
    sync::SemaphorePermit,
    time::{sleep, timeout},
};
use tracing::Instrument;

use super::{
    effects::Effects,
    family::Family,
    instance::Instance,
    intake::TakenIn,
    load::RETRIES,
    slots::{Slot, Update},
};
use crate::{
    error::{ErrorClass, class_of},
    saga::{
        engine::{CaughtUp, Engine, OtherWait, other_waits::has_timer},
        format::{SagaInfo, SagaStatus, Trace, storage::read_journal, trace},
        inbox::InboxDelivery,
    },
    store::Item,
};

/// A saga that was kept although it only waits leaves the memory after this time, unless it continues soon after.
const MAX_IDLE: Duration = Duration::from_secs(5);

/// The time that steps wait for the store to record a failed attempt.
const MAX_REPORT_TIME: Duration = Duration::from_secs(1);

/// The pause after the store has failed to show what waits for a saga.
const CATCH_UP_PAUSE: TimeDelta = TimeDelta::seconds(1);

/// Why a task ends before its saga is at rest.
enum Interruption {
    /// Another instance executes the saga, or this one is stopping.
    Released,
    /// The saga has changed in the store, and must be loaded again.
    Changed,
}

/// Executes a saga until it is at rest or belongs to another instance. Without `saga`, loads it first.
pub(super) async fn run(
    instance: Arc<Instance>,
    mut slot: Slot,
    saga: Option<(Engine, Family)>,
    mut trace: Option<Trace>,
) {
    let (mut saga, family) = saga.unzip();
    let mut family = family.unwrap_or_default();
    loop {
        let loaded = match saga.take() {
            Some(saga) => Some(saga),
            None => instance.load(&slot.saga_id).await,
        };
        let mut released = None;
        if let Some(saga) = loaded {
            let effects = Effects::default();
            let span = trace::span(&*instance.store, saga.info(), trace.take()).await;
            let mut task = Task {
                instance: &instance,
                slot: &mut slot,
                saga,
                family: &mut family,
                effects,
                sample: None,
                next_look: DateTime::UNIX_EPOCH,
            };
            match task.run().instrument(span).await {
                Err(Interruption::Changed) => continue,
                Ok(status) if status.is_final() => return,
                Ok(_) => released = Some(task.saga),
                Err(Interruption::Released) => {}
            }
        }
        match (slot.free(instance.owner), released) {
            (Some(claimed_again), _) => slot = claimed_again,
            (None, Some(saga)) => return instance.await_child(saga, family),
            (None, None) => return,
        }
    }
}

async fn begin_next_run(instance: &Instance, ended: &SagaInfo, input: &Value) -> Interruption {
    let mut backoff = RETRIES;
    while !instance.stop.is_cancelled() {
        let Err(error) = instance.begin_next_run(ended, input).await else {
            return Interruption::Changed;
        };
        tracing::warn!(saga = ended.id, error = %Escaped(&error), "next run of a saga not stored; retrying");
        backoff.wait().await;
    }
    Interruption::Released
}

struct Task<'a> {
    instance: &'a Arc<Instance>,
    slot: &'a mut Slot,
    saga: Engine,
    family: &'a mut Family,
    effects: Effects,
    sample: Option<SemaphorePermit<'a>>,
    /// The earliest time for the next attempt to catch up.
    next_look: DateTime<Utc>,
}

impl Task<'_> {
    /// Returns the status in which the saga is at rest.
    async fn run(&mut self) -> Result<SagaStatus, Interruption> {
        let ended = self.advance().await;
        if ended.is_err() {
            self.family.leave_child();
        }
        if matches!(ended, Err(Interruption::Changed)) {
            // The saga is loaded again, and may then undo their steps at once.
            Box::pin(self.effects.end_closures()).await;
        }
        ended
    }

    async fn advance(&mut self) -> Result<SagaStatus, Interruption> {
        loop {
            let now = self.instance.env.timestamp();
            let is_paused = self.saga.info().is_paused();
            self.effects.set_paused(is_paused);
            let has_failed = self.effects.report_failures(&mut self.saga, now);
            let is_waiting = self.saga.advance(now, |entry| self.instance.steps.check_entry(entry))
                && self.saga.next_input().is_none();
            let (effects, undecided) = (self.saga.effects(), self.saga.undecided(now));
            let stalled = self.saga.check_stalled_waits(now);
            let next_look = undecided.map(|_| self.next_look.max(now));
            let alarm = next_look
                .into_iter()
                .chain(stalled.next_check)
                .chain(self.saga.next_held_attempt())
                .min();
            let continues_at =
                self.effects.idle_until(&self.saga, &effects).filter(|_| is_waiting && !is_paused);
            let continues_at = continues_at.map(|time| alarm.map_or(time, |alarm| alarm.min(time)));
            if let Some(time) = continues_at
                && !self.saga.is_at_rest()
                && !self.instance.keeps(&self.saga, time, now)
            {
                self.release_waiting(time, now).await;
            }
            if is_paused && !self.saga.is_at_rest() && !self.effects.has_attempts(&self.saga) {
                self.saga.release(DateTime::<Utc>::MAX_UTC, now);
            }
            if self.saga.has_changes() {
                if self.saga.custody().needs_reload() {
                    // After a repair, any instance can run their undos.
                    Box::pin(self.effects.end_closures()).await;
                }
                self.commit().await?;
                if self.saga.is_at_rest() {
                    return Ok(self.saga.info().status);
                }
                continue;
            }
            if let Some(input) =
                self.saga.next_input().filter(|_| !is_paused && !self.effects.has_running_closure())
            {
                return Err(Box::pin(begin_next_run(self.instance, self.saga.info(), input)).await);
            }
            if has_failed || stalled.are_new {
                self.store_failures().await;
            }
            if let Some(time) = undecided.filter(|_| self.next_look <= now) {
                Box::pin(self.catch_up(time)).await?;
                continue;
            }
            let is_stopping = self.instance.stop.is_cancelled();
            if is_stopping && !self.effects.has_running_closure() {
                return Err(Interruption::Released);
            } else if !is_stopping && !is_paused {
                self.effects.update(&mut self.saga, &effects, &self.instance.steps);
            }
            self.wait(continues_at, alarm, is_stopping).await?;
        }
    }

    /// Waits until something has happened, and passes it to the saga.
    async fn wait(
        &mut self,
        continues_at: Option<DateTime<Utc>>,
        alarm: Option<DateTime<Utc>>,
        is_stopping: bool,
    ) -> Result<(), Interruption> {
        let env = &self.instance.env;
        let woken = self.saga.execution().woken();
        let backoff = self.effects.next_backoff();
        let now = env.timestamp();
        let waits_for_others = continues_at.is_some()
            && (self.saga.progress().has_awaited_steps() || self.saga.is_watched());
        let _loan = waits_for_others.then(|| self.instance.slots.lend());
        let is_idle = continues_at.is_some_and(|time| time > now + 2 * MAX_IDLE);
        tokio::select! {
            biased;
            Ok(()) = self.slot.updates.changed() => {
                let update = self.slot.updates.borrow_and_update().clone();
                return self.update(update).await;
            }
            Some(done) = self.effects.next() => {
                let now = env.timestamp();
                self.saga.finish(done, now);
                // Results that have arrived together are stored together.
                while let Some(Some(done)) = self.effects.next().now_or_never() {
                    self.saga.finish(done, now);
                }
            }
            last = self.family.end_of_child() => {
                self.family.carry(last, &mut self.saga, env.timestamp());
            }
            () = woken => {}
            () = backoff => {}
            () = async { sleep(alarm.and_then(|it| (it - now).to_std().ok()).unwrap_or_default()).await }, if alarm.is_some() => {}
            () = sleep(MAX_IDLE), if is_idle => {
                let now = env.timestamp();
                self.release_waiting(continues_at.unwrap_or(now), now).await;
            }
            () = self.instance.stop.cancelled(), if !is_stopping => {}
        }
        Ok(())
    }

    /// Takes in the inputs from before `time`, or sets when to try that again.
    async fn catch_up(&mut self, time: DateTime<Utc>) -> Result<(), Interruption> {
        let pause = match self.try_catch_up(time).await {
            Ok(pause) => pause?,
            Err(error) => {
                tracing::warn!(saga = self.slot.saga_id, error = %Escaped(&error), "inputs of a saga not read; retrying");
                CATCH_UP_PAUSE
            }
        };
        self.next_look = self.instance.env.timestamp() + pause;
        Ok(())
    }

    async fn try_catch_up(
        &mut self,
        time: DateTime<Utc>,
    ) -> Result<Result<TimeDelta, Interruption>> {
        let (awaited, run_id) = (self.saga.awaited(), self.saga.info().run_id());
        let mut until = self.instance.env.timestamp().max(time);
        if !awaited.topics.is_empty() {
            match self.instance.taken_in(time).await? {
                TakenIn::Until(known) => until = until.min(known).max(time),
                TakenIn::NotYet(pause) => return Ok(Ok(pause)),
            }
        }
        let delivery = InboxDelivery::new(self.instance.client());
        let has_more_signals = delivery.collect(&self.slot.saga_id, run_id, awaited).await?;
        // Another instance may have delivered some of them.
        let Some(item) = self.instance.find_own_item(&self.slot.saga_id).await? else {
            return Ok(Err(Interruption::Released));
        };
        self.saga.set_caught_up(CaughtUp { until, has_more_signals });
        Ok(self.receive_if_current(&item).await?.map(|()| TimeDelta::zero()))
    }

    /// Releases a saga that only waits, unless something other than a step may wake it.
    async fn release_waiting(&mut self, until: DateTime<Utc>, now: DateTime<Utc>) {
        let has_other_wait = match self.saga.other_wait(now) {
            Some(OtherWait::Absent) => false,
            Some(OtherWait::Present) => true,
            Some(OtherWait::Hidden) if self.is_sampled() => true,
            Some(OtherWait::Hidden) => match Box::pin(self.has_timer()).await {
                Ok(has_timer) => has_timer,
                // The next wait tries again.
                Err(_unavailable) => return,
            },
            None => return,
        };
        if has_other_wait { self.saga.watch() } else { self.saga.release(until, now) }
    }

    fn is_sampled(&mut self) -> bool {
        let samples = &self.instance.samples;
        self.sample = self.sample.take().or_else(|| samples.reserve(&self.saga.info().name));
        self.sample.is_some()
    }

    #[expect(clippy::needless_pass_by_ref_mut, reason = "the saga is not `Sync`")]
    async fn has_timer(&mut self) -> Result<bool> {
        let Instance { store, functions, .. } = &**self.instance;
        let Some(function) = functions.get(&self.saga.info().name) else { return Ok(false) };

        let mut journal = Vec::new();
        if self.saga.stored_entries() > 0 {
            let name = self.saga.info().journal();
            journal = read_journal(&**store, &self.slot.saga_id, &name).await?;
        }
        journal.extend_from_slice(self.saga.new_entries());
        Ok(has_timer(function, &self.slot.saga_id, &journal))
    }

    async fn update(&mut self, update: Update) -> Result<(), Interruption> {
        match update {
            Update::None => Ok(()),
            // No second notification would follow, so the saga is loaded again after an error.
            Update::Item(item) => {
                self.receive_if_current(&item).await.unwrap_or(Err(Interruption::Changed))
            }
            // It may be missing because it was just stored.
            Update::Missing => self.refresh().await.unwrap_or(Ok(())),
        }
    }

    /// Tries once, because steps must not wait for a report about them. The next commit includes what is missing.
    async fn store_failures(&mut self) {
        let stored =
            timeout(MAX_REPORT_TIME, self.instance.commit(&mut self.saga, self.family)).await;
        if !matches!(stored, Ok(Ok(()))) {
            tracing::debug!(saga = self.slot.saga_id, "failed attempts not stored yet");
        }
    }

    async fn commit(&mut self) -> Result<(), Interruption> {
        let mut backoff = RETRIES;
        while self.saga.has_changes() {
            let is_carrying = self.family.is_carrying();
            let Err(mut error) = self.instance.commit(&mut self.saga, self.family).await else {
                return Ok(());
            };
            if is_carrying {
                return Err(Interruption::Changed);
            }
            if class_of(&error) == ErrorClass::Invalid {
                self.saga.reject_changes(&error, self.instance.env.timestamp());
            }
            if error.kind() == ErrorKind::Conflict {
                let version = self.saga.stored_version();
                match self.refresh().await {
                    Ok(refreshed) => refreshed?,
                    Err(unavailable) => error = unavailable,
                }
                // A sender was faster. A pause would only let it fill the inbox.
                if self.saga.stored_version() > version {
                    continue;
                }
            }
            if error.kind() != ErrorKind::Conflict {
                tracing::warn!(
                    saga = self.slot.saga_id, error = %Escaped(&error),
                    "saga not stored; retrying"
                );
            }
            backoff.wait().await;
        }
        Ok(())
    }

    /// Compares the saga with the store.
    async fn refresh(&mut self) -> Result<Result<(), Interruption>> {
        let Some(item) = self.instance.find_own_item(&self.slot.saga_id).await? else {
            return Ok(Err(Interruption::Released));
        };
        self.receive_after_journal(&item).await
    }

    /// After several changes, another instance may have continued the saga. This copy would drop the results of its new steps.
    async fn receive_if_current(&mut self, item: &Item) -> Result<Result<(), Interruption>> {
        match self.saga.stored_version().is_some_and(|version| item.version > version + 1) {
            true => Box::pin(self.receive_after_journal(item)).await,
            false => Ok(self.receive(item)),
        }
    }

    /// Receives the item, unless the journal has entries that this copy lacks.
    async fn receive_after_journal(&mut self, item: &Item) -> Result<Result<(), Interruption>> {
        let (journal, next) = (self.saga.info().journal(), self.saga.stored_entries() + 1);
        let has_next = !self.instance.store.journal(&journal, next, 1).await?.is_empty();
        Ok(if has_next { Err(Interruption::Changed) } else { self.receive(item) })
    }

    fn receive(&mut self, item: &Item) -> Result<(), Interruption> {
        let now = self.instance.env.timestamp();
        let info = SagaInfo::from_item(item).map_err(|_unreadable| Interruption::Changed)?;
        if self.saga.update(info, item.version, now) { Ok(()) } else { Err(Interruption::Changed) }
    }
}
