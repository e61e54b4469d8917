//! The commands of operators and clients: cancel, retry, rerun, pause, resume, skip and answer.

use std::borrow::Cow;

use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;
use serde_json::Value;

use super::{SagaClient, open_saga::OpenSaga, to_value};
use crate::{
    background::repeat_on_conflict,
    error::{ErrorClass, HandlerError},
    saga::{
        engine::{Command, Ruling, judge},
        format::{
            Action, Cause, InboxMessage, Input, JournalEntry, Progress, ReplyAddress, SagaInfo,
            StepId, Watch, inbox, read_journal, whole_millis,
        },
    },
    store::Changes,
    work_queue::{StoredStatus, Tasks, step_task},
};

impl SagaClient {
    /// Cancels a saga, so that its steps are undone. Does nothing if they are being undone already. It ends a pause.
    ///
    /// After `Ok`, neither the saga nor a child that it can undo begins another step, and none of their waiting tasks starts. It does not succeed, even if its last step was
    /// about to end. This needs no running instance.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga has succeeded or passed its pivot. Otherwise see [`SagaClient`].
    pub async fn cancel(&self, saga_id: &str, reason: &str) -> Result<()> {
        let reason = HandlerError::new(ErrorClass::Cancelled, reason.to_owned());
        let paused = self.status(saga_id).await?.filter(SagaInfo::is_paused);
        self.command(saga_id, Command::Cancel, Some(Input::Cancel(reason))).await?;
        Box::pin(self.cancel_open_steps(saga_id)).await?;
        Box::pin(self.resume_descendants(paused)).await
    }

    /// Continues a [stuck](crate::saga::SagaStatus::Stuck) saga at once, after the cause of its problem was removed.
    ///
    /// It repeats no failed task or child. Use [`rerun`](Self::rerun) or [`answer`](Self::answer) for those.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the saga is not stuck, is paused, or is held only for a failed task. Otherwise see [`SagaClient`].
    pub async fn retry(&self, saga_id: &str) -> Result<()> {
        let info = self.status(saga_id).await?;
        if let Ruling::Needless(reason) = judge(Command::Retry, info.as_ref(), &Progress::default())
        {
            let children = match &info {
                Some(info) => Box::pin(self.troubled_children(info)).await?,
                None => Vec::new(),
            };
            let Some((child, trouble)) =
                children.first().and_then(|it| Some((&it.id, it.trouble()?)))
            else {
                return Err(refused(saga_id, reason));
            };
            let reason = format!("{reason}, but its child '{child}' needs the repair: {trouble}");
            return Err(refused(saga_id, reason));
        }
        self.command(saga_id, Command::Retry, None).await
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
        self.change(saga_id, Command::Rerun, |open, progress| {
            let failed = open.info.failed_tasks().filter(|(step, ..)| progress.is_running(*step));
            let mut changes = Changes::new();
            for (step, task, _) in failed.collect::<Vec<_>>() {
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

    /// As [`pause`](Self::pause), without its children.
    pub(crate) async fn pause_alone(&self, saga_id: &str) -> Result<()> {
        let now = whole_millis(self.now());
        self.change(saga_id, Command::Pause, |open, progress| {
            open.info.holds.paused_at.get_or_insert(now);
            open.info.reassess(progress);
            Ok(Changes::new())
        })
        .await
    }

    /// As [`resume`](Self::resume), without its children.
    pub(crate) async fn resume_alone(&self, saga_id: &str) -> Result<()> {
        self.change(saga_id, Command::Resume, |open, progress| {
            open.info.holds.paused_at = None;
            open.set_progressing(progress);
            Ok(Changes::new())
        })
        .await
    }

    /// Changes the state of an unfinished saga, together with the changes that `change` returns.
    async fn change(
        &self,
        saga_id: &str,
        command: Command,
        change: impl Fn(&mut OpenSaga, &Progress) -> Result<Changes> + Sync,
    ) -> Result<()> {
        repeat_on_conflict(|| async {
            let mut open = self.open_or_start(saga_id).await?.ok_or_else(|| has_ended(saga_id))?;
            let progress = self.progress_of(&open.info).await?;
            check(saga_id, command, Some(&open.info), &progress)?;
            let changes = change(&mut open, &progress)?;
            self.save(open, changes).await
        })
        .await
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
        match judge(Command::Skip(step), info.as_ref(), &progress) {
            Ruling::Needless(reason) | Ruling::Refused(reason) => Err(refused(saga_id, reason)),
            Ruling::Premature(first) => {
                let reason = format!(
                    "the undo of step {step} has not begun; the saga first undoes step {first}"
                );
                Err(refused(saga_id, reason))
            }
            Ruling::Accepted | Ruling::Deferred => {
                self.command(saga_id, Command::Skip(step), Some(Input::Skip(step))).await
            }
        }
    }

    /// Supplies the result of a running step by hand. A call or a task is cancelled, and no redrive runs that task. A
    /// child that has not ended undoes its steps.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the step is not running, waits for a signal, or has a child that is running after its pivot.
    /// Otherwise see [`SagaClient`].
    pub async fn answer(&self, saga_id: &str, step: StepId, result: &impl Serialize) -> Result<()> {
        self.command(saga_id, Command::Answer(step), Some(Input::Answer(step, to_value(result)?)))
            .await
    }

    /// Fails if the step has finished just before the operator's answer was stored.
    async fn confirm_answer(
        &self,
        saga_id: &str,
        journal: &str,
        step: StepId,
        answer: &Value,
    ) -> Result<()> {
        let is_other_end = |entry: &JournalEntry| matches!(&entry.cause, Cause::Replied(ended, outcome) if *ended == step && outcome.as_ref().ok() != Some(answer));
        if read_journal(&*self.store, saga_id, journal).await?.iter().any(is_other_end) {
            return Err(refused(saga_id, "the step has just ended with a result of its own"));
        }
        Ok(())
    }

    async fn progress(&self, saga_id: &str) -> Result<Progress> {
        Ok(self.history(saga_id).await?.iter().collect())
    }

    /// Stores the input of a command, if it has one. Continues the saga, also if it is stuck.
    async fn command(&self, saga_id: &str, command: Command, input: Option<Input>) -> Result<()> {
        repeat_on_conflict(|| self.try_command(saga_id, command, input.clone())).await
    }

    async fn try_command(
        &self,
        saga_id: &str,
        command: Command,
        mut input: Option<Input>,
    ) -> Result<()> {
        let Some(mut open) = self.open_or_start(saga_id).await? else {
            check(saga_id, command, None, &self.progress(saga_id).await?)?;
            return Err(has_ended(saga_id));
        };
        // Read after the state. If the saga passes its pivot or ends in between, the commit below conflicts.
        let progress = self.progress_of(&open.info).await?;
        check(saga_id, command, Some(&open.info), &progress)?;
        let mut changes = Changes::new();
        match command {
            Command::Answer(step) => {
                changes = Box::pin(self.stopping(&open.info, &progress, step)).await?;
                let missed = Box::pin(self.missed_by(
                    &open.info,
                    step,
                    &progress.steps[step].request.action,
                ));
                // It takes the place of that event, so that no later wait misses it again.
                if let (Some(missed), Some(Input::Answer(_, event))) = (missed.await?, &input) {
                    input = Some(Input::Ended(step, Box::new(missed.end(event.clone()))));
                }
            }
            Command::Cancel => open.info.holds.paused_at = None,
            _ => {}
        }
        // The end of such a step does not change the state, so the commit would not conflict with it.
        let is_direct = |step: StepId| {
            matches!(progress.steps[step].request.action, Action::Call(_) | Action::Run(_))
        };
        let unconfirmed = match &input {
            Some(Input::Answer(step, answer)) if is_direct(*step) => {
                Some((open.info.journal(), *step, answer.clone()))
            }
            _ => None,
        };
        input.into_iter().try_for_each(|input| open.info.add_input(input))?;
        if !matches!(command, Command::Skip(_)) {
            open.info.holds.retry();
        }
        open.set_progressing(&progress);
        self.save(open, changes).await?;
        let Some((journal, step, answer)) = unconfirmed else { return Ok(()) };
        self.confirm_answer(saga_id, &journal, step, &answer).await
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
            // The watch repeats the withdrawal, which ends a running task once its worker has vanished.
            let watch = InboxMessage::Watch(info.address(step), Watch::Cancellation);
            let withdrawal = Tasks::new(&self.store).withdrawal(&id).await?;
            return Ok(withdrawal.item(watch.post(step_task::watch_key(&id))));
        }
        let child = self.open(&id).await?.filter(|it| it.info.is_child_of(&info.address(step)));
        let Some(mut child) = child else { return Ok(Changes::new()) };
        let progress = self.progress_of(&child.info).await?;
        if let Ruling::Refused(reason) =
            judge(Command::CancelForAnswer, Some(&child.info), &progress)
        {
            return Err(refused(
                &info.id,
                format!("the child '{id}' {reason}; repair that saga instead"),
            ));
        }
        child.info.add_input(Input::CancelByParent)?;
        child.set_progressing(&progress);
        Ok(Changes::new().item(child.change()))
    }

    /// Sends a report to this address when the saga ends.
    pub(crate) async fn add_reply(&self, saga_id: &str, reply: &ReplyAddress) -> Result<()> {
        repeat_on_conflict(|| async {
            let mut open = self.open(saga_id).await?.ok_or_else(|| has_ended(saga_id))?;
            open.info.add_reply(reply.clone());
            self.save(open, Changes::new()).await
        })
        .await
    }
}

/// A command that has only become needless since the caller's first look is stored anyway.
fn check(
    saga_id: &str,
    command: Command,
    info: Option<&SagaInfo>,
    progress: &Progress,
) -> Result<()> {
    match judge(command, info, progress) {
        Ruling::Refused(reason) => Err(refused(saga_id, reason)),
        Ruling::Accepted | Ruling::Deferred | Ruling::Needless(_) | Ruling::Premature(_) => Ok(()),
    }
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
