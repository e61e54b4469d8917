//! Finds the ends of the tasks that sagas wait for, and withdraws the tasks that they have cancelled.

use std::{mem, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::Result;

use super::{Arrival, InboxDelivery, Job};
use crate::{
    background::repeat_on_conflict,
    codec::{AnyEncoding, FiniteJson},
    error::{ErrorClass, HandlerError, codes},
    saga::format::{
        End, InboxMessage, LEVELS_IN_STATE, Outcome, StepAddress, Watch, inbox, storable,
    },
    store::{Changes, Item, ItemQuery, Restore, kinds::SAGA_MAIL},
    work_queue::{StoredStatus, TaskError, TaskInfo, step_task},
};

/// Between two looks at a task that is being cancelled.
const CANCELLATION_INTERVAL: Duration = Duration::from_secs(5);

/// The number of tasks in one [search](InboxDelivery::search_ends).
const SLICE: usize = 25;

impl InboxDelivery {
    /// Looks at the next few tasks that sagas wait for, in case a worker of an earlier release has sent no notice. So it costs the
    /// same however many wait. `after` is the position for the next call.
    pub(crate) async fn search_ends(&self, after: &mut String) -> Result<()> {
        let query = ItemQuery::new(SAGA_MAIL, SLICE).with_prefix(step_task::watch_key(""));
        let items = self.client.store.items(&query.with_after(mem::take(after))).await?;
        *after = items.get(SLICE - 1).map(|last| last.key.clone()).unwrap_or_default();
        let look = |item: Item| match InboxMessage::from_item(&item) {
            Ok(InboxMessage::Watch(of, watch)) if item.due.is_none() => {
                Some(Box::pin(self.watch(item, of, watch)) as Job<'_>)
            }
            _ => None,
        };
        self.deliver_all(items.into_iter().filter_map(look).collect()).await
    }

    pub(super) async fn notice(&self, key: String) -> Result<Vec<Arrival>> {
        let watch = step_task::watch_key(step_task::of_notice(&key).unwrap_or_default());
        let mut arrivals = Vec::new();
        if let Some(item) = self.client.store.item(SAGA_MAIL, &watch).await?
            && let InboxMessage::Watch(of, watch) = InboxMessage::from_item(&item)?
        {
            arrivals = self.watch(item, of, watch).await?;
        }
        match arrivals.first_mut() {
            Some(arrival) => arrival.messages.push(key),
            None => self.client.store.commit(Changes::new().item(inbox::deletion(key))).await?,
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
            self.withdraw(&id).await?;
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
        let mut arrival =
            end.map(|end| Arrival { to, end, messages: Vec::new(), replaceable: None });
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

    async fn withdraw(&self, id: &str) -> Result<()> {
        repeat_on_conflict(|| async {
            let changes = self.tasks.withdrawal(id).await?;
            if changes.is_empty() { Ok(()) } else { self.client.store.commit(changes).await }
        })
        .await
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
