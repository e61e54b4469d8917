//! Counts sagas, and finds those that need attention.

use std::collections::BTreeSet;

use postrider_core::Result;
use serde::Serialize;

use super::{SagaClient, SagaFilter, SagaQuery, list_plan::visit_unindexed};
use crate::{
    saga::format::{
        FINISHED, FailureRecord, Lanes, PAGE, SagaInfo, SagaStatus, UNFINISHED,
        indexes::{BY_STATUS, BY_TIME},
        is_parked,
    },
    store::{
        Backlog, Counting, Finder, IndexKey, ItemQuery, Lane, MANY, Store, kinds::FAILING_SAGA,
    },
};

/// The number of failing sagas up to which their count is exact. Each costs two reads.
const CONFIRMED_MARKS: usize = 10;

/// The number of sagas with each status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SagaCounts {
    /// Sagas that are running or waiting.
    pub running: u64,
    /// Sagas that are being undone.
    pub compensating: u64,
    /// Sagas that are stuck.
    pub stuck: u64,
    /// Sagas that have succeeded, and are still kept.
    pub completed: u64,
    /// Sagas that were undone, and are still kept.
    pub compensated: u64,
    /// Those of the running and compensating sagas with a step that [keeps failing](SagaInfo::failing).
    pub failing: u64,
}

impl SagaCounts {
    /// The number of sagas that have not ended.
    #[must_use]
    pub const fn unfinished(&self) -> u64 {
        self.running + self.compensating + self.stuck
    }
}

/// The sagas that need attention.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct SagaTrouble {
    /// The number of stuck sagas.
    pub stuck: u64,
    /// The number of sagas with a step that [keeps failing](SagaInfo::failing).
    pub failing: u64,
    /// The first of these sagas, stuck ones before the others. [`SagaInfo::trouble`] describes their problem.
    pub sagas: Vec<SagaInfo>,
}

impl SagaClient {
    /// Counts the sagas. The counts are no snapshot: a saga that changes during the call may be counted under its other status.
    /// Cancellation safe.
    ///
    /// The database counts all finished sagas too. To look for problems regularly, use [`trouble`](Self::trouble).
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn counts(&self) -> Result<SagaCounts> {
        let store = &*self.store;
        let count = async |status: SagaStatus| {
            status.range(BY_STATUS, IndexKey::new()).count(store, usize::MAX).await
        };
        let (unfinished, compensating, stuck, finished, compensated, (failing, _)) = tokio::try_join!(
            store.count_items(UNFINISHED),
            count(SagaStatus::Compensating),
            count(SagaStatus::Stuck),
            store.count_items(FINISHED),
            count(SagaStatus::Compensated),
            Survey { store, lanes: None, counting: Counting::Exact }.failing(CONFIRMED_MARKS),
        )?;
        let running = unfinished.saturating_sub(compensating + stuck);
        let completed = finished.saturating_sub(compensated);
        Ok(SagaCounts { running, compensating, stuck, completed, compensated, failing })
    }

    /// As [`counts`](Self::counts), but a count above 1,000 may be too low.
    #[doc(hidden)]
    pub async fn counts_up_to_many(&self) -> Result<SagaCounts> {
        let store = &*self.store;
        let count = async |status: SagaStatus| {
            let index = if status.is_rare() { BY_STATUS } else { BY_TIME };
            status.range(index, IndexKey::new()).count(store, MANY as usize + 1).await
        };
        let (running, compensating, stuck, completed, compensated) = tokio::try_join!(
            self.running_up_to_many(),
            count(SagaStatus::Compensating),
            count(SagaStatus::Stuck),
            count(SagaStatus::Completed),
            count(SagaStatus::Compensated),
        )?;
        let survey = Survey { store, lanes: None, counting: Counting::UpToMany };
        let (failing, _) = survey.failing(CONFIRMED_MARKS).await?;
        Ok(SagaCounts { running, compensating, stuck, completed, compensated, failing })
    }

    async fn running_up_to_many(&self) -> Result<u64> {
        let store = &*self.store;
        // A claimed saga keeps its index keys until its next step.
        let mut ids = BTreeSet::new();
        let released = SagaStatus::Running.range(BY_TIME, IndexKey::new());
        if released.add_keys(store, &mut ids, MANY as usize).await? {
            let running = SagaQuery::new(SagaFilter::Status(SagaStatus::Running), 0);
            visit_unindexed(store, &running, |info, _| _ = ids.insert(info.id)).await?;
        }
        Ok(ids.len() as u64)
    }

    /// Counts the sagas that are stuck or keep failing, and returns the first `max` of them. Cancellation safe.
    ///
    /// It reads no finished sagas, and can be called every few seconds.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn trouble(&self, max: usize) -> Result<SagaTrouble> {
        self.trouble_with(Counting::Exact, max).await
    }

    pub(crate) async fn trouble_with(&self, counting: Counting, max: usize) -> Result<SagaTrouble> {
        Survey { store: &*self.store, lanes: None, counting }.trouble(max).await
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Survey<'a> {
    pub(crate) store: &'a dyn Store,
    /// The lanes of the instance whose sagas are wanted. `None`: all sagas.
    pub(crate) lanes: Option<&'a Lanes>,
    pub(crate) counting: Counting,
}

impl Survey<'_> {
    pub(crate) async fn trouble(self, max: usize) -> Result<SagaTrouble> {
        let ((stuck, mut sagas), (failing, others)) =
            tokio::try_join!(self.stuck(max), self.failing(max))?;
        sagas.extend(others);
        sagas.truncate(max);
        Ok(SagaTrouble { stuck, failing, sagas })
    }

    pub(crate) async fn count(self, kind: &str) -> Result<u64> {
        if self.lanes.is_none() {
            return self.store.count_items(kind).await;
        }
        Ok(sum(&self.own(self.counting.backlog(self.store, kind).await?)))
    }

    fn own(self, mut backlogs: Vec<Backlog>) -> Vec<Backlog> {
        backlogs.retain(|it| self.lanes.is_none_or(|lanes| lanes.is_responsible(&it.lane, None)));
        backlogs
    }

    /// Returns the number of stuck sagas, and the first ones.
    pub(crate) async fn stuck(self, max: usize) -> Result<(u64, Vec<SagaInfo>)> {
        let stuck = SagaStatus::Stuck.range(BY_STATUS, IndexKey::new());
        let backlogs = self.own(self.counting.range(self.store, "stuck", &stuck).await?);
        let (count, mut sagas) = (sum(&backlogs), Vec::new());
        let has_parked = backlogs.iter().any(|backlog| is_parked(&backlog.lane));
        let mut finder = Finder::by_key("", max);
        finder.add_range(&stuck);
        for _ in 0..if count > 0 { PAGE.max(max) + 1 } else { 0 } {
            // Stored sagas can lack a lane. Only the name then identifies the function of such a saga.
            let Some(entry) = finder.next(self.store).await? else {
                return Ok((sagas.len() as u64, sagas));
            };
            let info = SagaInfo::describe(&entry.item, false);
            let may_be_own = has_parked || info.is_unreadable() || self.has_function(&info.name);
            let is_stuck = info.status == SagaStatus::Stuck;
            if is_stuck && may_be_own && self.is_own(UNFINISHED, &info.id, &info.name).await? {
                if sagas.len() == max {
                    break;
                }
                sagas.push(info);
            }
        }
        Ok((count, sagas))
    }

    /// Returns the number of failing sagas, and the first ones. Beyond those, the number may include outdated marks.
    async fn failing(self, max: usize) -> Result<(u64, Vec<SagaInfo>)> {
        let (count, mut sagas) = (self.count(FAILING_SAGA).await?, Vec::new());
        if count == 0 {
            return Ok((0, sagas));
        }
        let marks = self.store.items(&ItemQuery::new(FAILING_SAGA, PAGE.max(max))).await?;
        let mut outdated = 0;
        for mark in &marks {
            if sagas.len() == max {
                break;
            }
            let Some(record) = FailureRecord::from_item(mark) else { continue };
            if self.has_function(&record.name)
                && self.is_own(FAILING_SAGA, &mark.key, &record.name).await?
            {
                match record.failing_saga(self.store).await? {
                    Some(info) => sagas.push(info),
                    None => outdated += 1,
                }
            }
        }
        let is_complete = sagas.len() < max && marks.len() < PAGE;
        let count = if is_complete { 0 } else { count.saturating_sub(outdated) };
        Ok((count.max(sagas.len() as u64), sagas))
    }

    fn has_function(self, name: &str) -> bool {
        self.lanes.is_none_or(|lanes| lanes.is_responsible(&Lane::default(), Some(name)))
    }

    async fn is_own(self, kind: &str, saga_id: &str, name: &str) -> Result<bool> {
        let Some(lanes) = self.lanes else { return Ok(true) };
        Ok(lanes.is_responsible(&self.store.lane(kind, saga_id).await?, Some(name)))
    }
}

fn sum(backlogs: &[Backlog]) -> u64 {
    backlogs.iter().map(|backlog| backlog.count).sum()
}
