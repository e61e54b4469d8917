//! Carries out the [needs](Need) of one saga.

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
    effects::RunningEffects,
    family::Family,
    instance::Instance,
    intake::TakenIn,
    slots::{Slot, Update},
};
use crate::{
    saga::{
        engine::{
            Awaited, CaughtUp, Engine, MAX_IDLE, Need, Run, STORE_RETRIES, Surroundings, Trigger,
            has_timer,
        },
        format::{SagaInfo, read_journal, trace},
        inbox::InboxDelivery,
    },
    store::Item,
};

/// The time that steps wait for the store to record a failed attempt.
const MAX_REPORT_TIME: Duration = Duration::from_secs(1);

/// The pause after the store has failed to show what waits for a saga.
const CATCH_UP_PAUSE: TimeDelta = TimeDelta::seconds(1);

/// Executes a saga until it is at rest or belongs to another instance. Without `saga`, loads it first.
pub(super) async fn run(instance: Arc<Instance>, mut slot: Slot, saga: Option<(Engine, Family)>) {
    let (mut saga, family) = saga.unzip();
    let mut family = family.unwrap_or_default();
    let mut unstored = None;
    loop {
        let loaded = match saga.take() {
            Some(saga) => Some(saga),
            None => instance.load(&slot.saga_id).await,
        };
        let mut released = None;
        if let Some(saga) = loaded {
            let span = trace::span(saga.info());
            let mut task = Task {
                instance: &instance,
                slot: &mut slot,
                saga,
                family: &mut family,
                effects: RunningEffects::default(),
                sample: None,
            };
            if let Some(results) = unstored.take() {
                task.handle(Trigger::Reloaded(results));
            }
            match task.run().instrument(span).await {
                Need::Reload(closures) => {
                    unstored = Some(task.saga.unstored_results());
                    task.family.leave_child();
                    Box::pin(task.effects.end(closures)).await;
                    continue;
                }
                Need::Rest if task.saga.info().status.is_final() => return,
                Need::Rest => released = Some(task.saga),
                _ => task.family.leave_child(),
            }
        }
        match (slot.free(instance.owner), released) {
            (Some(claimed_again), _) => slot = claimed_again,
            (None, Some(saga)) => return instance.await_child(saga, family),
            (None, None) => return,
        }
    }
}

struct Task<'a> {
    instance: &'a Arc<Instance>,
    slot: &'a mut Slot,
    saga: Engine,
    family: &'a mut Family,
    effects: RunningEffects,
    sample: Option<SemaphorePermit<'a>>,
}

impl Task<'_> {
    /// Returns the last need, which ends the use of this copy.
    async fn run(&mut self) -> Need {
        loop {
            // Rare futures are boxed, because this one is allocated for each saga.
            match self.next() {
                Need::Commit { after } => self.commit(after).await,
                Need::ReadState => {
                    if let Err(error) = self.read_state().await {
                        self.warn_not_stored(&error);
                    }
                }
                Need::ReportFailures => self.report_failures().await,
                Need::EndClosures(closures) => Box::pin(self.effects.end(closures)).await,
                Need::SearchOtherWait => {
                    let is_found = Box::pin(self.has_other_wait()).await.ok();
                    self.handle(Trigger::OtherWaitSearched(is_found));
                }
                Need::CatchUp(until, awaited) => {
                    if let Err(error) = Box::pin(self.catch_up(until, awaited)).await {
                        tracing::warn!(saga = self.slot.saga_id, error = %Escaped(&error), "inputs of a saga not read; retrying");
                        self.handle(Trigger::NotCaughtUp(CATCH_UP_PAUSE));
                    }
                }
                Need::Run(run) => self.run_effects(run).await,
                Need::BeginNextRun(input) => Box::pin(self.begin_next_run(input)).await,
                last @ (Need::Reload(_) | Need::Leave | Need::Rest) => return last,
            }
        }
    }

    fn next(&mut self) -> Need {
        let now = self.instance.env.timestamp();
        for (effect, error) in self.effects.take_failures() {
            self.saga.handle(Trigger::AttemptFailed(effect, error), now);
        }
        self.saga.next(&Surroundings {
            now,
            room: self.instance.room(),
            is_stopping: self.instance.stop.is_cancelled(),
            waits: &self.effects.retries.borrow().waits,
            check: &|entry| self.instance.steps.check_entry(entry),
        })
    }

    fn handle(&mut self, trigger: Trigger<'_>) {
        self.saga.handle(trigger, self.instance.env.timestamp());
    }

    /// Waits until something has happened, and passes it to the saga.
    async fn run_effects(&mut self, mut run: Run) {
        let Instance { env, steps, slots, stop, .. } = &**self.instance;
        self.effects.update(&mut run, self.saga.info(), steps);
        let woken = self.saga.woken();
        let backoff = self.effects.next_backoff();
        let alarm = run.alarm.map(|time| (time - env.timestamp()).to_std().unwrap_or_default());
        let _loan = run.lends_place.then(|| slots.lend());
        tokio::select! {
            biased;
            Ok(()) = self.slot.updates.changed() => {
                let update = self.slot.updates.borrow_and_update().clone();
                self.update(update).await;
            }
            Some(done) = self.effects.next() => {
                let now = env.timestamp();
                self.saga.handle(Trigger::EffectEnded(done), now);
                // Results that have arrived together are stored together.
                while let Some(Some(done)) = self.effects.next().now_or_never() {
                    self.saga.handle(Trigger::EffectEnded(done), now);
                }
            }
            last = self.family.end_of_child() => {
                self.family.carry(last, &mut self.saga, env.timestamp());
            }
            () = woken => {}
            () = backoff => {}
            () = async { sleep(alarm.unwrap_or_default()).await }, if alarm.is_some() => {}
            () = sleep(MAX_IDLE), if run.idle_until.is_some() => {
                self.handle(Trigger::Idle(run.idle_until.unwrap_or_default()));
            }
            () = stop.cancelled(), if run.heeds_stop => {}
        }
    }

    async fn commit(&mut self, after: Option<Duration>) {
        if let Some(delay) = after {
            sleep(delay).await;
        }
        if let Err(error) = self.instance.commit(&mut self.saga, self.family).await {
            // After that failure, the child commits its end and reports the errors.
            if !self.saga.carries_child() {
                self.warn_not_stored(&error);
            }
            self.handle(Trigger::NotStored(&error));
        }
    }

    fn warn_not_stored(&self, error: &postrider_core::Error) {
        if error.kind() != ErrorKind::Conflict {
            tracing::warn!(saga = self.slot.saga_id, error = %Escaped(error), "saga not stored; retrying");
        }
    }

    /// Steps wait for it only briefly. The next commit includes the missing part.
    async fn report_failures(&mut self) {
        let stored =
            timeout(MAX_REPORT_TIME, self.instance.commit(&mut self.saga, self.family)).await;
        if !matches!(stored, Ok(Ok(()))) {
            tracing::debug!(saga = self.slot.saga_id, "failed attempts not stored yet");
        }
    }

    async fn begin_next_run(&mut self, input: Value) {
        let mut backoff = STORE_RETRIES;
        while !self.instance.stop.is_cancelled() {
            let Err(error) = self.instance.begin_next_run(self.saga.info(), &input).await else {
                return self.handle(Trigger::Outdated);
            };
            tracing::warn!(saga = self.slot.saga_id, error = %Escaped(&error), "next run of a saga not stored; retrying");
            backoff.wait().await;
        }
        self.handle(Trigger::Lost);
    }

    async fn catch_up(&mut self, time: DateTime<Utc>, awaited: Awaited) -> Result<()> {
        let mut until = self.instance.env.timestamp().max(time);
        if !awaited.topics.is_empty() {
            match self.instance.taken_in(time).await? {
                TakenIn::Until(known) => until = until.min(known).max(time),
                TakenIn::NotYet(pause) => {
                    self.handle(Trigger::NotCaughtUp(pause));
                    return Ok(());
                }
            }
        }
        let delivery = InboxDelivery::new(self.instance.client());
        let run_id = self.saga.info().run_id();
        let has_more_signals = delivery.collect(&self.slot.saga_id, run_id, &awaited).await?;
        let mut missed = delivery.first_missed(run_id, &awaited.topics).await?;
        // It does not decide this race, but each later one must ask again.
        if let Some((_, event)) = missed.take_if(|(_, event)| event.arrived.published_at >= time) {
            until = until.min(event.arrived.published_at);
        }
        // Another instance may have delivered some of them.
        let Some(item) = self.own_item().await? else { return Ok(()) };
        self.handle(Trigger::CaughtUp(CaughtUp { until, has_more_signals }));
        let received = self.receive_if_current(&item).await;
        if let Some((step, event)) = missed {
            self.handle(Trigger::EventMissed(step, event.problem()));
        }
        received
    }

    /// A hidden wait for a channel shows only when it wakes the function. So a few sagas of each function count as having one.
    async fn has_other_wait(&mut self) -> Result<bool> {
        let Instance { store, functions, samples, .. } = &**self.instance;
        self.sample = self.sample.take().or_else(|| samples.reserve(&self.saga.info().name));
        if self.sample.is_some() {
            return Ok(true);
        }
        let Some(function) = functions.get(&self.saga.info().name) else { return Ok(false) };
        let mut journal = Vec::new();
        if self.saga.stored_entries() > 0 {
            let name = self.saga.info().journal();
            journal = read_journal(&**store, &self.slot.saga_id, &name).await?;
        }
        journal.extend_from_slice(self.saga.new_entries());
        Ok(has_timer(function, &self.slot.saga_id, &journal))
    }

    async fn update(&mut self, update: Update) {
        match update {
            Update::None => {}
            Update::Item(item) => {
                // This version is not announced again, so its inputs would be lost to this copy.
                if self.receive_if_current(&item).await.is_err() {
                    self.handle(Trigger::Outdated);
                }
            }
            // It may be missing because it was just stored. After an error, the next notification tries again.
            Update::Missing => drop(self.read_state().await),
        }
    }

    /// Returns `None` if the saga no longer belongs to this instance, and passes that on.
    async fn own_item(&mut self) -> Result<Option<Item>> {
        let item = self.instance.find_own_item(&self.slot.saga_id).await?;
        if item.is_none() {
            self.handle(Trigger::Lost);
        }
        Ok(item)
    }

    async fn read_state(&mut self) -> Result<()> {
        let Some(item) = self.own_item().await? else { return Ok(()) };
        self.receive_after_journal(&item).await
    }

    /// After several changes, another instance may have continued the saga. This copy would drop the results of its new steps.
    async fn receive_if_current(&mut self, item: &Item) -> Result<()> {
        if self.saga.stored_version().is_some_and(|version| item.version > version + 1) {
            return Box::pin(self.receive_after_journal(item)).await;
        }
        self.handle(state_of(item));
        Ok(())
    }

    /// Receives the item, unless the journal has entries that this copy lacks.
    async fn receive_after_journal(&mut self, item: &Item) -> Result<()> {
        let journal = self.saga.info().journal();
        let later =
            self.instance.store.journal(&journal, self.saga.stored_entries() + 1, 1).await?;
        self.handle(if later.is_empty() { state_of(item) } else { Trigger::Outdated });
        Ok(())
    }
}

fn state_of(item: &Item) -> Trigger<'static> {
    SagaInfo::from_item(item)
        .map_or(Trigger::Outdated, |info| Trigger::StateRead(Box::new(info), item.version))
}
