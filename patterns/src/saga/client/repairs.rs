//! The commands of operators and clients: cancel, retry, rerun, skip and answer.

use std::borrow::Cow;

use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;

use super::{SagaClient, open_saga::OpenSaga, to_value};
use crate::{
    error::{ErrorClass, HandlerError},
    saga::format::{
        Action, Input, Progress, ReplyAddress, SagaInfo, SagaStatus, StepId, StepStatus, inbox,
    },
    store::Changes,
    work_queue::{StoredStatus, Tasks, step_task},
};

impl SagaClient {
    /// Cancels a saga, so that its steps are undone. Does nothing if they are being undone already. It ends a pause.
    ///
    /// After `Ok`, the saga does not succeed, even if its last step was about to end. This needs no running instance.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga has succeeded or passed its pivot. Otherwise see [`SagaClient`].
    pub async fn cancel(&self, saga_id: &str, reason: &str) -> Result<()> {
        let reason = HandlerError::new(ErrorClass::Cancelled, reason.to_owned());
        self.command(saga_id, Some(Input::Cancel(reason))).await
    }

    /// Continues a [stuck](SagaStatus::Stuck) saga at once, after the cause of its problem was removed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga is not stuck, is paused, or is held only for a failed task. Otherwise see [`SagaClient`].
    pub async fn retry(&self, saga_id: &str) -> Result<()> {
        let info = self.status(saga_id).await?;
        if info.as_ref().is_some_and(|info| info.status != SagaStatus::Stuck) {
            return Err(refused(saga_id, "the saga is not stuck"));
        }
        if info.is_some_and(|info| info.holds_only_tasks() && !info.is_paused()) {
            return Err(refused(
                saga_id,
                "the saga waits for a failed task; redrive that, or rerun it",
            ));
        }
        self.command(saga_id, None).await
    }

    /// Submits the tasks again that a stuck saga waits for, and that have failed or are [lost](crate::codes::MESSAGE_LOST).
    /// Prefer a redrive if the task has a dead letter, which otherwise stays.
    ///
    /// After a restore of the store, a lost task may have run. [Answer](Self::answer) its step then.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga waits for no such task, or if that has been redriven. Otherwise see [`SagaClient`].
    pub async fn rerun(&self, saga_id: &str) -> Result<()> {
        let info = self.status(saga_id).await?;
        for (_, id, _) in info.iter().flat_map(SagaInfo::failed_tasks).collect::<Vec<_>>() {
            let task = Tasks::new(&self.store).get(&id.into()).await?;
            if task.is_some_and(|it| it.status != StoredStatus::Failed) {
                return Err(refused(saga_id, "the task has been redriven"));
            }
        }
        self.change(saga_id, |open, progress| {
            let failed = open.info.failed_tasks().filter(|(step, ..)| progress.is_running(*step));
            let (failed, mut changes) = (failed.collect::<Vec<_>>(), Changes::new());
            if failed.is_empty() {
                return Err(refused(saga_id, "the saga waits for no failed task"));
            }
            for (step, task, _) in failed {
                open.info.remove_results(|of| of == step);
                open.info.holds.steps.remove(&step);
                open.info.add_input(Input::Rerun(step))?;
                // It would bring the old failure again.
                changes = changes.item(inbox::deletion(step_task::watch_key(&task)));
            }
            open.set_progressing(progress);
            Ok(changes)
        })
        .await
    }

    /// Changes the state of an unfinished saga, together with the changes that `change` returns.
    pub(crate) async fn change(
        &self,
        saga_id: &str,
        change: impl Fn(&mut OpenSaga, &Progress) -> Result<Changes> + Sync,
    ) -> Result<()> {
        loop {
            let mut open = self.open_or_start(saga_id).await?.ok_or_else(|| has_ended(saga_id))?;
            let progress = self.progress_of(&open.info).await?;
            let changes = change(&mut open, &progress)?;
            match self.save(open, changes).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                saved => return saved,
            }
        }
    }

    async fn open_or_start(&self, saga_id: &str) -> Result<Option<OpenSaga>> {
        if let Some(open) = self.open(saga_id).await? {
            return Ok(Some(open));
        }
        // A committed signal may start the saga.
        self.deliver_signals(saga_id, None).await?;
        self.open(saga_id).await
    }

    /// Records that a step was undone by hand, so that the saga does not undo it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga is not undoing this step: also if it has yet to undo a later one, which was not
    /// skipped. Otherwise see [`SagaClient`].
    pub async fn skip(&self, saga_id: &str, step: StepId) -> Result<()> {
        // Before the journal, so that a skip that the saga receives in between is not missed.
        let info = self.status(saga_id).await?;
        let progress = self.progress(saga_id).await?;
        let needs_undo = |step: &StepId| {
            progress.steps.get(*step).is_some_and(|step| step.status == StepStatus::Compensating)
        };
        if !needs_undo(&step) {
            return Err(refused(saga_id, "the step does not have to be undone"));
        }
        let mut later = (step + 1..progress.steps.len()).filter(needs_undo);
        if let Some(first) = later.rfind(|later| !info.iter().any(|it| it.will_skip(*later))) {
            let reason = format!(
                "the undo of step {step} has not begun; the saga first undoes step {first}"
            );
            return Err(refused(saga_id, reason));
        }
        self.command(saga_id, Some(Input::Skip(step))).await
    }

    /// Supplies the result of a running step by hand. A call or a task is cancelled, and no redrive runs that task. A
    /// child that has not ended undoes its steps.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the step is not running, waits for a signal, or has a child that is running after its pivot.
    /// Otherwise see [`SagaClient`].
    pub async fn answer(&self, saga_id: &str, step: StepId, result: &impl Serialize) -> Result<()> {
        self.command(saga_id, Some(Input::Answer(step, to_value(result)?))).await
    }

    async fn progress(&self, saga_id: &str) -> Result<Progress> {
        Ok(self.history(saga_id).await?.iter().collect())
    }

    /// Stores a command, and continues the saga, also if it is stuck. Without a command, it only continues.
    async fn command(&self, saga_id: &str, command: Option<Input>) -> Result<()> {
        loop {
            match self.try_command(saga_id, command.as_ref()).await {
                // The saga or another process has changed the item.
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                changed => return changed,
            }
        }
    }

    async fn try_command(&self, saga_id: &str, command: Option<&Input>) -> Result<()> {
        let Some(mut open) = self.open_or_start(saga_id).await? else {
            check(saga_id, command, &self.progress(saga_id).await?)?;
            return Err(has_ended(saga_id));
        };
        // Read after the state. If the saga passes its pivot or ends in between, the commit below conflicts.
        let progress = self.progress_of(&open.info).await?;
        check(saga_id, command, &progress)?;
        let changes = match command {
            Some(Input::Answer(step, _)) => {
                Box::pin(self.stopping(&open.info, &progress, *step)).await?
            }
            _ => Changes::new(),
        };
        match command {
            None if open.info.is_paused() => {
                return Err(refused(saga_id, "the saga is paused; resume it"));
            }
            Some(Input::Cancel(_)) => open.info.holds.paused_at = None,
            _ => {}
        }
        command.into_iter().try_for_each(|it| open.info.add_input(it.clone()))?;
        if !matches!(command, Some(Input::Skip(_))) {
            open.info.holds.retry();
        }
        open.set_progressing(&progress);
        self.save(open, changes).await
    }

    /// Returns the changes that stop the task or the child of a step.
    async fn stopping(
        &self,
        info: &SagaInfo,
        progress: &Progress,
        step: StepId,
    ) -> Result<Changes> {
        let request = &progress.steps[step].request;
        let Some(id) = info.started_id(step, &request.action).filter(|_| request.is_awaited())
        else {
            return Ok(Changes::new());
        };
        if matches!(request.action, Action::Task(_)) {
            return Tasks::new(&self.store).withdrawal(&id).await;
        }
        let child = self.open(&id).await?.filter(|it| it.info.is_child_of(&info.address(step)));
        let Some(mut child) = child else { return Ok(Changes::new()) };
        let progress = self.progress_of(&child.info).await?;
        if progress.pivot.is_some() {
            let reason = format!(
                "the child '{id}' has passed its pivot, and will do its work; repair that saga instead"
            );
            return Err(refused(&info.id, reason));
        }
        child.info.add_input(Input::CancelByParent)?;
        child.set_progressing(&progress);
        Ok(Changes::new().item(child.change()))
    }

    /// Sends a report to this address when the saga ends.
    pub(crate) async fn add_reply(&self, saga_id: &str, reply: &ReplyAddress) -> Result<()> {
        loop {
            let mut open = self.open(saga_id).await?.ok_or_else(|| has_ended(saga_id))?;
            open.info.add_reply(reply.clone());
            match self.save(open, Changes::new()).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                saved => return saved,
            }
        }
    }
}

fn check(saga_id: &str, command: Option<&Input>, progress: &Progress) -> Result<()> {
    let is_final = progress.pivot.is_some() || matches!(progress.end, Some(Ok(_)));
    let can_be_answered = |step: StepId| {
        progress.is_running(step)
            && !matches!(progress.steps[step].request.action, Action::Signal(_))
    };
    let reason = match command {
        Some(Input::Cancel(_)) if is_final && progress.continues_with.is_none() => {
            "the saga has succeeded or passed its pivot, so it cannot be undone"
        }
        Some(Input::Answer(step, _)) if !can_be_answered(*step) => {
            "the step is not running, or waits for a signal"
        }
        _ => return Ok(()),
    };
    Err(refused(saga_id, reason))
}

fn has_ended(saga_id: &str) -> Error {
    let reason = "the saga has ended, or never started";
    Error::new(ErrorKind::NotFound, "command", reason).with_context("saga", saga_id)
}

pub(crate) fn missing(saga_id: &str) -> Error {
    let reason = "no saga has this ID; it has not started, or was deleted";
    Error::new(ErrorKind::NotFound, "command", reason).with_context("saga", saga_id)
}

pub(crate) fn refused(saga_id: &str, reason: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::Invalid, "command", reason).with_context("saga", saga_id)
}
