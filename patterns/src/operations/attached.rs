//! Counts and repairs what sagas have started: their children, the children of those, and their tasks.

use std::{collections::HashSet, future::ready};

use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{ErrorKind, Result};

use super::{
    RepairOptions, RepairReport, SagaRepair,
    selection::{self, CONCURRENCY, Step},
};
use crate::saga::{Descendant, Roots, SagaClient};

/// A child can start another one until it is repaired. Only one that refuses the repair can do so for ever.
const MAX_SEARCHES: usize = 20;

/// The unfinished work that sagas have started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attached {
    /// The descendants that are not paused, including detached ones and those of earlier runs.
    pub children: u64,
    /// The descendants that are paused.
    pub paused_children: u64,
    /// The tasks of the current runs of the sagas and their descendants. Only a pause of their workers stops them.
    pub tasks: u64,
}

impl SagaClient {
    /// Pauses a saga and its unfinished descendants, including detached ones, until they are [resumed](Self::resume) or cancelled. Does
    /// nothing to those that are paused already.
    ///
    /// After `Ok`, they begin no further step or undo, and within a second no further attempt. Attempts in progress end, and their
    /// results are stored. Tasks go on, and the time of sleeps passes. The status is `Stuck`. This needs no running instance.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn pause(&self, saga_id: &str) -> Result<()> {
        self.pause_alone(saga_id).await?;
        self.repair_children(saga_id, &SagaRepair::Pause).await.map(drop)
    }

    /// Continues a [paused](Self::pause) saga, and its paused descendants.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if none of them is paused. Otherwise see [`SagaClient`].
    pub async fn resume(&self, saga_id: &str) -> Result<()> {
        let own = self.resume_alone(saga_id).await;
        if own.as_ref().is_err_and(|error| error.kind() != ErrorKind::Invalid) {
            return own;
        }
        let children = self.repair_children(saga_id, &SagaRepair::Resume).await?;
        if children > 0 { Ok(()) } else { own }
    }
    /// Counts the unfinished children and tasks of a saga. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn attached(&self, saga_id: &str) -> Result<Attached> {
        let descendants = match self.may_have_children(saga_id).await? {
            true => self.descendants(&[saga_id].into()).await?,
            false => Vec::new(),
        };
        self.count_attached(vec![saga_id], &descendants).await
    }

    pub(super) async fn count_attached<'a>(
        &self,
        mut ids: Vec<&'a str>,
        descendants: &'a [Descendant],
    ) -> Result<Attached> {
        ids.extend(descendants.iter().map(|child| &*child.id));
        let count = |index: usize| self.count_unfinished_tasks(ids[index]);
        let counts = stream::iter(0..ids.len()).map(count).buffer_unordered(CONCURRENCY);
        let tasks = counts.try_fold(0, |sum, count| ready(Ok(sum + count))).await?;
        let paused_children = descendants.iter().filter(|child| child.is_paused).count() as u64;
        Ok(Attached {
            children: descendants.len() as u64 - paused_children,
            paused_children,
            tasks,
        })
    }

    /// Cancels the unfinished descendants of a cancelled saga, including paused and detached ones and those of earlier runs. It can
    /// also pause or resume them without the saga. Returns how many it has changed. Other repairs change none. Not cancellation safe.
    ///
    /// A child that refuses the repair stays as it is, such as one that has passed its pivot and so cannot be cancelled. The search
    /// reads the state of each unfinished saga. It cannot pass a saga that had a chosen ID, and was deleted after its end.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn repair_children(&self, saga_id: &str, repair: &SagaRepair) -> Result<u64> {
        if !self.may_have_children(saga_id).await? {
            return Ok(0);
        }
        let options = RepairOptions::default();
        let report = self.repair_descendants(&[saga_id].into(), repair, &options).await?;
        report.failure.map_or(Ok(report.done), Err)
    }

    /// The report omits the children that have refused.
    pub(super) async fn repair_descendants(
        &self,
        roots: Roots<'_>,
        repair: &SagaRepair,
        options: &RepairOptions,
    ) -> Result<RepairReport> {
        let needs_repair = |child: &Descendant| match repair {
            SagaRepair::Pause => !child.is_paused,
            SagaRepair::Resume => child.is_paused,
            other => matches!(other, SagaRepair::Cancel(_)),
        };
        let mut total = RepairReport::default();
        let mut tried = HashSet::new();
        for _ in 0..MAX_SEARCHES {
            let mut children = self.descendants(roots).await?;
            children.retain(|child| needs_repair(child) && tried.insert(child.id.clone()));
            let ids: Vec<_> = children.iter().map(|child| &*child.id).collect();
            let repair_one = |index: usize| self.repair_child(ids[index], repair);
            let report = selection::apply(self.store(), &ids, options, repair_one).await?;
            total = RepairReport { done: total.done + report.done, skipped: Vec::new(), ..report };
            if ids.is_empty() || total.left > 0 || *repair == SagaRepair::Resume {
                break;
            }
        }
        Ok(total)
    }

    async fn repair_child(&self, id: &str, repair: &SagaRepair) -> Result<Step> {
        match repair {
            SagaRepair::Resume => self.resume_alone(id).await?,
            SagaRepair::Cancel(reason) => self.cancel(id, reason).await?,
            _ => self.pause_alone(id).await?,
        }
        Ok(Step::Done("stored, as for its parent".to_owned()))
    }
}
