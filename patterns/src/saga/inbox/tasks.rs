//! Finds the ends of the tasks that sagas wait for, and withdraws the tasks that they have cancelled.

use std::time::Duration;

use chrono::{DateTime, Utc};
use postrider_core::Result;

use super::{Arrival, InboxDelivery, deletion_of_version};
use crate::{
    codec::{AnyEncoding, FiniteJson},
    error::{ErrorClass, HandlerError, codes},
    saga::format::{End, InboxMessage, LEVELS_IN_STATE, Outcome, StepAddress, Watch, storable},
    store::{Item, Restore, kinds::SAGA_MAIL},
    work_queue::{StoredStatus, TaskError, TaskInfo, step_task},
};

/// Between two looks at a task that is being cancelled.
const CANCELLATION_INTERVAL: Duration = Duration::from_secs(5);

impl InboxDelivery {
    pub(super) async fn notice(&self, notice: Item) -> Result<Vec<Arrival>> {
        let watch = step_task::watch_key(step_task::of_notice(&notice.key).unwrap_or_default());
        let mut arrivals = Vec::new();
        if let Some(item) = self.client.store.item(SAGA_MAIL, &watch).await?
            && let InboxMessage::Watch(of, watch) = InboxMessage::from_item(&item)?
        {
            arrivals = self.watch(item, of, watch).await?;
        }
        match arrivals.first_mut() {
            Some(arrival) => arrival.notice = Some(notice),
            None => self.commit_unless_changed(deletion_of_version(&notice)).await?,
        }
        Ok(arrivals)
    }

    pub(super) async fn watch(
        &self,
        item: Item,
        to: StepAddress,
        watch: Watch,
    ) -> Result<Vec<Arrival>> {
        let id = step_task::id(to.run_id, to.step);
        if watch == Watch::Cancellation {
            self.tasks.withdraw(&id).await?;
        }
        let (task, now) = (self.tasks.get(&id.into()).await?, self.client.now());
        let may_be_redriven = task.as_ref().is_none_or(|it| it.status == StoredStatus::Failed);
        let end = match &task {
            Some(task) => task.finished_at.map(|at| End::settled(outcome_of(task), at)),
            None => {
                let why = "the record of the task was deleted before the saga has read its result";
                let error = HandlerError::not_found(why).with_code(codes::TASK_NOT_STORED);
                Some(End::settled(Err(error), now))
            }
        };
        let held_until = match &task {
            Some(task) if task.is_lost() => self.hold_after_restore(task).await?,
            _ => None,
        };
        let end = end.map(|end| End { is_settled: !may_be_redriven, held_until, ..end });
        let awaits_redrive = watch == Watch::Success
            && may_be_redriven
            && self.client.open(&to.saga).await?.is_some_and(|it| it.info.run_id() == to.run_id);
        let mut arrival = end.map(|end| Arrival {
            to,
            end,
            messages: Vec::new(),
            replaceable: None,
            notice: None,
        });
        match arrival.as_mut().filter(|_| !awaits_redrive) {
            Some(arrival) if may_be_redriven => arrival.replaceable = Some(item),
            Some(arrival) => arrival.messages.push(item.key),
            None if watch == Watch::Cancellation => {
                self.again(item, Some(now + CANCELLATION_INTERVAL)).await?;
            }
            None if item.due.is_some() => self.again(item, None).await?,
            None => {}
        }
        Ok(arrival.into_iter().collect())
    }

    async fn hold_after_restore(&self, task: &TaskInfo) -> Result<Option<DateTime<Utc>>> {
        let restore = Restore::latest(&*self.client.store).await?;
        Ok(restore.filter(|it| task.submitted_at <= it.declared_at).map(|it| it.holds_until()))
    }
}

fn outcome_of(task: &TaskInfo) -> Outcome {
    let AnyEncoding(FiniteJson(result)) = task.result().map_err(|error| match error {
        TaskError::Failed(error) | TaskError::ResultNotStored(error) => error,
        TaskError::Cancelled | TaskError::Duplicate => {
            HandlerError::new(ErrorClass::Cancelled, error.to_string())
        }
        other => HandlerError::invalid(other.to_string()).with_code(codes::UNDECODABLE),
    })?;
    storable(result, LEVELS_IN_STATE)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use uuid::Uuid;

    use super::*;
    use crate::{
        saga::client::SagaClient,
        store::{Changes, InMemoryStore, ItemChange, Store},
    };

    #[tokio::test(start_paused = true)]
    async fn a_notice_stays_if_its_task_has_ended_again_since_it_was_read() {
        for is_awaited in [false, true] {
            let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
            let commit = async |change| store.commit(Changes::new().item(change)).await.unwrap();
            let step = StepAddress { saga: "7".to_owned(), run_id: Uuid::nil(), step: 0 };
            let task = step_task::id(step.run_id, step.step);
            if is_awaited {
                commit(InboxMessage::Watch(step, Watch::End).post(step_task::watch_key(&task)))
                    .await;
            }
            let key = format!("{}0", step_task::notice_prefix(Uuid::nil()));
            let notice = ItemChange::put(SAGA_MAIL, &*key, "");
            let read = async || store.item(SAGA_MAIL, &key).await.unwrap();
            let delivery = InboxDelivery::new(SagaClient::new(&store));
            let deliver = async |item| {
                delivery.deliver_all(vec![Box::pin(delivery.notice(item))]).await.unwrap();
            };

            commit(notice.clone()).await;
            let first = read().await.unwrap();
            commit(notice).await;
            deliver(first).await;
            assert_eq!(store.count_items(SAGA_MAIL).await.unwrap(), 1);
            deliver(read().await.unwrap()).await;
            assert_eq!(store.count_items(SAGA_MAIL).await.unwrap(), 0);
        }
    }
}
