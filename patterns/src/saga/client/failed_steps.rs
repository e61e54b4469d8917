//! The steps at which a saga stands or has failed, for the filters of a search.

use postrider_core::{ErrorKind, Result};

use super::SagaClient;
use crate::saga::format::{
    Action, Call, Cause, Effect, Input, JournalEntry, Progress, SagaInfo, SagaStatus, StepId,
    StepStatus, read_attempts, read_journal,
};

/// A step or undo, and the code of its error. A saga can have either without the other.
pub(crate) struct FailedStep {
    pub(crate) effect: Option<Effect>,
    pub(crate) code: Option<String>,
}

impl FailedStep {
    fn of(step: Option<StepId>, code: &str) -> Self {
        Self { effect: step.map(Effect::Execute), code: Some(code.to_owned()) }
    }
}

impl Progress {
    /// Whether an effect has this name: that of its method with or without the service, or of its closure or type.
    pub(crate) fn has_name(&self, effect: Effect, name: &str) -> bool {
        let is_call = |it: &Call| {
            it.method == name
                || name.strip_prefix(&it.service).and_then(|it| it.strip_prefix('.'))
                    == Some(&it.method)
        };
        let (Effect::Execute(step) | Effect::Undo(step)) = effect;
        let Some(request) = self.steps.get(step).map(|it| &it.request) else { return false };
        match (&request.action, effect, &request.undo) {
            (_, Effect::Undo(_), Some(call)) | (Action::Call(call), ..) => is_call(call),
            (Action::Run(own) | Action::Signal(own) | Action::Event { name: own, .. }, ..) => {
                own == name
            }
            (other, ..) => other.payload().is_some_and(|it| it.name == name),
        }
    }
}

impl SagaClient {
    /// Whether a saga stands or has failed at a step with this name, and with this code.
    pub(super) async fn has_failed_step(
        &self,
        info: &SagaInfo,
        step: Option<&str>,
        code: Option<&str>,
    ) -> Result<bool> {
        if info.status == SagaStatus::Completed || info.is_unreadable() {
            return Ok(false);
        }
        let journal = match read_journal(&*self.store, &info.id, &info.journal()).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
            journal => journal?,
        };
        let progress: Progress = journal.iter().collect();
        let mut failed_steps = failed_steps(info, &journal, &progress);
        if !info.status.is_final() {
            let attempts = read_attempts(&*self.store, info).await?;
            let current = attempts.iter().filter(|attempts| attempts.is_current(&progress));
            failed_steps.extend(current.map(|attempts| FailedStep {
                effect: Some(attempts.effect()),
                code: code.filter(|code| attempts.has_code(code)).map(str::to_owned),
            }));
        }
        Ok(failed_steps.iter().any(|failed| {
            step.is_none_or(|name| failed.effect.is_some_and(|it| progress.has_name(it, name)))
                && code.is_none_or(|code| failed.code.as_deref() == Some(code))
        }))
    }
}

fn failed_steps(info: &SagaInfo, journal: &[JournalEntry], progress: &Progress) -> Vec<FailedStep> {
    let running =
        (0..progress.steps.len()).filter(|it| progress.steps[*it].status == StepStatus::Running);
    let undos = progress.effects().into_iter().filter(|it| matches!(it, Effect::Undo(_)));
    let standing = running.map(Effect::Execute).chain(undos);
    let mut failed_steps: Vec<_> =
        standing.map(|it| FailedStep { effect: Some(it), code: None }).collect();
    failed_steps
        .extend(info.holds.all().map(|(step, hold)| FailedStep::of(step, hold.error.code())));
    failed_steps.extend(info.inputs().iter().filter_map(|input| match input {
        Input::Ended(step, end) => {
            Some(FailedStep::of(Some(*step), end.outcome.as_ref().err()?.code()))
        }
        _ => None,
    }));
    if let Some(Err(error)) = &progress.end {
        failed_steps.push(FailedStep::of(None, error.code()));
        // The function has handled the failures of earlier turns, unless it has returned one of them later.
        failed_steps.extend(journal.iter().filter_map(|entry| match &entry.cause {
            Cause::Replied(step, Err(own)) if entry.end.is_some() || own.code() == error.code() => {
                Some(FailedStep::of(Some(*step), own.code()))
            }
            _ => None,
        }));
    }
    failed_steps
}
