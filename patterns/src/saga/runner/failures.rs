//! The failed attempts of steps, which are stored beside their saga. A saga without any stores and reads nothing here.
//!
//! Earlier releases neither update nor delete these items. So readers compare them with the saga, and instances
//! [sweep](sweep_marks) them.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    failed_attempts::FailedAttempts,
    info::{SagaInfo, SagaStatus},
    storage::{FINISHED, UNFINISHED, decode, encode, read_journal},
};
use crate::{
    error::HandlerError,
    saga::{Action, Effect, Progress},
    store::{
        Changes, Duty, Item, ItemChange, ItemQuery, Lane, Next, Store,
        kinds::{FAILED_ATTEMPTS, FAILING_SAGA},
    },
};

/// Longer than the delay between two attempts, so that the mark of a saga that still fails is rarely checked.
const CHECK_MARK_AFTER: Duration = Duration::from_secs(5 * 60);

/// The longest time for which attempts outlive their saga.
const CHECK_ATTEMPTS_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// The data of the items of both kinds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    saga: String,
    run_id: Uuid,
    /// The name of the function.
    pub(super) name: String,
    attempts: FailedAttempts,
}

impl Record {
    fn of(info: &SagaInfo, attempts: &FailedAttempts) -> Self {
        let (saga, name, attempts) = (info.id.clone(), info.name.clone(), attempts.clone());
        Self { saga, run_id: info.run_id(), name, attempts }
    }

    fn attempts(&self, due: DateTime<Utc>) -> ItemChange {
        let undo = if self.attempts.is_undo { "/undo" } else { "" };
        let key = format!("{}/{}{undo}", self.run_id, self.attempts.step);
        ItemChange::put(FAILED_ATTEMPTS, key, encode(self)).due_at(due)
    }

    fn mark(&self, lane: Lane, env: &Env) -> ItemChange {
        let mark = ItemChange::put(FAILING_SAGA, &self.saga, encode(self)).in_lane(lane);
        mark.due_at(env.timestamp_after(CHECK_MARK_AFTER))
    }

    pub(super) fn from_item(item: &Item) -> Option<Self> {
        decode(&item.key, &item.data).ok()
    }

    /// Returns the attempts of a mark, if its saga still repeats their step.
    pub(super) async fn confirm(
        self,
        store: &dyn Store,
        info: &SagaInfo,
    ) -> Result<Option<FailedAttempts>> {
        if self.run_id != info.run_id() || info.has_outcome() {
            return Ok(None);
        }
        let progress: Progress = match read_journal(store, &info.id, &info.journal()).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(None),
            journal => journal?.iter().collect(),
        };
        Ok(self.attempts.is_current(&progress).then_some(self.attempts))
    }

    /// Returns the saga of a mark, if it still fails.
    pub(super) async fn failing_saga(self, store: &dyn Store) -> Result<Option<SagaInfo>> {
        let item = store.item(UNFINISHED, &self.saga).await?;
        let Some(Ok(mut info)) = item.as_ref().map(SagaInfo::from_item) else { return Ok(None) };
        info.failing = self.confirm(store, &info).await?;
        Ok(info.failing.is_some().then_some(info))
    }

    async fn has_saga(&self, store: &dyn Store) -> Result<bool> {
        for kind in [UNFINISHED, FINISHED] {
            if let Some(item) = store.item(kind, &self.saga).await? {
                return Ok(!SagaInfo::from_item(&item).is_ok_and(|it| it.run_id() != self.run_id));
            }
        }
        Ok(false)
    }
}

/// Whether the saga cannot end before this effect succeeds.
pub(super) fn is_indispensable(progress: &Progress, effect: Effect) -> bool {
    let Effect::Execute(step) = effect else { return true };
    let request = &progress.steps[step].request;
    matches!(request.action, Action::Call(_) | Action::Run(_))
        && (progress.is_after_pivot(step) || request.retries == Some(u32::MAX))
}

/// Returns the failed attempts of a saga, in the order of their steps.
pub(super) async fn read_attempts(
    store: &dyn Store,
    info: &SagaInfo,
) -> Result<Vec<FailedAttempts>> {
    let prefix = format!("{}/", info.run_id());
    let items =
        store.items(&ItemQuery::new(FAILED_ATTEMPTS, usize::MAX).with_prefix(prefix)).await?;
    let mut attempts: Vec<_> =
        items.iter().filter_map(Record::from_item).map(|record| record.attempts).collect();
    attempts.sort_by_key(|attempts| (attempts.step, attempts.is_undo));
    Ok(attempts)
}

/// The failed attempts of an active saga.
#[derive(Debug, Default)]
pub(super) struct Failures {
    attempts: BTreeMap<Effect, FailedAttempts>,
    unstored: Vec<Effect>,
    /// Whether the store marks the saga as failing, and for which attempts.
    mark: Option<FailedAttempts>,
    /// A wait that may not end without help.
    obstacle: Option<FailedAttempts>,
}

impl Failures {
    pub(super) async fn read(store: &dyn Store, info: &SagaInfo) -> Result<Self> {
        let (attempts, mark) =
            tokio::try_join!(read_attempts(store, info), store.item(FAILING_SAGA, &info.id))?;
        Ok(Self {
            attempts: attempts.into_iter().map(|it| (it.effect(), it)).collect(),
            unstored: Vec::new(),
            mark: mark
                .as_ref()
                .and_then(Record::from_item)
                .map(|record| record.attempts)
                .filter(|it| !it.is_wait),
            obstacle: None,
        })
    }

    /// Returns whether another step than before has an obstacle, or none.
    pub(super) fn set_obstacle(&mut self, obstacle: Option<FailedAttempts>) -> bool {
        let effect = |it: &Option<FailedAttempts>| it.as_ref().map(FailedAttempts::effect);
        let is_new = effect(&obstacle) != effect(&self.obstacle);
        if is_new {
            self.obstacle = obstacle;
        }
        is_new
    }

    /// Returns the changes that record a problem of a wait from outside of the saga's task. With a lane, they also mark the
    /// saga as failing.
    pub(super) fn of_wait(
        info: &SagaInfo,
        attempts: &FailedAttempts,
        mark_in: Option<Lane>,
        env: &Env,
    ) -> Changes {
        let record = Record::of(info, attempts);
        let stored = record.attempts(env.timestamp_after(CHECK_ATTEMPTS_AFTER));
        let mark = mark_in.map(|lane| record.mark(lane, env));
        mark.into_iter().fold(Changes::new().item(stored), Changes::item)
    }

    pub(super) fn add(&mut self, effect: Effect, error: &HandlerError, now: DateTime<Utc>) {
        let attempts = FailedAttempts::after(self.attempts.get(&effect), effect, error, now);
        self.attempts.insert(effect, attempts);
        self.unstored.push(effect);
    }

    fn needed_mark(&self, status: SagaStatus, progress: &Progress) -> Option<&FailedAttempts> {
        if status == SagaStatus::Stuck {
            return None;
        }
        if self.attempts.is_empty() || self.obstacle.is_some() {
            return self.obstacle.as_ref();
        }
        let effects = progress.effects().into_iter().filter(|it| is_indispensable(progress, *it));
        effects.filter_map(|effect| self.attempts.get(&effect)).find(|it| it.is_lasting())
    }

    pub(super) fn has_changes(&self, status: SagaStatus, progress: &Progress) -> bool {
        !self.unstored.is_empty() || self.needed_mark(status, progress) != self.mark.as_ref()
    }

    /// `retention` is the time for which finished sagas are kept.
    pub(super) fn changes(
        &self,
        info: &SagaInfo,
        progress: &Progress,
        lane: Lane,
        retention: Duration,
        env: &Env,
    ) -> Changes {
        let mut changes = Changes::new();
        for attempts in self.unstored.iter().filter_map(|effect| self.attempts.get(effect)) {
            let due = env.timestamp_after(retention.min(CHECK_ATTEMPTS_AFTER));
            changes = changes.item(Record::of(info, attempts).attempts(due));
        }
        match self.needed_mark(info.status, progress) {
            mark if mark == self.mark.as_ref() => changes,
            Some(attempts) => changes.item(Record::of(info, attempts).mark(lane, env)),
            None => changes.item(ItemChange::delete(FAILING_SAGA, &info.id)),
        }
    }

    pub(super) fn set_stored(&mut self, status: SagaStatus, progress: &Progress) {
        self.unstored.clear();
        self.mark = self.needed_mark(status, progress).cloned();
    }
}

/// Deletes the marks of sagas that no longer fail.
pub(super) async fn sweep_marks(duty: &Duty<'_>) -> Result<Next> {
    let unless_failing = |item: Item| async move {
        let Some(mark) = Record::from_item(&item) else { return Ok(Some(Changes::new())) };
        Ok(mark.failing_saga(&**duty.store()).await?.is_none().then(Changes::new))
    };
    duty.sweep_with(CHECK_MARK_AFTER, unless_failing).await
}

/// Deletes the attempts of deleted sagas.
pub(super) async fn sweep_attempts(duty: &Duty<'_>, retention: Duration) -> Result<Next> {
    let unless_needed = |item: Item| async move {
        let Some(record) = Record::from_item(&item) else { return Ok(Some(Changes::new())) };
        Ok((!record.has_saga(&**duty.store()).await?).then(Changes::new))
    };
    duty.sweep_with(retention.clamp(CHECK_MARK_AFTER, CHECK_ATTEMPTS_AFTER), unless_needed).await
}
