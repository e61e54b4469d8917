//! Finds the children and tasks that a saga has started, and that have not ended.

use postrider_core::Result;

use super::SagaClient;
use crate::{
    saga::format::{Action, SagaInfo, StepId, StepProgress, UNFINISHED},
    work_queue::Tasks,
};

/// Each costs a few reads, and the details of a saga must stay quick.
const MAX_EXAMINED: usize = 200;

impl SagaClient {
    /// Returns the steps of the current run that have a child or task which may be unfinished, with its ID.
    async fn open_steps(&self, saga: &SagaInfo) -> Result<Vec<(StepId, Action, String)>> {
        let progress = self.progress_of(saga).await?;
        let open = progress.steps.iter().enumerate().filter(|(step, it)| {
            it.request.is_detached
                || progress.is_running(*step)
                || progress.awaits_cancellation(*step)
        });
        let started = |(step, it): (StepId, &StepProgress)| {
            let action = &it.request.action;
            Some((step, action.clone(), saga.started_id(step, action)?))
        };
        Ok(open.filter_map(started).collect())
    }

    /// Returns the first `max` unfinished children of a saga, including detached ones.
    async fn unfinished_children(&self, saga: &SagaInfo, max: usize) -> Result<Vec<SagaInfo>> {
        let mut children = Vec::new();
        for (step, action, id) in self.open_steps(saga).await? {
            if matches!(action, Action::Child(_))
                && children.len() < max
                && let Some(item) = self.store.item(UNFINISHED, &id).await?
            {
                let child = SagaInfo::describe(&item, false);
                children.extend(child.is_child_of(&saga.address(step)).then_some(child));
            }
        }
        Ok(children)
    }

    pub(crate) async fn count_unfinished_tasks(&self, saga_id: &str) -> Result<u64> {
        let Some(saga) = &self.status(saga_id).await? else { return Ok(0) };
        let tasks = Tasks::new(&self.store);
        let mut count = 0;
        for (_, action, id) in self.open_steps(saga).await? {
            if matches!(action, Action::Task(_)) {
                count += u64::from(
                    tasks.get(&id.into()).await?.is_some_and(|task| !task.status.is_finished()),
                );
            }
        }
        Ok(count)
    }

    pub(super) async fn troubled_children(&self, saga: &SagaInfo) -> Result<Vec<SagaInfo>> {
        let mut found = self.unfinished_children(saga, MAX_EXAMINED).await?;
        let mut troubled = Vec::new();
        let mut next = 0;
        while let Some(child) = found.get(next).cloned() {
            next += 1;
            if found.len() < MAX_EXAMINED {
                found.extend(self.unfinished_children(&child, MAX_EXAMINED - found.len()).await?);
            }
            troubled.extend(
                Some(self.with_failing(child).await?).filter(|child| child.trouble().is_some()),
            );
        }
        Ok(troubled)
    }
}
