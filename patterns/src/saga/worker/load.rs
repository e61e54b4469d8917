//! Restores a claimed saga, or leaves it to the instances that can run it.

use std::time::Duration;

use chrono::DateTime;
use postrider_core::{ErrorKind, Escaped, Result};

use super::instance::Instance;
use crate::{
    saga::{
        engine::{Engine, Resumed, STORE_RETRIES, Trigger},
        format::{
            FailureRecord, JournalEntry, Lack, SagaInfo, SagaStatus, UNFINISHED, function_lane,
            is_parked, lane_of_others, parked, patch_lane, read_attempts, read_journal,
        },
    },
    store::{Changes, Expected, Item, ItemChange, kinds::FAILING_SAGA},
};

/// The delay until an instance tries again to read a saga that was stored by a newer release.
const UNREADABLE_RETRY: Duration = Duration::from_secs(60);

impl Instance {
    /// Returns `None` if the saga does not belong to this instance.
    pub(super) async fn load(&self, saga_id: &str) -> Option<Engine> {
        let mut backoff = STORE_RETRIES;
        loop {
            match self.try_load(saga_id).await {
                Ok(saga) => return saga,
                // A command has arrived.
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => tracing::warn!(
                    saga = saga_id, error = %Escaped(&error),
                    "saga not loaded; retrying"
                ),
            }
            backoff.wait().await;
        }
    }

    async fn try_load(&self, saga_id: &str) -> Result<Option<Engine>> {
        let Some(item) = self.find_own_item(saga_id).await? else { return Ok(None) };
        let error = match self.read(&item).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => error,
            saga => return saga,
        };
        tracing::error!(
            saga = saga_id, error = %Escaped(&error),
            "saga not loaded; another instance can claim it"
        );
        let change = unchanged(&item).due_at(self.env.timestamp_after(UNREADABLE_RETRY));
        self.store.commit(Changes::new().item(change)).await?;
        Ok(None)
    }

    pub(super) async fn find_own_item(&self, saga_id: &str) -> Result<Option<Item>> {
        let item = self.store.item(UNFINISHED, saga_id).await?;
        Ok(item.filter(|item| item.owner == Some(self.owner)))
    }

    pub(super) fn resume(
        &self,
        info: &SagaInfo,
        version: u64,
        journal: &[JournalEntry],
    ) -> Resumed {
        let function = self.functions.get(&info.name);
        // A saga that has started this one knew only the JSON of its input.
        let input = info.start_input.as_ref().filter(|_| info.earlier_runs == 0);
        let tagged =
            function.zip(input).and_then(|(function, input)| function.tag_of(input)).map(|tag| {
                let mut info = info.clone();
                info.tag = Some(tag);
                info
            });
        Engine::resume(
            tagged.as_ref().unwrap_or(info),
            version,
            function,
            journal,
            self.options.hold_time,
            self.env.timestamp(),
        )
    }

    async fn read(&self, item: &Item) -> Result<Option<Engine>> {
        let info = SagaInfo::from_item(item)?;
        let (store, id) = (&*self.store, &item.key);
        let name = info.journal();
        let (found_in, journal) =
            tokio::try_join!(store.lane(UNFINISHED, id), read_journal(store, id, &name))?;
        let (name, was_stuck) = (info.name.clone(), info.status == SagaStatus::Stuck);
        let (function, now) = (self.functions.get(&name), self.env.timestamp());
        let (mut saga, unknown_patch) = self.resume(&info, item.version, &journal);
        // Otherwise its deadline would pass as if the event had not been published, or its call would fail and undo it.
        if function.is_some()
            && !saga.is_at_rest()
            && let Err(reason) = self.steps.check_running(saga.info(), saga.progress())
        {
            saga.handle(Trigger::CannotRun(&reason), now);
        }
        if saga.may_have_failures() {
            let (attempts, mark) =
                tokio::try_join!(read_attempts(store, saga.info()), store.item(FAILING_SAGA, id))?;
            let mark =
                mark.as_ref().and_then(FailureRecord::from_item).map(|record| record.attempts);
            saga.handle(Trigger::FailuresRead(attempts, mark), now);
        }
        let lack = match &unknown_patch {
            Some(patch) => {
                self.lanes.lack_patch(patch_lane(&name, patch));
                Some(Lack::Patch(patch))
            }
            None => function.is_none().then_some(Lack::Function),
        };
        if let Some(lack) = lack {
            let lane = lane_of_others(&self.lanes.tenant, &name, lack, &found_in);
            let is_reported = was_stuck && found_in == parked(&lane);
            if !is_reported && !self.is_abandoned(&lane).await? {
                let change = unchanged(item).in_lane(lane).due_at(DateTime::UNIX_EPOCH);
                store.commit(Changes::new().item(change)).await?;
                return Ok(None);
            }
            // Otherwise only undos remain, which need no function.
            if saga.custody().needs_reload() {
                saga.handle(Trigger::Parked(parked(&lane)), now);
                return Ok(Some(saga));
            }
        } else if !saga.custody().needs_reload() {
            self.learn_patches(&name, &journal);
        }
        if found_in != self.lanes.own(function_lane(&name)) {
            saga.handle(Trigger::Adopted { was_parked: is_parked(&found_in) }, now);
        }
        Ok(Some(saga))
    }
}

/// Releases an item.
fn unchanged(item: &Item) -> ItemChange {
    ItemChange::put(UNFINISHED, &item.key, item.data.clone())
        .indexed_by(SagaInfo::describe(item, false).index_keys(false))
        .expect(Expected::Version(item.version))
}
