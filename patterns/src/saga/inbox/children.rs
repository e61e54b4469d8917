//! Cancels the children of sagas, and reports a parent that waits for one which cannot be cancelled.

use std::time::Duration;

use chrono::DateTime;
use postrider_core::{Escaped, Result};
use serde_json::Value;

use super::{Arrival, InboxDelivery};
use crate::{
    background::repeat_on_conflict,
    saga::{
        engine::{Command, Ruling, can_be_undone, judge},
        format::{
            Effect, End, FINISHED, FailedAttempts, FailureRecord, Input, Outcome, SagaInfo,
            SagaStatus, StepAddress, UNFINISHED, id_taken, inbox,
        },
    },
    store::{Changes, Expected, Item, ItemChange, kinds::SAGA_MAIL},
};

/// Most children end soon after their pivot. The report is repeated, because the problem of another step can replace it.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

impl InboxDelivery {
    /// Cancels a child, or lets it undo its steps. It sends its end when it has done so.
    pub(super) async fn cancel_child(
        &self,
        message: Item,
        child: String,
        by: StepAddress,
    ) -> Result<Vec<Arrival>> {
        let outcome = repeat_on_conflict(|| self.try_cancel_child(&message, &child, &by)).await?;
        let end = outcome.map(|outcome| End::settled(outcome, self.client.now()));
        Ok(end.map(|end| Arrival::new(by, end, message.key)).into_iter().collect())
    }

    /// Returns the outcome of the child if it has nothing to undo.
    async fn try_cancel_child(
        &self,
        message: &Item,
        child: &str,
        by: &StepAddress,
    ) -> Result<Option<Outcome>> {
        let (store, done) =
            (&self.client.store, Changes::new().item(inbox::deletion(&*message.key)));
        if let Some(mut open) = self.client.open(child).await? {
            if !open.info.is_child_of(by) {
                return Ok(Some(Err(id_taken())));
            }
            let progress = self.client.progress_of(&open.info).await?;
            let is_unstoppable = judge(Command::CancelForAnswer, Some(&open.info), &progress);
            let is_unstoppable = matches!(is_unstoppable, Ruling::Refused(_));
            let again = ItemChange::put(SAGA_MAIL, &*message.key, message.data.clone());
            let again = Changes::new().item(again.due_at(self.client.now() + REPORT_INTERVAL));
            if is_unstoppable && open.info.inputs().contains(&Input::CancelByParent) {
                let report = self.report_wait(child, by).await?;
                return store
                    .commit(report.map_or(done, |report| report.and(again)))
                    .await
                    .map(|()| None);
            }
            let done = if is_unstoppable { again } else { done };
            open.info.add_input(Input::CancelByParent)?;
            let ruling = judge(Command::CancelByParent, Some(&open.info), &progress);
            // Undoing needs no function, so the problem of a running one no longer matters.
            if ruling == Ruling::Accepted && progress.end.is_none() {
                open.set_progressing(&progress);
            }
            return self.client.save(open, done).await.map(|()| None);
        }
        let Some(item) = store.item(FINISHED, child).await? else {
            // Unless another instance has just reopened it.
            let absent = ItemChange::delete(UNFINISHED, child).expect(Expected::Absent);
            store.commit(Changes::new().item(absent)).await?;
            tracing::error!(child = %Escaped(&child), "child not undone; it has been deleted");
            return Ok(Some(Ok(Value::Null)));
        };
        let mut info = SagaInfo::from_item(&item)?;
        if !info.is_child_of(by) {
            return Ok(Some(Err(id_taken())));
        }
        if info.status == SagaStatus::Compensated
            || !can_be_undone(&info, &self.client.progress_of(&info).await?)
        {
            return Ok(Some(info.result.unwrap_or(Ok(Value::Null))));
        }
        info.reopen();
        let reopened = info.put(UNFINISHED, None).expect(Expected::Absent);
        let reopened =
            reopened.in_lane(store.lane(FINISHED, child).await?).due_at(DateTime::UNIX_EPOCH);
        let finished = ItemChange::delete(FINISHED, child).expect(Expected::Version(item.version));
        store.commit(done.item(reopened).item(finished)).await.map(|()| None)
    }

    /// Returns the changes that mark the parent as failing, unless it no longer waits.
    async fn report_wait(&self, child: &str, step: &StepAddress) -> Result<Option<Changes>> {
        let parent = self.client.open(&step.saga).await?;
        let Some(parent) = parent.filter(|parent| parent.info.run_id() == step.run_id) else {
            return Ok(None);
        };
        if !self.client.progress_of(&parent.info).await?.awaits_cancellation(step.step) {
            return Ok(None);
        }
        let problem = format!(
            "the child '{child}' has passed its pivot, so it cannot be cancelled, and has not ended. To go on without it, skip \
             the step. Start a child `detached` if its parent must not wait for it"
        );
        let report = FailedAttempts::waiting(Effect::Undo(step.step), &problem, self.client.now());
        Ok(Some(FailureRecord::of_wait(
            &parent.info,
            &report,
            Some(parent.lane),
            &self.client.env(),
        )))
    }
}
