//! The failed attempts of steps, which are stored beside their saga. A saga without any stores and reads nothing here.
//!
//! These items can be outdated, and can outlast their saga. So readers compare them with the saga, and instances
//! [sweep](sweep_marks) them.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::{Env, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    failed_attempts::FailedAttempts,
    info::SagaInfo,
    journal::Action,
    progress::{Effect, Progress},
    storage::{FINISHED, UNFINISHED, decode, encode, read_journal},
};
use crate::store::{
    Changes, Duty, Item, ItemChange, ItemQuery, Lane, Next, Store,
    kinds::{FAILED_ATTEMPTS, FAILING_SAGA},
};

/// Longer than the delay between two attempts, so that the mark of a saga that still fails is rarely checked.
const CHECK_MARK_AFTER: Duration = Duration::from_secs(5 * 60);

/// The longest time for which attempts outlive their saga.
pub(crate) const CHECK_ATTEMPTS_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// The data of the items of both kinds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailureRecord {
    saga: String,
    run_id: Uuid,
    /// The name of the function.
    pub(crate) name: String,
    pub(crate) attempts: FailedAttempts,
}

impl FailureRecord {
    pub(crate) fn of(info: &SagaInfo, attempts: &FailedAttempts) -> Self {
        let (saga, name, attempts) = (info.id.clone(), info.name.clone(), attempts.clone());
        Self { saga, run_id: info.run_id(), name, attempts }
    }

    pub(crate) fn attempts(&self, due: DateTime<Utc>) -> ItemChange {
        let undo = if self.attempts.is_undo { "/undo" } else { "" };
        let key = format!("{}/{}{undo}", self.run_id, self.attempts.step);
        ItemChange::put(FAILED_ATTEMPTS, key, encode(self)).due_at(due)
    }

    pub(crate) fn mark(&self, lane: Lane, env: &Env) -> ItemChange {
        let mark = ItemChange::put(FAILING_SAGA, &self.saga, encode(self)).in_lane(lane);
        mark.due_at(env.timestamp_after(CHECK_MARK_AFTER))
    }

    /// Returns the changes that record a problem of a wait from outside of the saga's task. With a lane, they also mark the
    /// saga as failing.
    pub(crate) fn of_wait(
        info: &SagaInfo,
        attempts: &FailedAttempts,
        mark_in: Option<Lane>,
        env: &Env,
    ) -> Changes {
        let record = Self::of(info, attempts);
        let stored = record.attempts(env.timestamp_after(CHECK_ATTEMPTS_AFTER));
        let mark = mark_in.map(|lane| record.mark(lane, env));
        mark.into_iter().fold(Changes::new().item(stored), Changes::item)
    }

    /// Returns the mark of a saga that has ended with unread signals. Their senders have received `Ok`, so only an operator removes it.
    pub(crate) fn of_unread(info: &SagaInfo, lane: Lane, env: &Env) -> Option<ItemChange> {
        let problem = format!(
            "{}. Do what its sender expects, and dismiss the problem",
            info.missed_signals()?
        );
        let mut attempts = FailedAttempts::waiting(Effect::Execute(0), &problem, env.timestamp());
        attempts.is_unread = true;
        Some(Self::of(info, &attempts).mark(lane, env))
    }

    pub(crate) fn from_item(item: &Item) -> Option<Self> {
        decode(&item.key, &item.data).ok()
    }

    /// Returns the attempts of a mark, if its saga still repeats their step.
    pub(crate) async fn confirm(
        self,
        store: &dyn Store,
        info: &SagaInfo,
    ) -> Result<Option<FailedAttempts>> {
        if self.attempts.is_unread {
            return Ok(
                (self.run_id == info.run_id() && info.status.is_final()).then_some(self.attempts)
            );
        }
        if self.run_id != info.run_id() || info.has_outcome() {
            return Ok(None);
        }
        let progress: Progress = match read_journal(store, &info.id, &info.journal()).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(None),
            journal => journal?.iter().collect(),
        };
        Ok(self.attempts.is_current(&progress).then(|| self.attempts.named(&progress)))
    }

    /// Returns the saga of a mark, if it still fails.
    pub(crate) async fn failing_saga(self, store: &dyn Store) -> Result<Option<SagaInfo>> {
        let kind = if self.attempts.is_unread { FINISHED } else { UNFINISHED };
        let item = store.item(kind, &self.saga).await?;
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
pub(crate) fn is_indispensable(progress: &Progress, effect: Effect) -> bool {
    let Effect::Execute(step) = effect else { return true };
    let request = &progress.steps[step].request;
    matches!(request.action, Action::Call(_) | Action::Run(_))
        && (progress.is_after_pivot(step) || request.retries == Some(u32::MAX))
}

/// Returns the failed attempts of a saga, in the order of their steps.
pub(crate) async fn read_attempts(
    store: &dyn Store,
    info: &SagaInfo,
) -> Result<Vec<FailedAttempts>> {
    let prefix = format!("{}/", info.run_id());
    let items =
        store.items(&ItemQuery::new(FAILED_ATTEMPTS, usize::MAX).with_prefix(prefix)).await?;
    let mut attempts: Vec<_> =
        items.iter().filter_map(FailureRecord::from_item).map(|record| record.attempts).collect();
    attempts.sort_by_key(|attempts| (attempts.step, attempts.is_undo));
    Ok(attempts)
}

/// Deletes the marks of sagas that no longer fail.
pub(crate) async fn sweep_marks(duty: &Duty<'_>) -> Result<Next> {
    let unless_failing = |item: Item| async move {
        let Some(mark) = FailureRecord::from_item(&item) else { return Ok(Some(Changes::new())) };
        Ok(mark.failing_saga(&**duty.store()).await?.is_none().then(Changes::new))
    };
    duty.sweep_with(CHECK_MARK_AFTER, unless_failing).await
}

/// Deletes the attempts of deleted sagas.
pub(crate) async fn sweep_attempts(duty: &Duty<'_>, retention: Duration) -> Result<Next> {
    let unless_needed = |item: Item| async move {
        let Some(record) = FailureRecord::from_item(&item) else { return Ok(Some(Changes::new())) };
        Ok((!record.has_saga(&**duty.store()).await?).then(Changes::new))
    };
    duty.sweep_with(retention.clamp(CHECK_MARK_AFTER, CHECK_ATTEMPTS_AFTER), unless_needed).await
}
