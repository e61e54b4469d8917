//! What a saga sends with the commit of its turns: children, tasks, events, recalls, replies, and its end for its parent.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{ConnectionState, Escaped, Result};
use tokio::time::timeout;

use super::{chosen_ids::ChosenIds, instance::Instance};
use crate::{
    saga::{
        engine::Engine,
        format::{
            Action, Cause, End, InboxMessage, Receipt, Route, SagaInfo, SagaStatus, StepId,
            StepProgress, StepStatus, Wait, Watch,
            inbox::{self, passed_on},
            inputs::id_taken,
            unstarted,
        },
    },
    store::{Changes, Expected, ItemChange},
    work_queue::{WorkQueue, step_task},
};

/// The first look at a task, in case its worker sends no notice.
const FIRST_LOOK: Duration = Duration::from_secs(30);
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

impl Instance {
    /// Opens the work queue if there are any queues, and declares them, so that tasks can wait for a worker.
    async fn prepare_tasks(&self, queues: BTreeSet<&'static str>) -> Result<()> {
        for name in queues {
            let open = || WorkQueue::builder(&self.transport).store(&self.store).connect();
            // Boxed, because this future is part of that of each saga.
            let queue = Box::pin(self.work_queue.get_or_try_init(open)).await?;
            if self.transport.health().state == ConnectionState::Connected
                && let Ok(Err(error)) =
                    timeout(DECLARE_TIMEOUT, Box::pin(queue.declare(name))).await
            {
                tracing::warn!(queue = name, error = %Escaped(&error), "queue of a saga's task not declared");
            }
        }
        Ok(())
    }

    /// Does the I/O that the next commit of a saga needs first. Returns the steps whose child has the ID of another saga.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "the saga is not `Sync`")]
    pub(super) async fn prepare(&self, saga: &mut Engine) -> Result<BTreeSet<StepId>> {
        self.prepare_tasks(task_queues(saga)).await?;
        let chosen = ChosenIds::of(saga);
        if chosen.is_empty() { Ok(BTreeSet::new()) } else { Box::pin(chosen.taken(self)).await }
    }

    /// `taken` is the result of [`prepare`](Self::prepare).
    pub(super) fn sent_changes(&self, saga: &Engine, taken: &BTreeSet<StepId>) -> Result<Changes> {
        let (info, now, mut changes) = (saga.info(), self.env.timestamp(), Changes::new());
        changes
            .items
            .extend(saga.unstored_receipts().iter().map(|(id, receipt)| receipt.put(*id, now)));
        for step in saga.new_cancellations() {
            let (action, by) = (&saga.step(step).request.action, info.address(step));
            let id = info.started_id(step, action).unwrap_or_default();
            changes = changes.item(match action {
                Action::Task(_) => {
                    InboxMessage::Watch(by, Watch::Cancellation).post(step_task::watch_key(&id))
                }
                _ => {
                    let is_chosen = action.payload().is_some_and(|it| it.id.is_some());
                    InboxMessage::CancelChild { child: id, by, is_chosen }
                        .post(format!("recall/{}/{step}", info.run_id()))
                }
            });
        }
        changes = changes.and(self.held_tasks(saga, now)?);
        if saga.unstored_entries().is_empty() {
            return Ok(changes);
        }
        for (step, progress) in saga.unstored_steps() {
            if !taken.contains(&step) {
                changes = changes.and(self.start_step(info, step, progress, now)?);
            } else if progress.request.is_awaited() {
                let end = End::settled(Err(id_taken()), now);
                changes = changes.item(InboxMessage::post_end(info.address(step), end));
            }
        }
        for step in ended_steps(saga) {
            if let Action::Event { name, key } = &saga.step(step).request.action {
                changes = changes.item(inbox::deletion(inbox::wait_key(
                    inbox::topic(name, key),
                    &info.address(step),
                )));
            }
        }
        if info.status.is_final() {
            changes.items.extend(info.unread_receipts().map(|id| Receipt::unread().put(id, now)));
            changes.items.extend(passed_on(info, &self.lanes.tenant));
            if let (Some(parent), Some(outcome), false) =
                (info.parent.clone(), info.result.clone(), info.is_detached)
            {
                let is_settled =
                    info.status == SagaStatus::Compensated || saga.progress().pivot.is_some();
                changes = changes.item(InboxMessage::post_end(
                    *parent,
                    End { at: now, is_settled, ..End::settled(outcome, now) },
                ));
            }
        }
        let is_waiting = |(_, it): &(_, &StepProgress)| {
            it.status == StepStatus::Running && it.request.is_awaited()
        };
        changes.items.extend(
            saga.unstored_steps()
                .filter(is_waiting)
                .filter_map(|(step, _)| wait_for(saga, step, now)),
        );
        Ok(changes)
    }

    /// Returns the changes that submit failed tasks again, and that watch held ones for a redrive.
    fn held_tasks(&self, saga: &Engine, now: DateTime<Utc>) -> Result<Changes> {
        let (info, progress, mut changes) = (saga.info(), saga.progress(), Changes::new());
        for (step, route) in saga.unstored_reruns() {
            if let Action::Task(task) = &saga.step(step).request.action {
                let (queue, id) = (self.work_queue.get(), step_task::id(info.run_id(), step));
                changes =
                    changes.and(route.submit(queue.expect("it was prepared"), id, &task.data)?);
            }
        }
        // The new record replaces that of the failed task.
        changes.items.iter_mut().for_each(|it| it.expected = Expected::Any);
        for step in saga.unstored_watches().filter(|step| !progress.awaits_cancellation(*step)) {
            let key = step_task::watch_key(&step_task::id(info.run_id(), step));
            changes.items.extend(match progress.is_running(step) {
                true if saga.is_held(step) => {
                    Some(InboxMessage::Watch(info.address(step), Watch::Success).post(key))
                }
                true => wait_for(saga, step, now),
                false => Some(inbox::deletion(key)),
            });
        }
        Ok(changes)
    }

    fn start_step(
        &self,
        info: &SagaInfo,
        step: StepId,
        progress: &StepProgress,
        now: DateTime<Utc>,
    ) -> Result<Changes> {
        let action = &progress.request.action;
        let Some(payload) = action.payload() else { return Ok(Changes::new()) };
        let id = info.started_id(step, action).unwrap_or_default();
        match &payload.route {
            Route::Event(publish) => publish(&self.bus, &payload.data),
            route @ Route::Task { .. } => {
                route.submit(self.work_queue.get().expect("it was prepared"), id, &payload.data)
            }
            Route::None => {
                let mut child = SagaInfo::new(&id, &payload.name, self.env.new_id(), now);
                (child.start_input, child.parent) =
                    (Some(payload.data.clone()), Some(Box::new(info.address(step))));
                child.is_detached = progress.request.is_detached;
                // Its first journal conflicts with that of any saga that has taken the ID since.
                child.has_run_journal = payload.id.is_some();
                Ok(unstarted::changes(&child, &self.lanes.tenant, now))
            }
        }
    }
}

/// Returns the queues of the tasks that the next commit submits.
fn task_queues(saga: &Engine) -> BTreeSet<&'static str> {
    let queue_of = |route: &Route| match route {
        Route::Task { queue, .. } => Some(*queue),
        _ => None,
    };
    let new = saga.unstored_steps().filter_map(|(_, it)| Some(&it.request.action.payload()?.route));
    new.chain(saga.unstored_reruns().map(|(_, route)| route)).filter_map(queue_of).collect()
}

/// Returns the inbox message with which the delivery finds the end of a task, or an event. A child sends its end itself.
fn wait_for(saga: &Engine, step: StepId, now: DateTime<Utc>) -> Option<ItemChange> {
    let (info, action) = (saga.info(), &saga.step(step).request.action);
    let of = info.address(step);
    match action {
        Action::Task(_) => {
            let watch = if saga.is_after_pivot(step) { Watch::Success } else { Watch::End };
            let key = step_task::watch_key(&info.started_id(step, action)?);
            Some(InboxMessage::Watch(of, watch).post(key).due_at(now + FIRST_LOOK))
        }
        Action::Event { name, key } => {
            let topic = inbox::topic(name, key);
            let (key, after) = (
                inbox::wait_key(topic, &of),
                info.seen_events.get(&topic).map_or(0, |it| it.position),
            );
            Some(InboxMessage::Wait(Wait { of, topic, after, since: now }).post(key))
        }
        _ => None,
    }
}

/// Returns the steps that may have stopped running in the turns that are not stored yet.
fn ended_steps(saga: &Engine) -> BTreeSet<StepId> {
    let mut steps = BTreeSet::new();
    for entry in saga.unstored_entries() {
        steps.extend(&entry.dropped);
        if let Cause::Replied(step, _) = entry.cause {
            steps.insert(step);
        }
        if entry.end.is_some() {
            let all = saga.progress().steps.iter().enumerate();
            steps.extend(
                all.filter(|(_, it)| it.request.is_awaited() && !it.has_succeeded)
                    .map(|(step, _)| step),
            );
        }
    }
    steps
}
