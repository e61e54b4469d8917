//! Finds the children and tasks that a saga has started and that have not ended, and cancels them.

use postrider_core::{ErrorKind, Result};

use super::SagaClient;
use crate::{
    background::repeat_on_conflict,
    saga::{
        engine::{Command, Ruling, judge},
        format::{
            Action, Condition, Input, SagaInfo, StepAddress, StepId, StepProgress, StepRequest,
            UNFINISHED,
        },
    },
    store::Changes,
    work_queue::Tasks,
};

/// Each costs a few reads, and the details of a saga must stay quick.
const MAX_EXAMINED: usize = 200;

/// A step with a child or task that may be unfinished.
struct OpenStep {
    step: StepId,
    request: StepRequest,
    /// That of the child or task.
    id: String,
}

impl SagaClient {
    /// Returns those of the current run.
    async fn open_steps(&self, saga: &SagaInfo) -> Result<Vec<OpenStep>> {
        let progress = self.progress_of(saga).await?;
        let open = progress.steps.iter().enumerate().filter(|(step, it)| {
            it.request.is_detached
                || progress.is_running(*step)
                || progress.awaits_cancellation(*step)
        });
        let started = |(step, it): (StepId, &StepProgress)| {
            let id = saga.started_id(step, &it.request.action)?;
            Some(OpenStep { step, request: it.request.clone(), id })
        };
        Ok(open.filter_map(started).collect())
    }

    /// Returns the first `max` unfinished children of a saga, including detached ones.
    async fn unfinished_children(&self, saga: &SagaInfo, max: usize) -> Result<Vec<SagaInfo>> {
        let mut children = Vec::new();
        for OpenStep { step, request, id } in self.open_steps(saga).await? {
            if matches!(request.action, Action::Child(_))
                && children.len() < max
                && let Some(item) = self.store.item(UNFINISHED, &id).await?
            {
                let child = SagaInfo::describe(&item, false);
                children.extend(child.is_child_of(&saga.address(step)).then_some(child));
            }
        }
        Ok(children)
    }

    /// Cancels the children and tasks that a cancelled saga waits for, and theirs. The saga would do that too, but they could begin
    /// further work until then.
    pub(super) async fn cancel_open_steps(&self, saga_id: &str) -> Result<()> {
        let mut parents = Vec::from_iter(self.status(saga_id).await?);
        while let Some(parent) = parents.pop() {
            for OpenStep { step, request, id } in self.open_steps(&parent).await? {
                match request.action {
                    _ if request.is_detached => {}
                    Action::Task(_) => Tasks::new(&self.store).withdraw(&id).await?,
                    _ => {
                        let step = parent.address(step);
                        parents.extend(repeat_on_conflict(|| self.cancel_child(&id, &step)).await?);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns a held descendant that the saga waits for.
    pub(super) async fn held_descendant(&self, saga: &SagaInfo) -> Result<Option<SagaInfo>> {
        let (mut parents, mut examined) = (vec![saga.clone()], 0);
        while let Some(parent) = parents.pop().filter(|_| examined < MAX_EXAMINED) {
            for child in self.unfinished_children(&parent, MAX_EXAMINED - examined).await? {
                examined += 1;
                match child.condition() {
                    _ if child.is_detached => {}
                    Condition::Held => return Ok(Some(child)),
                    _ => parents.push(child),
                }
            }
        }
        Ok(None)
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
        let is_accepted =
            judge(Command::CancelByParent, Some(&info), &progress) == Ruling::Accepted;
        if is_accepted {
            child.info.add_input(Input::CancelByParent)?;
        }
        if child.info.holds.paused_at.take().is_some() || is_accepted {
            child.set_progressing(&progress);
            self.save(child, Changes::new()).await?;
        }
        Ok(Some(info))
    }

    pub(crate) async fn count_unfinished_tasks(&self, saga_id: &str) -> Result<u64> {
        let Some(saga) = &self.status(saga_id).await? else { return Ok(0) };
        let tasks = Tasks::new(&self.store);
        let mut count = 0;
        for OpenStep { request, id, .. } in self.open_steps(saga).await? {
            if matches!(request.action, Action::Task(_)) {
                count += u64::from(
                    tasks.get(&id.into()).await?.is_some_and(|task| !task.status.is_finished()),
                );
            }
        }
        Ok(count)
    }

    pub(crate) async fn troubled_children(&self, saga: &SagaInfo) -> Result<Vec<SagaInfo>> {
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
