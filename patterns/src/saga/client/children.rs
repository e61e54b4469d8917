//! Finds the children and tasks that a saga has started and that have not ended, and cancels such children.

use postrider_core::{ErrorKind, Result};

use super::SagaClient;
use crate::{
    background::repeat_on_conflict,
    saga::{
        engine::{Command, Ruling, judge},
        format::{Action, Input, SagaInfo, StepAddress, StepId, StepProgress, UNFINISHED},
    },
    store::Changes,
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

    /// Cancels the children that a cancelled saga waits for, and theirs. The saga would do that too, but they could begin further
    /// steps until then.
    pub(super) async fn cancel_running_children(&self, saga_id: &str) -> Result<()> {
        let mut parents = Vec::from_iter(self.status(saga_id).await?);
        while let Some(parent) = parents.pop() {
            for (step, action, id) in self.open_steps(&parent).await? {
                if matches!(action, Action::Child(_)) {
                    let step = parent.address(step);
                    parents.extend(repeat_on_conflict(|| self.cancel_child(&id, &step)).await?);
                }
            }
        }
        Ok(())
    }

    /// Ends the pause that a saga has passed on. A cancelled saga would otherwise wait for its children.
    pub(super) async fn resume_descendants(&self, saga: Option<SagaInfo>) -> Result<()> {
        let mut parents = Vec::from_iter(saga);
        while let Some(parent) = parents.pop() {
            for child in self.unfinished_children(&parent, usize::MAX).await? {
                match self.resume_alone(&child.id).await {
                    // It is not paused, or has ended.
                    Err(error)
                        if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotFound) => {}
                    resumed => resumed?,
                }
                parents.push(child);
            }
        }
        Ok(())
    }

    /// Returns the child, unless it has ended or cannot be undone.
    async fn cancel_child(&self, id: &str, step: &StepAddress) -> Result<Option<SagaInfo>> {
        let child =
            self.open(id).await?.filter(|it| it.info.is_child_of(step) && !it.info.is_detached);
        let Some(mut child) = child else { return Ok(None) };
        let progress = self.progress_of(&child.info).await?;
        if progress.pivot.is_some() {
            return Ok(None);
        }
        let info = child.info.clone();
        if judge(Command::CancelByParent, Some(&info), &progress) == Ruling::Accepted {
            child.info.add_input(Input::CancelByParent)?;
            child.set_progressing(&progress);
            self.save(child, Changes::new()).await?;
        }
        Ok(Some(info))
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
