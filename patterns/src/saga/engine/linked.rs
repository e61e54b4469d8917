//! Takes the end of a child or a task, decides its undo, and passes on an event after its wait has ended.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};

use super::{Engine, custody::Custody, round::RoundEvent};
use crate::{
    error::HandlerError,
    saga::format::{
        Action, Cause, End, Input, JournalEntry, Progress, SagaInfo, SagaStatus, StepAddress,
        StepId, UNSETTLED,
    },
};

/// Longer than the commit of a turn takes, with the queues that it declares first.
const DEADLINE_MARGIN: TimeDelta = TimeDelta::seconds(5);

/// Marks a new entry if the saga must cancel its task or child before it can count the step as undone.
pub(super) fn mark_if_unsettled(entry: &mut JournalEntry, progress: &Progress, info: &SagaInfo) {
    let Cause::Replied(step, outcome) = &entry.cause else { return };
    let request = &progress.steps[*step].request;
    let is_unsettled = request.is_awaited()
        && match (&request.action, info.result_of(*step)) {
            // A redrive can run it.
            (Action::Task(_), Some(Input::Ended(_, end))) => end.outcome.is_err(),
            // After an answer, its handler may still run.
            (Action::Task(_), _) => true,
            // It has succeeded, but the function cannot decode its result.
            (Action::Child(_), Some(Input::Ended(_, end))) => {
                end.outcome.is_ok() && outcome.is_err() && !request.has_undo()
            }
            _ => false,
        };
    if is_unsettled {
        entry.patches.insert(UNSETTLED.to_owned());
    }
}

impl Engine {
    /// Takes the end of a child before that is stored, and continues the saga if it was released. The next commit fails if anyone
    /// has changed the saga since the last one.
    ///
    /// It does nothing unless the saga only waits, because other work would have to be repeated after such a failure. Nor does it
    /// if a signal or a deadline may compete with the end. The order of the inbox messages decides that race.
    pub(super) fn take_end(&mut self, to: &StepAddress, end: End, now: DateTime<Utc>) {
        let is_far = |effect| self.deadline(effect).is_some_and(|it| it > now + DEADLINE_MARGIN);
        let waits = self.info.status == SagaStatus::Running
            && self.needed_effects().into_iter().all(is_far)
            && !self.execution.state().waits_for_signal()
            && *to == self.info.address(to.step)
            && self.progress().is_running(to.step)
            && self.info.result_of(to.step).is_none();
        if waits {
            self.round.apply(RoundEvent::Ended);
            self.custody = Custody::Owned;
            self.pending.must_own = true;
            self.pending.carries_child = true;
            self.receive(Input::Ended(to.step, Box::new(end)), now);
        }
    }

    pub(crate) const fn carries_child(&self) -> bool {
        self.pending.carries_child
    }

    /// Returns the step, if a new entry has received the error of a child. That child has undone its own steps.
    pub(super) fn failed_child(&self, entry: &JournalEntry) -> Option<StepId> {
        let Cause::Replied(step, Err(_)) = entry.cause else { return None };
        let request = &self.step(step).request;
        let has_failed =
            matches!(self.info.result_of(step), Some(Input::Ended(_, end)) if end.outcome.is_err());
        (has_failed && request.has_undo() && matches!(request.action, Action::Child(_)))
            .then_some(step)
    }

    /// Records that the undo of a step has nothing to do.
    pub(super) fn skip_undo(&mut self, step: StepId, at: DateTime<Utc>) {
        if let Some(entry) = self.execution.undone(step, at) {
            self.add(entry);
        }
    }

    pub(super) fn end_cancellation(&mut self, step: StepId, end: &End, now: DateTime<Utc>) {
        let Some(known) = self.progress().steps.get(step) else { return };
        let is_child = matches!(known.request.action, Action::Child(_));
        let error = end.outcome.as_ref().err().filter(|_| is_child || !known.has_succeeded);
        // The task has not run since, or it was rejected again.
        let is_rejected = known.was_rejected && error.is_some_and(HandlerError::rules_out_effects);
        let Some(entry) = self.execution.stopped(step, error.is_some(), now) else { return };
        self.add(entry);
        if error.is_some() && (is_child || is_rejected) {
            self.skip_undo(step, now);
        }
    }

    /// Removes the results that no step waits for. An event moves to the next wait for its topic, which keeps their order.
    pub(super) fn pass_on_events(&mut self) {
        let progress = self.execution.progress();
        let left = self.info.events().filter(|(step, ..)| !progress.is_running(*step));
        let left: Vec<_> = left.map(|(step, topic, _)| (step, topic)).collect();
        for (ended, topic) in left {
            let Some(action) = progress.steps.get(ended).map(|it| &it.request.action) else {
                continue;
            };
            let events = self.info.events().filter(|it| it.1 == topic);
            let (served, mut events): (BTreeSet<_>, Vec<_>) =
                events.map(|it| (it.0, it.2.clone())).unzip();
            events.sort_by_key(|end| end.seen.map(|it| it.1.position));
            self.info.remove_events(topic);
            // The waits that had an event have no inbox message any more, so each of them must get one again.
            let mut spare = served.iter().filter(|step| !progress.is_running(**step)).count();
            let waits = progress.awaited().filter(|it| it.1 == action).map(|it| it.0);
            let mut targets = Vec::new();
            for wait in waits.filter(|it| self.info.result_of(*it).is_none()) {
                if served.contains(&wait) {
                    targets.push(wait);
                } else if spare > 0 {
                    spare -= 1;
                    targets.push(wait);
                }
            }
            for (wait, end) in targets.into_iter().zip(events) {
                self.execution.state().forget_reply(wait);
                self.execution.reply_at(wait, end.outcome.clone(), end.at);
                self.info.keep_input(Input::Ended(wait, Box::new(end)));
            }
        }
        self.info.remove_unwanted(progress);
    }
}
