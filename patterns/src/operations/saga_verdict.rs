//! Predicts whether a repair changes a saga, so that a question counts only those.

use postrider_core::{Error, ErrorKind, Result};

use super::SagaRepair;
use crate::{
    error::ErrorClass,
    saga::{
        Command, Effect, Progress, Ruling, SagaClient, SagaFilter, SagaInfo, SagaQuery, SagaStatus,
        StepId, StepStatus, judge,
    },
};

pub(super) enum Verdict {
    Applies,
    /// The saga is as the repair would leave it.
    Needless,
    Refused(String),
}

impl SagaClient {
    /// Returns why a saga would refuse a repair, if that is known beforehand. For the tools.
    #[doc(hidden)]
    pub async fn refusal(&self, saga_id: &str, repair: &SagaRepair) -> Result<Option<String>> {
        Ok(match self.verdict(&SagaQuery::new(SagaFilter::All, 1), saga_id, repair).await? {
            Verdict::Refused(reason) => Some(reason),
            Verdict::Applies | Verdict::Needless => None,
        })
    }

    /// In doubt, this returns `Applies`, and the repair itself decides.
    pub(super) async fn verdict(
        &self,
        query: &SagaQuery,
        saga_id: &str,
        repair: &SagaRepair,
    ) -> Result<Verdict> {
        let refused = |reason: &str| Verdict::Refused(reason.to_owned());
        let Some(info) = self.status(saga_id).await?.filter(|it| !it.is_unreadable()) else {
            return Ok(Verdict::Applies);
        };
        let has_ended = info.status.is_final();
        let command = match repair {
            SagaRepair::Restart | SagaRepair::Delete | SagaRepair::Dismiss if !has_ended => {
                return Ok(refused("the saga has not ended"));
            }
            SagaRepair::Restart if info.status != SagaStatus::Compensated => {
                return Ok(refused("the saga has completed, so a restart would repeat its work"));
            }
            SagaRepair::Restart => {
                let refusal = self.restart_refusal(query, &info).await?;
                return Ok(refusal.map_or(Verdict::Applies, Verdict::Refused));
            }
            // Its parent may be deleted first, but only after its own end.
            SagaRepair::Delete if self.has_unfinished_parent(&info).await? => {
                return Ok(refused("its parent has not ended, and may have to undo it"));
            }
            SagaRepair::Delete | SagaRepair::Dismiss => return Ok(Verdict::Applies),
            // They also reach the children of a saga that refuses them.
            SagaRepair::Pause | SagaRepair::Resume if self.may_have_children(saga_id).await? => {
                return Ok(Verdict::Applies);
            }
            _ if has_ended => return Ok(refused("the saga has ended")),
            SagaRepair::Pause if info.is_paused() => return Ok(Verdict::Needless),
            SagaRepair::Answer(_) | SagaRepair::Skip => {
                return match self.named_step(query, saga_id, *repair == SagaRepair::Skip).await {
                    Err(error) if error.kind() != ErrorKind::Invalid => Err(error),
                    Err(error) if query.step.is_some() => Ok(refused(error.message())),
                    _ => Ok(Verdict::Applies),
                };
            }
            SagaRepair::Pause => Command::Pause,
            SagaRepair::Resume => Command::Resume,
            SagaRepair::Retry => Command::Retry,
            SagaRepair::Rerun => Command::Rerun,
            SagaRepair::Cancel(_) => Command::Cancel,
        };
        let progress: Progress = self.history(saga_id).await?.iter().collect();
        Ok(match (judge(command, Some(&info), &progress), command) {
            // A cancellation also ends a pause, including those of the children.
            (Ruling::Needless(_), Command::Cancel) => {
                match info.is_paused()
                    || self.troubled_children(&info).await?.iter().any(SagaInfo::is_paused)
                {
                    true => Verdict::Applies,
                    false => Verdict::Needless,
                }
            }
            (Ruling::Needless(reason) | Ruling::Refused(reason), _) => refused(reason),
            _ => Verdict::Applies,
        })
    }

    async fn has_unfinished_parent(&self, info: &SagaInfo) -> Result<bool> {
        let Some(parent) = info.awaiting_parent() else { return Ok(false) };
        let is_unfinished = self.status(parent).await?.is_some_and(|it| !it.status.is_final());
        Ok(is_unfinished && self.may_be_undone(info).await?)
    }

    /// Returns why a selection does not restart an undone saga.
    pub(super) async fn restart_refusal(
        &self,
        query: &SagaQuery,
        info: &SagaInfo,
    ) -> Result<Option<String>> {
        if let Some(Err(error)) = &info.result
            && matches!(error.class(), ErrorClass::Cancelled | ErrorClass::Rejected)
            && query.error_code.as_deref() != Some(error.code())
        {
            let code = error.code();
            return Ok(Some(format!(
                "it was cancelled or rejected; to restart it anyway, select the code {code}"
            )));
        }
        Ok(self.restarted_as(info).await?.map(|_| "it has been restarted already".to_owned()))
    }

    /// Returns the step in progress that the query names, or the one whose undo it names.
    pub(super) async fn named_step(
        &self,
        query: &SagaQuery,
        saga_id: &str,
        is_undo: bool,
    ) -> Result<StepId> {
        let progress: Progress = self.history(saga_id).await?.iter().collect();
        let (effects, name) = (progress.effects(), query.step.as_deref().unwrap_or_default());
        let is_meant = |step: &StepId| match is_undo {
            true => {
                effects.contains(&Effect::Undo(*step))
                    && progress.has_name(Effect::Undo(*step), name)
            }
            false => {
                progress.steps[*step].status == StepStatus::Running
                    && progress.has_name(Effect::Execute(*step), name)
            }
        };
        match (0..progress.steps.len()).filter(is_meant).collect::<Vec<_>>()[..] {
            [step] => Ok(step),
            _ => Err(Error::new(
                ErrorKind::Invalid,
                "repair",
                "it has no such step in progress, or several",
            )),
        }
    }
}
