//! Encodes what a [commit](super::pending) sends to children, tasks, subscribers and the parent.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::Result;

use super::{Engine, judge::can_be_undone, pending::Terms};
use crate::{
    consumer::Context,
    saga::format::{
        Action, Cause, End, InboxMessage, Receipt, Route, SagaInfo, StepId, StepProgress,
        StepStatus, Wait, Watch, id_taken, inbox, unstarted,
    },
    store::{Changes, Expected, ItemChange},
    work_queue::step_task,
};

/// The delay of a look at a task after a rerun. A redrive may have ended it while the saga had no watch for the notice.
const LOOK_AFTER_RERUN: Duration = Duration::from_secs(30);

impl Engine {
    /// Returns the queues of the tasks that the next commit submits.
    pub(crate) fn task_queues(&self) -> BTreeSet<&'static str> {
        let queue_of = |route: &Route| match route {
            Route::Task { queue, .. } => Some(*queue),
            Route::Event(_) | Route::None => None,
        };
        let new = self.new_steps().filter_map(|(_, it)| Some(&it.request.action.payload()?.route));
        new.chain(self.reruns().map(|(_, route)| route)).filter_map(queue_of).collect()
    }

    fn reruns(&self) -> impl Iterator<Item = (StepId, &Route)> {
        let reruns = self.pending.reruns.iter().map(|(step, route)| (*step, route));
        reruns.filter(|(step, _)| self.progress().is_running(*step))
    }

    /// Cancels the child or the task of a step.
    pub(crate) fn cancellation(&self, step: StepId) -> ItemChange {
        let action = &self.step(step).request.action;
        let by = self.info.address(step);
        let id = self.info.started_id(step, action).unwrap_or_default();
        if matches!(action, Action::Task(_)) {
            return InboxMessage::Watch(by, Watch::Cancellation).post(step_task::watch_key(&id));
        }
        let key = format!("recall/{}/{step}", self.info.run_id());
        InboxMessage::CancelChild { child: id, by }.post(key)
    }

    /// Submits failed tasks again, and watches held ones for a redrive.
    pub(super) fn reruns_and_watches(
        &self,
        terms: &Terms<'_>,
        now: DateTime<Utc>,
    ) -> Result<Changes> {
        let progress = self.progress();
        let mut changes = Changes::new();
        for (step, route) in self.reruns() {
            if let Action::Task(task) = &self.step(step).request.action {
                let id = step_task::id(self.info.run_id(), step);
                changes = changes.and(terms.encoder.message(
                    route,
                    id,
                    &task.data,
                    &self.cause(step, terms),
                )?);
            }
        }
        // The new record replaces that of the failed task.
        changes.items.iter_mut().for_each(|item| item.expected = Expected::Any);
        for &step in
            self.pending.watches.iter().filter(|step| !progress.awaits_cancellation(**step))
        {
            let key = step_task::watch_key(&step_task::id(self.info.run_id(), step));
            changes.items.extend(match progress.is_running(step) {
                true if self.is_held(step) => {
                    Some(InboxMessage::Watch(self.info.address(step), Watch::Success).post(key))
                }
                true => self.wait_for(step, now).map(|watch| watch.due_at(now + LOOK_AFTER_RERUN)),
                false => Some(inbox::deletion(key)),
            });
        }
        Ok(changes)
    }

    /// Starts the new steps, ends the waits of others, and reports the end of the saga.
    pub(super) fn sent_by_entries(&self, terms: &Terms<'_>, now: DateTime<Utc>) -> Result<Changes> {
        let info = &self.info;
        let mut changes = Changes::new();
        for (step, StepProgress { request, .. }) in self.new_steps() {
            if !terms.taken.contains(&step) {
                changes = changes.and(self.start_step(step, terms, now)?);
            } else if request.is_awaited() {
                let end = End::settled(Err(id_taken()), now);
                changes = changes.item(InboxMessage::post_end(info.address(step), end));
            }
        }
        for step in self.ended_steps() {
            if let Action::Event { name, key } = &self.step(step).request.action {
                let wait = inbox::wait_key(inbox::topic(name, key), &info.address(step));
                changes = changes.item(inbox::deletion(wait));
            }
        }
        if info.status.is_final() {
            changes.items.extend(info.unread_receipts().map(|id| Receipt::unread().put(id, now)));
            changes.items.extend(inbox::passed_on(info, terms.tenant));
            changes.items.extend(self.end_for_parent(now));
        }
        let is_waiting = |(_, it): &(_, &StepProgress)| {
            it.status == StepStatus::Running && it.request.is_awaited()
        };
        let waiting = self.new_steps().filter(is_waiting);
        changes.items.extend(waiting.filter_map(|(step, _)| self.wait_for(step, now)));
        Ok(changes)
    }

    fn start_step(&self, step: StepId, terms: &Terms<'_>, now: DateTime<Utc>) -> Result<Changes> {
        let request = &self.step(step).request;
        let Some(payload) = request.action.payload() else { return Ok(Changes::new()) };
        let id = self.info.started_id(step, &request.action).unwrap_or_default();
        if !matches!(payload.route, Route::None) {
            return terms.encoder.message(
                &payload.route,
                id,
                &payload.data,
                &self.cause(step, terms),
            );
        }
        let mut child = SagaInfo::new(&id, &payload.name, terms.env.new_id(), now);
        child.start_input = Some(payload.data.clone());
        child.parent = Some(Box::new(self.info.address(step)));
        child.is_detached = request.is_detached;
        child.tag.clone_from(&self.info.tag);
        child.conversation = Some(self.info.continued_conversation());
        // Its first journal conflicts with that of any saga that has taken the ID since.
        child.has_run_journal = payload.id.is_some();
        Ok(unstarted::changes(&child, terms.tenant, now))
    }

    fn cause(&self, step: StepId, terms: &Terms<'_>) -> Context {
        self.info.cause(self.info.call_key(step), terms.env)
    }

    fn end_for_parent(&self, now: DateTime<Utc>) -> Option<ItemChange> {
        let parent = self.info.parent.as_deref().filter(|_| !self.info.is_detached)?;
        let is_settled = !can_be_undone(&self.info, self.progress());
        let end = End { at: now, is_settled, ..End::settled(self.info.result.clone()?, now) };
        Some(InboxMessage::post_end(parent.clone(), end))
    }

    /// Returns the inbox message that finds the end of a task, or an event. A child sends its end itself.
    fn wait_for(&self, step: StepId, now: DateTime<Utc>) -> Option<ItemChange> {
        let action = &self.step(step).request.action;
        let of = self.info.address(step);
        match action {
            Action::Task(_) => {
                let watch =
                    if self.progress().is_after_pivot(step) { Watch::Success } else { Watch::End };
                let key = step_task::watch_key(&self.info.started_id(step, action)?);
                // The notice of the task makes the delivery read it.
                Some(ItemChange { due: None, ..InboxMessage::Watch(of, watch).post(key) })
            }
            Action::Event { name, key } => {
                let topic = inbox::topic(name, key);
                let key = inbox::wait_key(topic, &of);
                let after = self.info.seen_events.get(&topic).map_or(0, |seen| seen.position);
                Some(InboxMessage::Wait(Wait { of, topic, after, since: now }).post(key))
            }
            _ => None,
        }
    }

    /// Returns the steps that may have stopped running in the new entries.
    fn ended_steps(&self) -> BTreeSet<StepId> {
        let mut steps = BTreeSet::new();
        for entry in &self.pending.entries {
            steps.extend(&entry.dropped);
            if let Cause::Replied(step, _) = entry.cause {
                steps.insert(step);
            }
            if entry.end.is_some() {
                let all = self.progress().steps.iter().enumerate();
                let open = all.filter(|(_, it)| it.request.is_awaited() && !it.has_succeeded);
                steps.extend(open.map(|(step, _)| step));
            }
        }
        steps
    }
}
