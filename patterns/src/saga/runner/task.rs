use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use postrider_core::{ErrorKind, Escaped, Result};
use tokio::time::sleep;

use super::{
    active_saga::ActiveSaga,
    effects::Effects,
    info::SagaInfo,
    instance::Instance,
    slots::{Slot, Update},
    storage::{UNFINISHED, journal_name, read_journal},
};
use crate::{
    io::Backoff,
    saga::Effect,
    store::{Changes, Expected, Item, ItemChange},
};

/// The delays between attempts to use the store.
const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_secs(5);

/// A saga that only waits leaves the memory after this time, unless it continues soon after.
const MAX_IDLE: Duration = Duration::from_secs(5);

/// The delay until an instance tries again to read a saga that was stored by a newer release.
const UNREADABLE_RETRY: Duration = Duration::from_secs(60);

/// Why a task ends before its saga is at rest.
enum Interruption {
    /// Another instance executes the saga, or this one is stopping.
    Released,
    /// The saga has changed in the store, and must be loaded again.
    Changed,
}

/// Executes a saga until it is at rest or belongs to another instance. Without `saga`, loads it first.
pub(super) async fn run(instance: Arc<Instance>, mut slot: Slot, mut saga: Option<ActiveSaga>) {
    loop {
        let saga = match saga.take() {
            Some(saga) => saga,
            None => match instance.load(&slot.saga_id).await {
                Some(saga) => saga,
                None => return,
            },
        };
        let effects = Effects::default();
        let task = Task { instance: &instance, slot: &mut slot, saga, effects };
        match task.run().await {
            Err(Interruption::Changed) => {}
            Ok(()) | Err(Interruption::Released) => return,
        }
    }
}

impl Instance {
    /// Returns `None` if the saga does not belong to this instance.
    async fn load(&self, saga_id: &str) -> Option<ActiveSaga> {
        let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);
        loop {
            match self.try_load(saga_id).await {
                Ok(saga) => return saga,
                Err(error) => tracing::warn!(
                    saga = saga_id, error = %Escaped(&error),
                    "saga not loaded; retrying"
                ),
            }
            backoff.wait().await;
        }
    }

    async fn try_load(&self, saga_id: &str) -> Result<Option<ActiveSaga>> {
        let Some(item) = self.find_own_item(saga_id).await? else { return Ok(None) };
        let error = match self.read(&item).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => error,
            saga => return saga.map(Some),
        };
        tracing::error!(
            saga = saga_id, error = %Escaped(&error),
            "saga not loaded; another instance can claim it"
        );
        let change = ItemChange::put(UNFINISHED, item.key, item.data)
            .expect(Expected::Version(item.version))
            .due_at(self.env.timestamp_after(UNREADABLE_RETRY));
        self.store.commit(Changes::new().item(change)).await?;
        Ok(None)
    }

    async fn find_own_item(&self, saga_id: &str) -> Result<Option<Item>> {
        let item = self.store.item(UNFINISHED, saga_id).await?;
        Ok(item.filter(|item| item.owner == Some(self.owner)))
    }

    async fn read(&self, item: &Item) -> Result<ActiveSaga> {
        let info = SagaInfo::from_item(item)?;
        let journal = read_journal(&*self.store, &item.key).await?;
        let function = self.functions.get(&info.name);
        Ok(ActiveSaga::resume(info, item.version, function, &journal, self.env.timestamp()))
    }
}

struct Task<'a> {
    instance: &'a Instance,
    slot: &'a mut Slot,
    saga: ActiveSaga,
    effects: Effects,
}

impl Task<'_> {
    async fn run(mut self) -> Result<(), Interruption> {
        loop {
            self.saga.advance(self.instance.env.timestamp());
            if self.saga.has_changes() {
                self.commit().await?;
                if self.saga.is_at_rest() {
                    return Ok(());
                }
                continue;
            }
            let effects = self.saga.effects();
            let is_stopping = self.instance.stop.is_cancelled();
            if !is_stopping {
                self.effects.update(&mut self.saga, &effects, &self.instance.steps);
            } else if !self.effects.has_running_closure() {
                return Err(Interruption::Released);
            }
            self.wait(&effects, is_stopping).await?;
        }
    }

    /// Waits until something has happened, and passes it to the saga.
    async fn wait(&mut self, effects: &[Effect], is_stopping: bool) -> Result<(), Interruption> {
        let env = &self.instance.env;
        let woken = self.saga.execution().woken();
        let continues_at = self.saga.sleeps_until(effects);
        let now = env.timestamp();
        let is_idle = continues_at.is_some_and(|time| time > now + 2 * MAX_IDLE);
        tokio::select! {
            Some(done) = self.effects.next() => {
                let now = env.timestamp();
                self.saga.finish(done, now);
                // Results that have arrived together are stored together.
                while let Some(Some(done)) = self.effects.next().now_or_never() {
                    self.saga.finish(done, now);
                }
            }
            Ok(()) = self.slot.updates.changed() => {
                let update = self.slot.updates.borrow_and_update().clone();
                return self.update(update).await;
            }
            () = woken => {}
            () = sleep(MAX_IDLE), if is_idle => {
                let now = env.timestamp();
                self.saga.release(continues_at.unwrap_or(now), now);
            }
            () = self.instance.stop.cancelled(), if !is_stopping => {}
        }
        Ok(())
    }

    async fn update(&mut self, update: Update) -> Result<(), Interruption> {
        match update {
            Update::None => Ok(()),
            Update::Item(item) => self.receive(&item),
            // It may be missing because it was just stored.
            Update::Missing => self.refresh().await.unwrap_or(Ok(())),
        }
    }

    async fn commit(&mut self) -> Result<(), Interruption> {
        let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);
        while self.saga.has_changes() {
            let Err(mut error) = self.instance.commit(&mut self.saga).await else { return Ok(()) };
            if error.kind() == ErrorKind::Invalid {
                self.saga.reject_changes(&error, self.instance.env.timestamp());
            }
            if error.kind() == ErrorKind::Conflict {
                match self.refresh().await {
                    Ok(refreshed) => refreshed?,
                    Err(unavailable) => error = unavailable,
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
        let (journal, next) = (journal_name(&item.key), self.saga.stored_entries() + 1);
        let has_next = !self.instance.store.journal(&journal, next, 1).await?.is_empty();
        Ok(if has_next { Err(Interruption::Changed) } else { self.receive(&item) })
    }

    fn receive(&mut self, item: &Item) -> Result<(), Interruption> {
        let now = self.instance.env.timestamp();
        let info = SagaInfo::from_item(item).map_err(|_unreadable| Interruption::Changed)?;
        if self.saga.update(info, item.version, now) { Ok(()) } else { Err(Interruption::Changed) }
    }
}
